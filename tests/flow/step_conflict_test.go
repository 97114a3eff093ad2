package flow_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// lock leaves a transaction open that has written to the account, as a killed process does.
func (a txAccount) lock() (unlock func()) {
	t := a.f.t
	t.Helper()
	session, err := a.f.client.StartSession()
	require.NoError(t, err)
	unlock = func() { session.EndSession(context.Background()) }
	t.Cleanup(unlock)
	require.NoError(t, session.StartTransaction())
	require.NoError(t, a.add(mongo.NewSessionContext(a.f.ctx(), session), 1000))
	return unlock
}

func TestLockedDocumentFreesTheWorkersOfAnEngine(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		const workers = 4
		e, account := f.engine(flow.Options{Workers: workers}), newTxAccount(f)
		book := func(ctx context.Context) (int, error) { return 0, account.add(ctx, 1) }
		w := registerFunc(e, funcOfOneTransaction(book, flow.StepOptions{MaxAttempts: 1}))
		for i := range workers {
			start(f, w, fmt.Sprint(i), 0)
		}
		f.clock.Advance(time.Second)
		start(f, registerProcedure(e, "unrelated", func(*flow.Context) error { return nil }), "unrelated", 0)
		unlock := account.lock()

		f.drain(e)

		f.requireStatus(e, "unrelated", "DONE")
		for i := range workers {
			f.requireStatus(e, fmt.Sprint(i), "RETRYING")
			d := f.describe(e, fmt.Sprint(i))
			require.Contains(t, d.Summary.Outcome, "WriteConflict")
			require.Contains(t, d.Pending[0].Error, "WriteConflict")
			require.Zero(t, d.Pending[0].Attempts)
			require.WithinDuration(t, f.clock.Now().Add(5*time.Second), d.Pending[0].Until, 10*time.Millisecond)
		}

		unlock()
		f.clock.RunUntilIdle(t, e)
		account.requireBalance(workers)
		require.Equal(t, 1, f.describe(e, "0").Checkpoints[0].Attempts)
	})
}

func TestPostponedTransactionLeavesOtherBranchesAndItsKeyAlone(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for 2 s of conflicts")
	withTransactions(t, func(t *testing.T, f *fixture) {
		postponed := make(chan struct{}, 1)
		intercept := func(ctx context.Context, _ flow.StepInfo, next func(context.Context) error) error {
			if err := next(ctx); err != nil {
				postponed <- struct{}{}
				return errors.New(err.Error()) // an error that hides its cause must not make the conflict count
			}
			return nil
		}
		e, account := f.engine(flow.Options{Strict: true, Interceptor: intercept}), newTxAccount(f)
		var keys []string
		var siblingCalls atomic.Int64
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Parallel(c, func(c *flow.Context) error {
				_, err := flow.Transaction(c, "book", func(ctx context.Context) (int, error) {
					keys = append(keys, flow.IdempotencyKey(ctx))
					return 0, account.add(ctx, 1)
				}, flow.StepOptions{MaxAttempts: 1})
				return err
			}, func(c *flow.Context) error {
				return flow.Do(c, "sibling", func(ctx context.Context) error {
					siblingCalls.Add(1)
					select {
					case <-postponed:
					case <-ctx.Done():
					}
					return ctx.Err()
				})
			})
		}), "run", 0)
		unlock := account.lock()

		f.drain(e)
		require.Equal(t, []string{"step sibling: result"}, f.checkpoints(e, "run"))
		unlock()
		f.clock.RunUntilIdle(t, e)

		f.requireStatus(e, "run", "DONE")
		account.requireBalance(1)
		require.EqualValues(t, 1, siblingCalls.Load())
		require.Len(t, slices.Compact(keys), 1)
	})
}

func TestEndlessConflictExhaustsTheAttemptsOfAStep(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for 6 s of conflicts")
	withTransactions(t, func(t *testing.T, f *fixture) {
		const maxPostponements = 20
		account, calls := newTxAccount(f), 0
		e, _ := startFunc(f, funcOfOneTransaction(func(ctx context.Context) (int, error) {
			if calls++; calls < maxPostponements { // a real conflict would take 2 s each time
				return 0, runner.Postpone(5*time.Second, errors.New("locked"))
			}
			return 0, account.add(ctx, 1)
		}, flow.StepOptions{MaxAttempts: 2}))

		for round := 1; round <= maxPostponements+2; round++ {
			unlock := account.lock()
			f.drain(e)
			unlock()
			if round <= maxPostponements+1 {
				require.Equal(t, max(round-maxPostponements, 0), f.describe(e, "run").Pending[0].Attempts, "round %d", round)
			}
			f.clock.Advance(24 * time.Hour)
		}

		require.Contains(t, requireOnlyCheckpoint(f, e, "error", 2).Error, "WriteConflict")
		account.requireBalance(0)
	})
}

func TestPostponedTransactionIsCancelledOrResumedAtOnce(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for 2 s of conflicts")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, account := f.engine(flow.Options{}), newTxAccount(f)
		amounts := map[string]int{"cancelled": 1, "refund": 10, "resumed": 100}
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			book := func(ctx context.Context) (int, error) { return 0, account.add(ctx, amounts[c.RunID()]) }
			_, err := flow.Transaction(c, "book", book, flow.StepOptions{IgnoreCancel: c.RunID() == "refund"})
			return err
		})
		for id := range amounts {
			start(f, w, id, 0)
		}
		unlock := account.lock()
		f.drain(e)
		unlock()

		require.NoError(t, errors.Join(e.Cancel(f.ctx(), "cancelled"), e.Cancel(f.ctx(), "refund"), e.Resume(f.ctx(), "resumed")))
		f.drain(e)
		f.requireStatus(e, "cancelled", "CANCELLED")
		f.requireStatus(e, "resumed", "DONE")

		f.clock.RunUntilIdle(t, e)
		account.requireBalance(110)
	})
}

func TestStrictRunIsBlockedIfADeployHidesAPostponedTransaction(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for 2 s of conflicts")
	withTransactions(t, func(t *testing.T, f *fixture) {
		old, deployed, account := f.engine(flow.Options{Strict: true}), f.engine(flow.Options{Strict: true}), newTxAccount(f)
		start(f, registerFunc(old, funcOfOneTransaction(func(ctx context.Context) (int, error) { return 0, account.add(ctx, 1) })), "run", 0)
		registerFunc(deployed, func(*flow.Context) (int, error) { return 0, nil })
		account.lock()
		f.drain(old)

		f.clock.Advance(time.Minute)
		f.drain(deployed)

		requireBlockedBy(f, deployed, "run", "step book")
	})
}
