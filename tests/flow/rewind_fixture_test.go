package flow_test

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// rewindSaga adds an operator, whose engine has no workflows, to the run "r" of a saga.
type rewindSaga struct {
	*saga
	operator *flow.Engine
}

func rewindSagaOn(f *fixture) *rewindSaga { return &rewindSaga{newSaga(f), f.engine(flow.Options{})} }

func rewindTest(t *testing.T, test func(t *testing.T, s *rewindSaga)) {
	t.Helper()
	onAnyServer(t, func(t *testing.T, f *fixture) { test(t, rewindSagaOn(f)) })
}

// rewindCases calls rewindTest for each case.
func rewindCases[T any](t *testing.T, cases map[string]T, test func(t *testing.T, s *rewindSaga, tc T)) {
	t.Helper()
	t.Parallel()
	for name, tc := range cases {
		t.Run(name, func(t *testing.T) { rewindTest(t, func(t *testing.T, s *rewindSaga) { test(t, s, tc) }) })
	}
}

func (s *rewindSaga) pause(id string) {
	s.t.Helper()
	_, err := s.operator.Store().Pause(s.ctx(), id)
	require.NoError(s.t, err)
}

// proceed requires that the run is paused, ends the pause, and executes the runs that are due.
func (s *rewindSaga) proceed() {
	s.t.Helper()
	wasPaused, err := s.operator.Store().Resume(s.ctx(), "r")
	require.NoError(s.t, err)
	require.True(s.t, wasPaused)
	s.drain(s.e)
}

func (s *rewindSaga) tryRewind(from string, except ...string) error {
	s.pause("r")
	return s.operator.Rewind(s.ctx(), "r", from, except...)
}

func (s *rewindSaga) rewind(from string, except ...string) {
	s.t.Helper()
	require.NoError(s.t, s.tryRewind(from, except...))
}

func (s *rewindSaga) tryResolve(name string, result any, failure error) error {
	s.pause("r")
	return s.operator.ResolveStep(s.ctx(), "r", name, result, failure)
}

func (s *rewindSaga) resolve(name string, result any, failure error) {
	s.t.Helper()
	require.NoError(s.t, s.tryResolve(name, result, failure))
}

func (s *rewindSaga) requireRefusal(err error, reason string) {
	s.t.Helper()
	require.ErrorIs(s.t, err, mongostore.ErrConflict)
	require.ErrorAs(s.t, err, new(runquery.Refusal))
	require.ErrorContains(s.t, err, reason)
}

// requireRewindRefused also requires that the preview has the same verdict, and that nothing is stored.
func (s *rewindSaga) requireRewindRefused(from, reason string) {
	s.t.Helper()
	s.requireUnchangedBy(func() {
		s.requireRefusal(s.tryRewind(from), reason)
		_, err := runquery.ControlOf(s.operator).Preview(s.ctx(), runquery.Repair{Run: "r", Call: from})
		s.requireRefusal(err, reason)
	})
}

func (s *rewindSaga) requireUnchangedBy(fn func()) {
	s.t.Helper()
	snapshot, count := snapshotFields(s.fixture, s.operator, "r"), countStoredCheckpoints(s.fixture, "r")
	fn()
	require.Equal(s.t, snapshot, snapshotFields(s.fixture, s.operator, "r"))
	require.Equal(s.t, count, countStoredCheckpoints(s.fixture, "r"))
}

func (s *rewindSaga) requireCheckpoints(want ...string) {
	s.t.Helper()
	require.Equal(s.t, want, s.checkpointsWhere(func(flow.Checkpoint) bool { return true }))
}

func (s *rewindSaga) checkpointsWhere(matches func(flow.Checkpoint) bool) (names []string) {
	for _, cp := range s.describe(s.operator, "r").Checkpoints {
		if matches(cp) {
			names = append(names, cp.Name)
		}
	}
	return names
}

// request is a step that calls the service, so it has one effect for each idempotency key.
func (s *rewindSaga) request(name string, opts ...flow.StepOptions) call {
	return func(c *flow.Context) error {
		return flow.Do(c, name, func(ctx context.Context) error { return s.serve(ctx, name) }, opts...)
	}
}

// orRefund makes the calls, and refunds if one of them returns an error.
func (s *rewindSaga) orRefund(calls ...call) call {
	return func(c *flow.Context) error {
		if err := inOrder(calls...)(c); err != nil {
			return errors.Join(err, s.payment("refund")(c))
		}
		return nil
	}
}

// hookOperator makes the operator call before ahead of each of its commands to target.
func (s *rewindSaga) hookOperator(target string, before func()) {
	s.operator = s.engineOn(clientWithCommandHook(s.fixture, target, before), mongostore.Config{Clock: s.clock}, flow.Options{})
}

// echo waits for the signal "item", and has its payload as an effect.
func (s *rewindSaga) echo(c *flow.Context) error {
	item, err := flow.WaitForSignal[string](c, "item", 0)
	if err != nil {
		return err
	}
	return s.step(item)(c)
}

func (s *rewindSaga) sendItems(items ...string) {
	for _, item := range items {
		require.NoError(s.t, s.e.Signal(s.ctx(), "r", "item", item, item))
	}
	s.drain(s.e)
}
