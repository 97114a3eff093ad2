package main

import (
	"context"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

// deploySteps returns an engine whose workflow makes the steps, and then waits for the signal "go".
func deploySteps(t *testing.T, store *mongostore.Store, steps ...string) (*flow.Engine, *flow.Workflow[int, any]) {
	t.Helper()
	e := storetest.NewEngine(t, store, flow.Options{})
	return e, flow.Register(e, "rolled back", func(c *flow.Context, _ int) (any, error) {
		for _, name := range steps {
			if err := flow.Do(c, name, func(context.Context) error { return nil }); err != nil {
				return nil, err
			}
		}
		return flow.WaitForSignal[any](c, "go", 0)
	})
}

func drainEngine(t *testing.T, e *flow.Engine) {
	t.Helper()
	_, err := e.Drain(t.Context())
	require.NoError(t, err)
}

// blockByRollback starts runs with the steps "fraud" and "mail", and blocks them with code that lacks both.
func blockByRollback(t *testing.T, store *mongostore.Store, ids ...string) *flow.Engine {
	t.Helper()
	newer, w := deploySteps(t, store, "fraud", "mail")
	older, _ := deploySteps(t, store)
	for _, id := range ids {
		_, err := w.Start(t.Context(), id, 0)
		require.NoError(t, err)
	}
	drainEngine(t, newer)
	for _, id := range ids {
		require.NoError(t, older.Signal(t.Context(), id, "go", nil, ""))
	}
	drainEngine(t, older)
	return older
}

func TestAcceptFreesTheRunsOfACause(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	e := blockByRollback(t, s.openStore(t, mongostore.Config{}), "a", "b")
	s.requireRun(t, "show -flow a", exitOK, "mongostore accept RUN", "differences that can be accepted", `missed call "step mail"`)

	preview := s.requireRun(t, "accept -cause fraud", exitDryRun, `2  missed call "step fraud"`, `2  missed call "step mail"`, "2 runs")
	s.requireRun(t, "accept -cause fraud "+regexp.MustCompile(`-seen \w+ -yes`).FindString(preview.err), exitOK, "2 of 2 runs")

	drainEngine(t, e)
	s.requireRun(t, "show -flow b", exitOK, "DONE", "differences accepted by an operator", `missed call "step fraud"`)
	s.requireRun(t, "accept a -yes", exitOK, "already accepted")
}

func TestAcceptRefusesWhatWasNotPreviewed(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.Standalone(t))
	store := s.openStore(t, mongostore.Config{})
	e := blockByRollback(t, store, "a", "b")
	s.requireRun(t, "doctor -flow", exitProblemFound, "mongostore accept -flow -cause 'workflow")
	s.requireRun(t, "stuck -flow -causes", exitOK, "accept")
	seen := regexp.MustCompile(`-seen \w+`).FindString(s.requireRun(t, "accept a", exitDryRun).err)

	other, _ := deploySteps(t, store, "fraud")
	require.NoError(t, e.Resume(t.Context(), "a"))
	drainEngine(t, other)
	s.requireRun(t, "accept a -yes "+seen, exitProblemFound, "have changed since the preview")
	require.NotContains(t, s.requireRun(t, "show -flow a -json", exitOK, `"differences":[{"call":"step mail"}]`).out, "accepted")

	s.requireRefusal(t, "accept", exitUsage, "either IDs or -cause")
	s.requireRefusal(t, "accept a -cause fraud", exitUsage, "either IDs or -cause")
	s.requireRefusal(t, "accept -cause nonsense", exitNotFound, "no blocked run matches")
	s.requireRefusal(t, "accept absent", exitNotFound)
	s.requireRun(t, "accept a -yes -json", exitOK, `"done":1`, "step mail")
}

// An engine of an earlier release stores no differences, and keeps those of an earlier block.
func TestAcceptRefusesABlockWithoutItsOwnDifferences(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "is a rare case")
	s := newFixture(t, mongotest.Standalone(t))
	e := blockByRollback(t, s.openStore(t, mongostore.Config{}), "a")
	outdate := bson.M{"$replaceOne": bson.M{"input": "$data", "find": `"differences":{"until":"2`, "replacement": `"differences":{"until":"1`}}
	_, err := s.coll("flow_executions").UpdateByID(t.Context(), "a", bson.A{bson.M{"$set": bson.M{"data": outdate}}})
	require.NoError(t, err)
	s.requireRefusal(t, "accept a", exitProblemFound, "has no difference to accept", "retry it with a current one")

	require.NoError(t, e.Resume(t.Context(), "a"))
	drainEngine(t, e)
	s.requireRun(t, "accept a -yes", exitOK, "1 of 1 run")
}

// stageBlockedRuns is a stage function of testEveryCommand.
func stageBlockedRuns(t *testing.T, s *roleFixture) (reads, changes []string) {
	e := blockByRollback(t, s.store, "first", "second")
	held := flow.Register(e, "held", func(c *flow.Context, _ int) (int, error) { return flow.WaitForSignal[int](c, "go", time.Hour) })
	_, err := held.Start(t.Context(), "held", 0)
	require.NoError(t, err)
	require.NoError(t, e.Signal(t.Context(), "held", "go", "unreadable", ""))
	drainEngine(t, e)
	return nil, []string{"accept first", "accept -cause fraud", "signal held go 7 -timely",
		"terminate first second held"}
}
