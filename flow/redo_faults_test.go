package flow_test

import (
	"cmp"
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// stageRefundedRun fails a run with one read and one unread signal, and fixes the bug.
func (s *redoSaga) stageRefundedRun() {
	s.begin(s.charge("a"), s.echo, waitFor("go"), s.bug, s.echo)
	s.sendItems("x", "y")
	s.signal("go")
	s.isFixed.Store(true)
}

// requireRedoneOnce executes the run of stageRefundedRun.
func (s *redoSaga) requireRedoneOnce() {
	s.t.Helper()
	s.drain(s.e)
	s.requireOutcome("DONE", "charge a", "x", "refund a", "charge a", "x", "y")
	require.Len(s.t, s.describe(s.e, "r").EndedPeriods, 1)
	require.NoError(s.t, s.describePeriod(s.e, 1).DecodeInput(new(int)))
}

// redoCrash is a crash at a write, of which either the request or the reply is lost.
type redoCrash struct {
	write     int
	isApplied bool
}

// redoCrashes covers the three writes of a redo, and shows that there is no fourth. One of them reserves sequence numbers.
var redoCrashes = map[string]redoCrash{
	"Request1": {1, false}, "Reply1": {1, true}, "Request2": {2, false}, "Reply2": {2, true}, "Request3": {3, false}, "Reply3": {3, true},
	"None": {4, false},
}

// crashAndRepeatRedo requires that the repetition is refused exactly if the write with the number commit was applied.
func (s *redoSaga) crashAndRepeatRedo(crash redoCrash, commit int) {
	s.t.Helper()
	hasCrashed := crashAtWrite(s.fixture, crash.write, crash.isApplied, func(ctx context.Context, e *flow.Engine) error {
		return cmp.Or(e.Redo(ctx, "r"), ctx.Err()) // Redo ignores a failure to reopen a child
	})
	require.Equal(s.t, crash.write <= 3, hasCrashed)
	if err := s.operator.Redo(s.ctx(), "r"); crash.write > commit || crash.write == commit && crash.isApplied {
		s.requireRefusal(err, "has not failed")
	} else {
		require.NoError(s.t, err)
	}
}

func TestRedoBeginsOnePeriodWithACrashAtEachWrite(t *testing.T) {
	redoCases(t, redoCrashes, func(_ *testing.T, s *redoSaga, crash redoCrash) {
		s.stageRefundedRun()

		s.crashAndRepeatRedo(crash, 3)

		s.requireRedoneOnce()
	})
}

func TestRedoResumesAChildWithACrashAtEachWrite(t *testing.T) {
	redoCases(t, redoCrashes, func(_ *testing.T, s *redoSaga, crash redoCrash) {
		e := s.newEngine()
		s.beginOn(e, s.request("a"), s.child(e, "c", s.request("b"), s.bug, s.request("c")))
		s.isFixed.Store(true)

		s.crashAndRepeatRedo(crash, 2)

		s.drain(e)
		s.requireOutcome("DONE", "a", "b", "c")
	})
}

func TestRedoByOperatorsAtOnceBeginsOnePeriod(t *testing.T) {
	redoTest(t, func(t *testing.T, s *redoSaga) {
		s.stageRefundedRun()
		operators := []*flow.Engine{s.operator, s.engine(flow.Options{}), s.engine(flow.Options{})}
		errs := make([]error, len(operators))

		mongotest.Concurrently(len(operators), func(i int) { errs[i] = operators[i].Redo(s.ctx(), "r") })

		succeeded := 0
		for _, err := range errs {
			if err == nil {
				succeeded++
			} else {
				require.ErrorIs(t, err, mongostore.ErrConflict)
			}
		}
		require.Equal(t, 1, succeeded)
		s.requireRedoneOnce()
	})
}

func TestRedoLosesToAnOperatorWhoseRedoHasFailedAgain(t *testing.T) {
	targets := map[string]string{"AfterThePlan": "", "BeforeTheCommit": "update flow_checkpoints"}
	redoCases(t, targets, func(_ *testing.T, s *redoSaga, target string) {
		s.begin(s.charge("a"), s.bug)
		plan := s.plan("r")
		overtake := sync.OnceFunc(func() {
			s.expectNoError(s.e.Redo(s.ctx(), "r"))
			_, err := s.e.Drain(s.ctx())
			s.expectNoError(err)
		})
		if target == "" {
			overtake()
		} else {
			s.hookOperator(target, overtake)
		}

		s.requireRefusal(runquery.ControlOf(s.operator).RedoAsPlanned(s.ctx(), "r", plan), "has changed since")

		s.drain(s.e)
		s.requireOutcome("FAILED", "charge a", "refund a", "charge a", "refund a")
	})
}

func TestRedoFindsAFailureThatANewPrimaryDoesNotShowYet(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withTransactions(t, func(t *testing.T, f *fixture) {
		s := &redoSaga{rewindSaga: rewindSagaOn(f)}
		operator, _, stale := f.engineBeforeFailover()
		s.stageRefundedRun()

		stale.FailOver() // the run seems absent

		require.NoError(t, operator.Redo(s.ctx(), "r"))
		s.requireRedoneOnce()
	})
}

func TestRedoConfirmsTheRunThatANewPrimaryShows(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	t.Parallel()
	for name, hasPlan := range map[string]bool{"Redo": false, "AsPlanned": true} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				s := &redoSaga{rewindSaga: rewindSagaOn(f)}
				s.begin(s.charge("a"), waitFor("go"), s.bug)
				operator, _, stale := f.engineBeforeFailover()
				s.signal("go")
				plan := s.plan("r")

				stale.FailOver() // the run seems to wait

				if hasPlan {
					require.NoError(t, runquery.ControlOf(operator).RedoAsPlanned(s.ctx(), "r", plan))
				} else {
					require.NoError(t, operator.Redo(s.ctx(), "r"))
				}
				require.Equal(t, 1, s.describe(s.e, "r").UnreadSignals)
				s.requireStatus(s.e, "r", "RUNNING")
			})
		})
	}
}

func TestRedoDoesNotRepeatASuccessThatANewPrimaryHides(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withTransactions(t, func(t *testing.T, f *fixture) {
		s := &redoSaga{rewindSaga: rewindSagaOn(f)}
		s.stageRefundedRun()
		operator, _, stale := f.engineBeforeFailover()
		s.redo()

		stale.FailOver() // the run seems FAILED

		require.ErrorIs(t, operator.Redo(s.ctx(), "r"), mongostore.ErrConflict)
		s.requireRedoneOnce()
	})
}
