package store_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseOutcomeDriverRetries tests applied writes whose reply is lost and which the driver retries. In most tests, the
// retry fails with a server error. It needs retryable writes.
func exerciseOutcomeDriverRetries(t *testing.T, h *harness) {
	h.run(t, retriedWriteTests)
}

// retryErrors are server errors for a retried write. The driver retries once, and once more after an error
// with the overload labels.
var retryErrors = map[string]mongotest.FailPoint{
	"overload protection": {ErrorCode: 462, ErrorLabels: []string{"SystemOverloadedError", "RetryableError"}, Times: 2},
	"without labels":      {ErrorCode: 462, ErrorLabels: []string{}, Times: 1},
	"over quota":          {ErrorCode: 8000, Times: 1},
	"unauthorized":        {ErrorCode: 13, Times: 1},
}

// triesPerRead is how often the store sends a read that fails.
const triesPerRead = 2

// retryingStore returns a proxied store with retryable writes, whose fail points affect no other test.
func (h *harness) retryingStore(t *testing.T) *proxiedBundle {
	t.Helper()
	h.lockFailPoint(t)
	b := h.withOwnIndexes(t)
	return b.withProxyOptions(t, options.Client().SetAppName(b.database))
}

// failNextRetry drops the reply to the next command of that name, and makes the driver's retry fail.
func (b *proxiedBundle) failNextRetry(t *testing.T, command string, failPoint mongotest.FailPoint) {
	failPoint.Commands, failPoint.AppName = append([]string{command}, failPoint.Commands...), b.database
	lost := b.proxy.Replies().Cut
	b.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if m.Command != command || b.proxy.Replies().Cut > lost {
			return mongotest.Pass
		}
		b.server.FailCommand(t, failPoint)
		return mongotest.Cut
	})
}

