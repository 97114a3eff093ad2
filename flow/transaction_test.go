package flow_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// txAccount is a document of the user that transactions change.
type txAccount struct {
	f    *fixture
	coll *mongo.Collection
}

func newTxAccount(f *fixture) txAccount {
	f.t.Helper()
	a := txAccount{f, f.client.Database(f.db).Collection("accounts")}
	_, err := a.coll.InsertOne(f.ctx(), bson.M{"_id": 1, "balance": 0})
	require.NoError(f.t, err)
	return a
}

func (a txAccount) add(ctx context.Context, amount int) error {
	_, err := a.coll.UpdateByID(ctx, 1, bson.M{"$inc": bson.M{"balance": amount}})
	return err
}

func (a txAccount) requireBalance(want int) {
	a.f.t.Helper()
	var got struct{ Balance int }
	require.NoError(a.f.t, a.coll.FindOne(a.f.ctx(), bson.M{"_id": 1}).Decode(&got))
	require.Equal(a.f.t, want, got.Balance)
}

// inUserTransaction runs fn in a transaction of the driver.
func inUserTransaction(f *fixture, fn func(ctx context.Context) error) error {
	session, err := f.client.StartSession()
	require.NoError(f.t, err)
	defer session.EndSession(f.t.Context())
	_, err = session.WithTransaction(f.ctx(), func(ctx context.Context) (any, error) { return nil, fn(ctx) })
	return err
}

func funcOfOneTransaction[T any](fn func(context.Context) (T, error), opts ...flow.StepOptions) func(*flow.Context) (T, error) {
	return func(c *flow.Context) (T, error) { return flow.Transaction(c, "book", fn, opts...) }
}

func TestTransactionKeepsOnlyWritesAndEventsOfSuccessfulAttempt(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		events, err := outbox.New(f.client, outbox.Config{Database: f.db})
		require.NoError(t, err)
		require.NoError(t, events.Setup(t.Context()))
		account, calls := newTxAccount(f), 0
		e, run := startFunc(f, func(c *flow.Context) (string, error) {
			id, err := flow.Transaction(c, "book", func(ctx context.Context) (string, error) {
				calls++
				msg := outbox.Message{
					ID: fmt.Sprint("attempt ", calls), Type: "booked", Key: flow.IdempotencyKey(ctx), Payload: 1, Handlers: []string{"mail"},
				}
				if err := errors.Join(account.add(ctx, 10), events.Append(ctx, msg)); err != nil || calls == 1 {
					return "", errors.Join(err, errors.New("try again"))
				}
				if calls == 2 {
					panic("nil map")
				}
				return msg.ID, nil
			})
			return id, errors.Join(err, flow.Sleep(c, "replay", time.Hour))
		})
		f.clock.RunUntilIdle(t, e)

		require.Equal(t, "attempt 3", result(f, run))
		account.requireBalance(10)
		page, err := events.List(t.Context(), outbox.ListOptions{})
		require.NoError(t, err)
		require.Len(t, page.Items, 1)
		require.Equal(t, "attempt 3", page.Items[0].Message.ID)
		require.Len(t, page.Items[0].Message.Key, 32)
	})
}

func TestWriteConflictInTransactionIsNotAnAttempt(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		account, calls := newTxAccount(f), 0
		e, _ := startFunc(f, funcOfOneTransaction(func(ctx context.Context) (int, error) {
			if err := account.coll.FindOne(ctx, bson.M{"_id": 1}).Err(); err != nil {
				return 0, err
			}
			if calls++; calls <= 2 {
				// This write is outside the transaction, after its snapshot.
				assert.NoError(t, account.add(t.Context(), 1)) //nolint:testifylint // not in the test's goroutine
			}
			if err := account.add(ctx, 10); err != nil {
				return 0, fmt.Errorf("book: %w", err)
			}
			return 0, nil
		}, flow.StepOptions{MaxAttempts: 1}))
		f.drain(e)

		requireOnlyCheckpoint(f, e, "result", 1)
		require.GreaterOrEqual(t, calls, 3)
		account.requireBalance(12)
	})
}

