// Package sample has a test for each way in which a test can end.
package sample

import (
	"os"
	"os/exec"
	"testing"
)

func TestPass(*testing.T)    {}
func TestFail(t *testing.T)  { t.Error("wrong total") }
func TestSkip(t *testing.T)  { t.Skip("no browser") }
func TestShort(t *testing.T) { t.Skip("-short: the test is slow") }

func TestElections(t *testing.T) { t.Skip("elections: the test runs alone") }

func TestPanic(*testing.T) {
	go func() { panic("in the background") }()
	select {}
}

// TestRaceInAChild passes, and its output has no trace of the race.
func TestRaceInAChild(*testing.T) { _ = exec.Command(os.Args[0], "-test.run", "Racy").Run() }

func TestRacy(*testing.T) {
	n, done := 0, make(chan bool)
	go func() { n++; close(done) }()
	n++
	<-done
}
