// Package sample has tests that a run with -short leaves to a later one.
package sample

import (
	"fmt"
	"testing"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestQuick(t *testing.T)      { t.Log("a line that only mentions -short: is no request") }
func TestSkipped(t *testing.T)    { mongotest.SkipIfShort(t, "is large") }
func TestSkippedNot(t *testing.T) {}
func TestScaled(t *testing.T)     { mongotest.Scale(t, 10, 1) }
func TestThreeMembers(t *testing.T) {
	mongotest.Start(t, mongotest.Options{ReplicaSet: true, Nodes: 3})
}

func TestTable(t *testing.T) {
	t.Run("quick", func(*testing.T) {})
	t.Run("a (b|c) [d/e", func(t *testing.T) { mongotest.SkipIfShort(t, "is large") })
}

func TestRenamed(t *testing.T) {
	t.Run(fmt.Sprint("short ", testing.Short()), func(t *testing.T) { mongotest.SkipIfShort(t, "is large") })
}