func TestTransactionIsAbortedByCheckpointOfOtherLeaseHolder(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		account := newTxAccount(f)
		hang, isHanging, wake := newGate(f)
		var booked []int
		book := func(amount int) func(*flow.Context) (int, error) {
			return funcOfOneTransaction(func(ctx context.Context) (int, error) {
				hang() // before the step, the old lease holder could notice that its lease is lost
				booked = append(booked, amount)
				return amount, account.add(ctx, amount)
			}, flow.StepOptions{MaxAttempts: 1})
		}
		var oldDone <-chan struct{}
		e, run := startFunc(f, func(c *flow.Context) (int, error) {
			wake() // after this activation has read the checkpoints
			<-oldDone
			return book(10)(c)
		})
		old := f.engineThatStalls()
		registerFunc(old, book(1))
		oldDone = f.drainAside(old)
		f.awaitClosed(isHanging)
		f.clock.Advance(2 * time.Hour)
		f.drain(e)

		require.Equal(t, []int{1, 10}, slices.Compact(booked))
		require.Equal(t, 1, result(f, run))
		account.requireBalance(1)
	})
}

func TestTransactionIsAppliedOnceWhenReplyToCommitIsLost(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		proxy := mongotest.NewProxy(t, f.server.Addr(t))
		client := mongotest.Connect(t, proxy.URI())
		account := newTxAccount(f)
		throughProxy := txAccount{f, client.Database(f.db).Collection("accounts")}
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{Step: flow.StepOptions{MaxAttempts: 1}})
		start(f, registerFunc(e, funcOfOneTransaction(func(ctx context.Context) (int, error) { return 0, throughProxy.add(ctx, 10) })), "run", 0)
		proxy.OnReply(mongotest.Once(mongotest.Cut, "commitTransaction"))
		f.clock.RunUntilIdle(t, e)

		require.Equal(t, 1, proxy.Replies().Cut)
		requireOnlyCheckpoint(f, e, "result", 1)
		account.requireBalance(10)
	})
}

func TestFailedTransactionWritesNothing(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		account := newTxAccount(f)
		endings := []struct {
			message string
			timeout time.Duration
			fn      func(context.Context) (any, error)
		}{
			{"declined", 0, func(context.Context) (any, error) { return nil, errors.New("declined") }},
			{"duplicate key", 0, func(ctx context.Context) (any, error) { return account.coll.InsertOne(ctx, bson.M{"_id": 1}) }},
			{"end its transaction", 0, func(ctx context.Context) (any, error) { return 1, mongo.SessionFromContext(ctx).AbortTransaction(ctx) }},
			{"", 50 * time.Millisecond, func(ctx context.Context) (any, error) { <-ctx.Done(); return "too late", nil }},
		}
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			for i, ending := range endings {
				_, _ = flow.Transaction(c, strconv.Itoa(i), func(ctx context.Context) (any, error) {
					if err := account.add(ctx, 10); err != nil {
						return nil, err
					}
					return ending.fn(ctx)
				}, flow.StepOptions{MaxAttempts: 1, Timeout: ending.timeout})
			}
			return 0, nil
		})
		f.clock.RunFor(t, time.Minute, e)

		f.requireStatus(e, "run", "DONE")
		for i, cp := range f.describe(e, "run").Checkpoints {
			require.Equal(t, "error", cp.Kind, cp.Name)
			require.Contains(t, cp.Error, endings[i].message)
		}
		account.requireBalance(0)
	})
}

func TestTransactionThatUsesContextBlocksRunAndWritesNothing(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		account := newTxAccount(f)
		e := requireEachBugBlocks(f, map[string]blockingBug{"run": {"a Context was used", func(c *flow.Context) {
			_, _ = flow.Transaction(c, "book", func(ctx context.Context) (int, error) {
				return 0, errors.Join(account.add(ctx, 10), flow.Sleep(c, "inside", 0))
			})
		}}})

		require.Empty(t, f.checkpoints(e, "run"))
		require.NoError(t, account.add(f.ctx(), 1), "the transaction holds no lock")
		account.requireBalance(1)
	})
}