var retriedWriteTests = serverTests{
	"EverySeventhReplyIsLost": func(t *testing.T, h *harness) { loseEverySeventhReply(t, h, true) },

	"ErrorOnARetriedWriteIsNotTreatedAsFailure": func(t *testing.T, h *harness) {
		for name, refusal := range retryErrors {
			for _, c := range []struct {
				name, command  string
				write          func(b *proxiedBundle, o *order) error
				requireApplied func(t *testing.T, b *proxiedBundle)
			}{
				{"a commit", "update", func(b *proxiedBundle, o *order) error {
					_, err := b.store.Commit(t.Context(), o, oneOfEach("e2"))
					return err
				}, func(t *testing.T, b *proxiedBundle) {
					in := b.inspect(t, "o")
					require.EqualValues(t, 2, in.Summary.Version)
					require.Len(t, in.Outbox, 1)
				}},
				{"a first commit", "insert", func(b *proxiedBundle, _ *order) error {
					_, err := b.store.Commit(t.Context(), newOrder("p"), oneOfEach("e1"))
					return err
				}, func(t *testing.T, b *proxiedBundle) {
					require.Len(t, b.inspect(t, "p").Outbox, 1)
				}},
				{"a delete", "delete", func(b *proxiedBundle, o *order) error {
					return b.store.Delete(t.Context(), o.ID, o.Version)
				}, func(t *testing.T, b *proxiedBundle) {
					require.Zero(t, b.count(t))
				}},
				{"a trace step", "update", func(b *proxiedBundle, _ *order) error {
					err := b.store.AppendTrace(t.Context(), "o", d("a", 1))
					if errors.Is(err, mongostore.ErrUnknownOutcome) { // the step may have been applied
						return nil
					}
					return fmt.Errorf("not ErrUnknownOutcome: %w", err)
				}, func(t *testing.T, b *proxiedBundle) {
					require.Equal(t, []int64{0}, traceIndexes(t, b.doc(t, "o")))
				}},
			} {
				t.Run(c.name+", "+name, func(t *testing.T) {
					b := h.retryingStore(t)
					o := b.create(t, "o")
					b.failNextRetry(t, c.command, refusal)
					require.NoError(t, c.write(b, o))
					require.Equal(t, 1, b.proxy.Replies().Cut, "the reply was lost")
					c.requireApplied(t, b)
				})
			}
		}
	},

	"RejectedRetryAndReadLeaveTheOutcomeUnknown": func(t *testing.T, h *harness) {
		b := h.retryingStore(t)
		o := b.create(t, "o")
		b.failNextRetry(t, "update", mongotest.FailPoint{Commands: []string{"find"}, ErrorCode: 8000, Times: 1 + triesPerRead})
		_, err := b.store.Commit(t.Context(), o, oneOfEach("e2"))
		require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
		require.ErrorContains(t, err, "failCommand")
		_, err = b.store.Commit(t.Context(), o, oneOfEach("e2"))
		require.NoError(t, err)
		require.Equal(t, 1, b.proxy.Replies().Cut, "the reply was lost")
		require.Len(t, b.inspect(t, "o").Outbox, 1)
	},

	"UpdateDoesNotWaitForAServerThatRejectsEverything": func(t *testing.T, h *harness) {
		b := h.retryingStore(t)
		b.create(t, "o")
		ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
		defer cancel()
		var readsBefore int
		_, err := b.store.Update(ctx, "o", new(order), mongostore.UpdateOptions{}, func(*mongostore.Changes) error {
			readsBefore = b.proxy.Seen("find")
			b.server.FailCommand(t, mongotest.FailPoint{Commands: []string{"update", "find"}, AppName: b.database, ErrorCode: 8000})
			return nil
		})
		require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
		require.ErrorContains(t, err, "failCommand")
		require.Equal(t, triesPerRead, b.proxy.Seen("find")-readsBefore, "the store reads once")
	},

	// The first attempt of each write fails, so the write was certainly not applied.
	"ErrorOnAFirstAttemptIsADefiniteFailure": func(t *testing.T, h *harness) {
		b := h.retryingStore(t)
		o := b.create(t, "o")
		clear := b.server.FailCommand(t, mongotest.FailPoint{Commands: []string{"update", "delete"}, AppName: b.database, ErrorCode: 13})
		_, commit := b.store.Commit(t.Context(), o, oneOfEach("e2"))
		for _, err := range []error{commit, b.store.AppendTrace(t.Context(), "o", d("a", 1)), b.store.Delete(t.Context(), "o", 1)} {
			require.ErrorContains(t, err, "failCommand")
			require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
		}
		clear()
		res, err := b.store.Commit(t.Context(), o, oneOfEach("e2"))
		require.NoError(t, err)
		require.EqualValues(t, 2, res.Version)
	},

	"ErrorOnARetriedWriteDoesNotLoseTheLease": func(t *testing.T, h *harness) {
		for name, write := range leaseWrites {
			// If the cut races with a heartbeat, the driver clears its pool a second time, and fails the next command.
			// That fault is not the one under test, so the case starts over.
			for try, maxTries := 1, 1; try <= maxTries; try++ {
				t.Run(name, func(t *testing.T) {
					b := h.retryingStore(t)
					l := b.claimWithDeadLetter(t)
					b.failNextRetry(t, "update", retryErrors["overload protection"])
					err := write(t.Context(), b.store, l)
					if errors.As(err, new(driver.RetryablePoolError)) && try < 3 {
						maxTries++
						return
					}
					require.NoError(t, err)
					require.Equal(t, 1, b.proxy.Replies().Cut, "the reply was lost")
				})
			}
		}
	},

	// A commit in the same process wakes a relay, and the retry of its claim fails. The relay must not wait
	// for the expiry of a lease that it holds unknowingly.
	"ErrorOnARetriedClaimDoesNotDelayARelay": func(t *testing.T, h *harness) {
		b := h.retryingStore(t)
		got := make(chan int, 1)
		handlers := (&deliveries{}).handlers()
		handlers.Timer = func(_ context.Context, timer mongostore.Timer) error { got <- timer.Attempt; return nil }
		relay, err := b.store.NewRelay(handlers, mongostore.RelayConfig{PollEvery: time.Hour, LeaseFor: time.Hour})
		require.NoError(t, err)
		stop := runInBackground(t, relay)
		b.failNextRetry(t, "findAndModify", retryErrors["overload protection"])
		for n := 0; b.proxy.Replies().Cut == 0; n++ { // repeat if the relay polled instead, which claims by update
			require.Less(t, n, 100)
			_, err = b.store.Commit(t.Context(), newOrder(fmt.Sprint("o-", n)), timerChanges(mongostore.TimerOp{Path: "late", FireAt: b.clock.Now()}))
			require.NoError(t, err)
			select {
			case attempt := <-got:
				require.Equal(t, 1, attempt)
			case <-time.After(30 * time.Second):
				require.Fail(t, "the relay is waiting for its own lease to expire")
			}
		}
		stop()
	},
}
