package main

import (
	"context"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestUnusableResultIsResumedOrResolvedButNotRetried(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	weight := math.Inf(1)
	attempts := map[string]int{}
	for _, id := range []string{"resumed", "resolved"} {
		s.startWorkflow(t, id, func(c *flow.Context) error {
			_, err := flow.Step(c, "ship", func(context.Context) (float64, error) { attempts[id]++; return weight, nil })
			return err
		})
	}
	weight = 2
	s.requireRun(t, "show -flow resumed", exitOK, `"step ship" has succeeded`, "resolve the step with a result", "without a stored result")

	s.requireRun(t, "retry -flow resumed -yes", exitProblemFound, "a retry does not repeat")
	s.requireRun(t, "retry -flow -all -yes", exitOK)
	s.drain(t)
	s.requireRun(t, "pause -flow resumed resolved -yes", exitOK)
	s.requireShell(t, "resolve resolved 'step ship' 3 -yes", exitOK)
	s.requireRun(t, "resume resumed resolved -yes", exitOK) // only ends the pauses
	s.drain(t)
	require.Equal(t, runformat.Done, s.describe(t, "resolved").Summary.Status)
	require.Equal(t, runformat.Retrying, s.describe(t, "resumed").Summary.Status)

	s.requireRun(t, "resume resumed -yes", exitOK, "executes it again")
	s.drain(t)

	require.Equal(t, runformat.Done, s.describe(t, "resumed").Summary.Status)
	require.Equal(t, map[string]int{"resumed": 2, "resolved": 1}, attempts)
}

func TestDoctorSuggestsAResumeForUnusableResults(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.Standalone(t))
	past := mongostoretest.NewClock(time.Now().Add(-time.Minute))
	engine := storetest.NewEngine(t, s.openStore(t, mongostore.Config{Clock: past}), flow.Options{})
	order := flow.Register(engine, "order", func(c *flow.Context, _ int) (float64, error) {
		return flow.Step(c, "ship "+c.RunID(), func(context.Context) (float64, error) { return math.Inf(1), nil })
	})
	for _, id := range []string{"alice", "bob"} {
		_, err := order.Start(t.Context(), id, 0)
		require.NoError(t, err)
	}
	_, err := engine.Drain(t.Context())
	require.NoError(t, err)

	s.requireRun(t, "doctor -flow", exitProblemFound, "2 runs are blocked", "resume -yes -flow")
}