// The server aborts the transaction, and then reports a transient error, as if a retry could succeed.
func TestTransactionThatSwallowsServerErrorBlocksRun(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		account, calls := newTxAccount(f), 0
		e, _ := startFunc(f, funcOfOneTransaction(func(ctx context.Context) (int, error) {
			if calls++; calls > 30 {
				return 0, mongostore.Permanent(errors.New("retried again and again"))
			}
			_, _ = account.coll.InsertOne(ctx, bson.M{"_id": 1})
			return 0, nil
		}))
		f.drain(e)

		requireBlockedBy(f, e, "run", "book")
	})
}

func TestTransactionBlocksRunOnStandalone(t *testing.T) {
	t.Parallel()
	f, calls := newFixture(t, mongotest.Standalone(t)), 0
	e, _ := startFunc(f, funcOfOneTransaction(func(context.Context) (int, error) { calls++; return 0, nil }, flow.StepOptions{MaxAttempts: 1}))
	f.drain(e)

	requireBlockedBy(f, e, "run", "Transaction needs a replica set")
	require.Zero(t, calls)
	require.Empty(t, f.checkpoints(e, "run"))
}

func TestStartAndSignalAbortAndCommitWithTransaction(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, account := f.engine(flow.Options{}), newTxAccount(f)
		w := registerFunc(e, func(c *flow.Context) ([]string, error) { return collectSignals(c, 1) })
		waiting := start(f, w, "waiting", 0)
		f.drain(e)
		startAndSignal := func(item string, outcome error) error {
			return inUserTransaction(f, func(ctx context.Context) error {
				if _, err := w.Start(ctx, "new", 0); err != nil {
					return err
				}
				return errors.Join(e.Signal(ctx, "new", "item", item, "key"), e.Signal(ctx, "waiting", "item", item, "key"),
					account.add(ctx, 1), outcome)
			})
		}

		errAbort := errors.New("abort")
		require.EqualError(t, startAndSignal("aborted", errAbort), "abort")
		f.drain(e)
		_, err := e.Describe(t.Context(), "new")
		require.ErrorIs(t, err, mongostore.ErrNotFound)
		f.requireStatus(e, "waiting", "WAITING")

		require.NoError(t, startAndSignal("committed", nil))
		f.drain(e)
		require.Equal(t, []string{"committed"}, result(f, w.Handle("new")))
		require.Equal(t, []string{"committed"}, result(f, waiting))
		account.requireBalance(1)
	})
}

func TestRepeatedStartAndSignalLeaveTransactionUsable(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, account := f.engine(flow.Options{}), newTxAccount(f)
		w := flow.Register[int, int](e, "job", nil)
		calls := 0
		for range 2 {
			require.NoError(t, inUserTransaction(f, func(ctx context.Context) error {
				if calls++; calls > 10 {
					return errors.New("the transaction is aborted again and again")
				}
				for range 2 {
					if _, err := w.Start(ctx, "run", 0); err != nil {
						return err
					}
				}
				return errors.Join(e.Signal(ctx, "run", "item", 1, "key"), e.Signal(ctx, "run", "item", 1, "key"), account.add(ctx, 1))
			}))
		}

		account.requireBalance(2)
		require.Equal(t, 1, f.describe(e, "run").UnreadSignals)
	})
}

func TestTransactionStepStartsAndSignalsRunsExactlyOnce(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, flaky := f.engine(flow.Options{}), failTimes(1)
		other := flow.Register(e, "other", func(c *flow.Context, _ int) ([]string, error) { return collectSignals(c, 2) })
		start(f, registerFunc(e, funcOfOneTransaction(func(ctx context.Context) (int, error) {
			if _, err := other.Start(ctx, "started", 0); err != nil {
				return 0, err
			}
			return 0, errors.Join(e.Signal(ctx, "started", "item", "x", ""), e.Signal(ctx, "run", "own", 1, ""), flaky(ctx))
		})), "run", 0)
		f.clock.RunUntilIdle(t, e)

		requireOnlyCheckpoint(f, e, "result", 2)
		require.Equal(t, 1, f.describe(e, "run").UnreadSignals)
		require.Equal(t, []string{"signal item#1: signal"}, f.checkpoints(e, "started"))
	})
}
