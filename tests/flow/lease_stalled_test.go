package flow_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// newGate returns a function that blocks its first caller until open is called or the test ends, and a
// channel that is closed once it does.
func newGate(f *fixture) (pass func(), reached <-chan struct{}, open func()) {
	var isTaken atomic.Bool
	arrived, opened := make(chan struct{}), make(chan struct{})
	open = sync.OnceFunc(func() { close(opened) })
	return func() {
		if !isTaken.Swap(true) {
			close(arrived)
			select {
			case <-opened:
			case <-f.t.Context().Done():
			case <-time.After(mongotest.Timeout):
				f.t.Error("the gate was not opened")
			}
		}
	}, arrived, open
}

// engineThatStalls returns an engine for a run that the test holds at a gate. It has one worker, or a late claim could
// take the run back from the engine that is meant to take over. The gate must be in the first lease of a Drain,
// because the engine claims ahead after that.
func (f *fixture) engineThatStalls() *flow.Engine {
	f.t.Helper()
	return f.engine(flow.Options{Workers: 1, LeaseFor: time.Hour})
}

// interrupt revokes the lease of a run, and makes the run due at once.
func interrupt(f *fixture, e *flow.Engine, id string) {
	f.t.Helper()
	revoked, err := e.Store().Interrupt(f.ctx(), id)
	require.NoError(f.t, err)
	require.True(f.t, revoked)
	_, err = e.Store().RetryNow(f.ctx(), id)
	require.NoError(f.t, err)
}

func TestStalledTransactionIsNotAppliedAfterItsCheckpointIsDeleted(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, end := range []string{"continue as new", "delete", "delete and start again", "retention"} {
		for _, hangsAfterRead := range []bool{false, true} {
			t.Run(end, func(t *testing.T) {
				withTransactions(t, func(t *testing.T, f *fixture) {
					account := newTxAccount(f)
					hang, isHanging, wake := newGate(f)
					billing := func(c *flow.Context, isSecond int) (int, error) {
						if isSecond == 1 {
							return 0, awaitBareSignal(c, "never")
						}
						_, err := flow.Transaction(c, "bill", func(ctx context.Context) (int, error) {
							if hangsAfterRead { // the transaction's snapshot then shows the run unchanged
								_ = account.coll.FindOne(ctx, struct{}{})
							}
							hang()
							_, err := account.coll.InsertOne(ctx, struct{ IsBill bool }{true})
							return 0, err
						})
						if err == nil && end == "continue as new" {
							err = flow.ContinueAsNew(1)
						}
						return 0, err
					}
					stalled, e := f.engineThatStalls(), f.engine(flow.Options{Retention: time.Minute})
					flow.Register(stalled, "w", billing)
					w := flow.Register(e, "w", billing)
					start(f, w, "r", 0)
					drained := f.drainAside(stalled)
					f.awaitClosed(isHanging)

					interrupt(f, e, "r")
					f.drain(e)
					switch end {
					case "retention":
						f.clock.RunFor(t, 2*time.Hour, e)
					case "delete", "delete and start again":
						require.NoError(t, e.Delete(f.ctx(), "r"))
					}
					if end == "delete and start again" {
						start(f, w, "r", 1)
					}
					require.Zero(t, countStoredCheckpoints(f, "r"))
					wake()
					f.awaitClosed(drained)

					bills, err := account.coll.CountDocuments(f.ctx(), struct{ IsBill bool }{true})
					require.NoError(t, err)
					require.EqualValues(t, 1, bills)
				})
			})
		}
	}
}

func TestTransactionIsAppliedOnceIfAnEngineClaimsItsOwnStalledRun(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var attempts atomic.Int32
		account := newTxAccount(f)
		hang, isHanging, wake := newGate(f)
		e := f.engine(flow.Options{LeaseFor: time.Hour, StopTimeout: mongotest.Timeout})
		run := start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			_, err := flow.Transaction(c, "bill", func(ctx context.Context) (int, error) {
				attempts.Add(1)
				hang()
				return 0, account.add(ctx, 1)
			})
			return err
		}), "r", 0)
		stop := f.run(e)
		f.awaitClosed(isHanging)

		interrupt(f, e, "r")
		result(f, run)
		wake()
		stop()

		require.GreaterOrEqual(t, int(attempts.Load()), 2)
		account.requireBalance(1)
		f.requireStatus(e, "r", "DONE")
	})
}

func TestNoStepRepeatsIfARunIsDeletedBeforeItsCheckpointsAreRead(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		var isArmed atomic.Bool
		operator := f.engine(flow.Options{})
		client := clientWithCommandHook(f, "find flow_checkpoints", func() {
			if isArmed.Swap(false) {
				assert.NoError(t, errors.Join(operator.Terminate(f.ctx(), "r", ""), operator.Delete(f.ctx(), "r")))
			}
		})
		account := txAccount{f, client.Database(f.db).Collection("accounts")}
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{})
		newTxAccount(f)
		start(f, registerProcedure(e, "order", func(c *flow.Context) error {
			_, err := flow.Transaction(c, "charge", func(ctx context.Context) (int, error) { return 0, account.add(ctx, 1) })
			return errors.Join(err, steps.do(c, "mail"), awaitBareSignal(c, "shipped"))
		}), "r", 0)
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "r", "shipped", nil, ""))

		isArmed.Store(true)
		f.drain(e)

		requireRunDeleted(f, e, "r")
		account.requireBalance(1)
		require.Equal(t, []string{"mail"}, steps.all())
	})
}

func TestInterruptedEngineBeginsNoStepThatItsSuccessorHasStored(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		stall, isStalled, wake := newGate(f)
		hold, isHeld, release := newGate(f)
		stalled, e := f.engineThatStalls(), f.engineThatStalls()
		order := func(c *flow.Context) error {
			stall()
			return errors.Join(steps.do(c, "charge"), steps.do(c, "ship", hold))
		}
		registerProcedure(e, "w", order)
		start(f, registerProcedure(stalled, "w", order), "r", 0)
		stalledDone := f.drainAside(stalled)
		f.awaitClosed(isStalled)
		interrupt(f, e, "r")
		done := f.drainAside(e)
		f.awaitClosed(isHeld)

		f.clock.Advance(2 * time.Second)
		wake()
		f.awaitClosed(stalledDone)
		release()
		f.awaitClosed(done)

		require.Equal(t, []string{"charge", "ship"}, steps.all())
	})
}
