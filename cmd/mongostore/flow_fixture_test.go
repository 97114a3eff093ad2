package main

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// flowFixture is a queue with one workflow. The engine and the command share a clock.
type flowFixture struct {
	*fixture
	clock   *mongostoretest.Clock
	engine  *flow.Engine
	order   *flow.Workflow[string, any]
	isFixed atomic.Bool // the steps succeed whatever the input
	emits   bool        // each attempt emits an item
}

// unprintable would set the terminal's title.
const unprintable = "\x1b]0;x\a"

// newFlowFixture does not call Store.Setup, which an application with only workflows has no need to.
func newFlowFixture(t *testing.T, cfg mongostore.Config, queue string) *flowFixture {
	t.Helper()
	s := &flowFixture{fixture: newFixture(t, mongotest.Standalone(t)), clock: mongostoretest.NewClock(time.Now().Truncate(time.Second))}
	s.now, cfg.Clock, cfg.Database = s.clock.Now, s.clock, s.db.Name()
	store := storetest.New(t, s.client, cfg)
	t.Cleanup(func() { require.NoError(t, store.Close(context.Background())) })
	step := flow.StepOptions{Backoff: func(int) time.Duration { return time.Hour }}
	s.engine = storetest.NewEngine(t, store, flow.Options{Queue: queue, Step: step})
	s.order = flow.Register(s.engine, "order", s.executeOrder)
	return s
}

// executeOrder charges, which fails as the input says, and returns the payload of the signal "approval".
func (s *flowFixture) executeOrder(c *flow.Context, in string) (any, error) {
	if in == "panic" {
		panic("nil map")
	}
	_, err := flow.Step(c, "charge", func(ctx context.Context) (string, error) {
		if s.emits {
			if err := flow.Emit(ctx, "charging"+unprintable+"\u009b"); err != nil {
				return "", err
			}
		}
		switch {
		case in == "retry" && !s.isFixed.Load():
			return "", errors.New("503" + unprintable)
		case in == "fail" && !s.isFixed.Load():
			return "", mongostore.Permanent(errors.New("declined" + unprintable))
		}
		return "receipt", nil
	})
	if err != nil {
		return nil, err
	}
	return flow.WaitForSignal[any](c, "approval", 48*time.Hour)
}

// start starts a run for each input, which is also its ID, and executes it until it suspends or finishes.
func (s *flowFixture) start(t *testing.T, inputs ...string) {
	t.Helper()
	for _, in := range inputs {
		_, err := s.order.Start(t.Context(), in, in)
		require.NoError(t, err)
	}
	s.drain(t)
}

// drain executes the due runs. The command commits in real time, so the clock first catches up.
func (s *flowFixture) drain(t *testing.T) {
	t.Helper()
	s.clock.Advance(max(time.Since(s.clock.Now()), 0).Truncate(time.Second) + time.Second)
	_, err := s.engine.Drain(t.Context())
	require.NoError(t, err)
}

func (s *flowFixture) describe(t *testing.T, id string) *flow.Description {
	t.Helper()
	d, err := s.engine.Describe(t.Context(), id)
	require.NoError(t, err)
	return d
}

// requireRun runs a command line, and checks its exit code and that its output contains each of want.
func (s *fixture) requireRun(t *testing.T, line string, code int, want ...string) runResult {
	t.Helper()
	r := s.run(t, strings.Fields(line)...)
	require.Equal(t, code, r.code, "%s\n%s%s", line, r.out, r.err)
	for _, text := range want {
		require.Contains(t, r.out+r.err, text, line)
	}
	return r
}

// startWorkflow registers fn as a workflow that is named like its run, and executes that until it suspends or finishes.
func (s *flowFixture) startWorkflow(t *testing.T, id string, fn func(*flow.Context) error, opts ...flow.StartOptions) {
	t.Helper()
	_, err := flow.Register(s.engine, id, func(c *flow.Context, _ int) (int, error) { return 0, fn(c) }).Start(t.Context(), id, 0, opts...)
	require.NoError(t, err)
	s.drain(t)
}
