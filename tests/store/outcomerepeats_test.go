package store_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseOutcomeOfRepeats: the reply to a write is lost, the driver sends it again by itself,
// and the server refuses the repetition. The write has landed all the same. Only where the
// driver repeats writes.
func exerciseOutcomeOfRepeats(t *testing.T, h *harness) {
	h.run(t, repeatTests)
}

// refusals are command errors that a server may answer to what the driver sends again; it
// does so once, and after the labels of overload protection once more.
var refusals = map[string]mongotest.FailPoint{
	"overload protection": {ErrorCode: 462, ErrorLabels: []string{"SystemOverloadedError", "RetryableError"}, Times: 2},
	"without labels":      {ErrorCode: 462, ErrorLabels: []string{}, Times: 1},
	"no rights":           {ErrorCode: 13, Times: 1},
}

// retrying is a store whose driver repeats writes, and whose fail points meet no other test.
func (h *harness) retrying(t *testing.T) *behind {
	t.Helper()
	h.failsAlone(t)
	b := h.withOwnIndexes(t)
	return b.through(t, options.Client().SetAppName(b.database))
}

// refuseNext lets the reply to the next command of that name be lost, and its repetition
// be refused.
func (b *behind) refuseNext(t *testing.T, command string, refusal mongotest.FailPoint) {
	refusal.Commands, refusal.AppName = []string{command}, b.database
	client := b.server.Client(t)
	lost := b.proxy.Replies().Cut
	b.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if m.Command != command || b.proxy.Replies().Cut > lost {
			return mongotest.Pass
		}
		mongotest.FailCommand(t, client, refusal)
		return mongotest.Cut
	})
}

var repeatTests = serverTests{
	// Refuses the repetition of a commit, a first commit, a delete and a step of the timeline.
	"ARefusalOfARepeatedWriteIsNoAnswer": func(t *testing.T, h *harness) {
		for name, refusal := range refusals {
			for _, c := range []struct {
				name, command string
				write         func(b *behind, o *order) error
				landed        func(t *testing.T, b *behind)
			}{
				{"a commit", "update", func(b *behind, o *order) error {
					_, err := b.store.Commit(t.Context(), o, oneOfEach("e2"))
					return err
				}, func(t *testing.T, b *behind) {
					in := b.inspect(t, "o")
					require.EqualValues(t, 2, in.Summary.Version)
					require.Len(t, in.Outbox, 1)
				}},
				{"a first commit", "insert", func(b *behind, _ *order) error {
					_, err := b.store.Commit(t.Context(), newOrder("p"), oneOfEach("e1"))
					return err
				}, func(t *testing.T, b *behind) {
					require.Len(t, b.inspect(t, "p").Outbox, 1)
				}},
				{"a delete", "delete", func(b *behind, o *order) error {
					return b.store.Delete(t.Context(), o.ID, o.Version)
				}, func(t *testing.T, b *behind) {
					require.Zero(t, b.count(t))
				}},
				{"a step", "update", func(b *behind, _ *order) error {
					err := b.store.AppendTrace(t.Context(), "o", d("a", 1))
					if errors.Is(err, mongostore.ErrUnknownOutcome) { // it may be there
						return nil
					}
					return fmt.Errorf("not ErrUnknownOutcome: %w", err)
				}, func(t *testing.T, b *behind) {
					require.Equal(t, []int64{0}, indexes(t, b.doc(t, "o")))
				}},
			} {
				t.Run(c.name+", "+name, func(t *testing.T) {
					b := h.retrying(t)
					o := b.create(t, "o")
					b.refuseNext(t, c.command, refusal)
					require.NoError(t, c.write(b, o))
					require.Equal(t, 1, b.proxy.Replies().Cut, "the reply was lost")
					c.landed(t, b)
				})
			}
		}
	},

	// Refuses each write from the start: nothing has landed, and that is sure.
	"ARefusalOfAWriteThatNeverLandedIsAnAnswer": func(t *testing.T, h *harness) {
		b := h.retrying(t)
		o := b.create(t, "o")
		clear := mongotest.FailCommand(t, b.server.Client(t), mongotest.FailPoint{Commands: []string{"update", "delete"}, AppName: b.database, ErrorCode: 13})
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

	// Refuses the repetition of each write under a lease: it is no failure, and the lease stands.
	"ARefusalOfARepeatedWriteCostsNoLease": func(t *testing.T, h *harness) {
		for name, write := range relayWrites {
			t.Run(name, func(t *testing.T) {
				b := h.retrying(t)
				l := b.leased(t)
				b.refuseNext(t, "update", refusals["overload protection"])
				require.NoError(t, write(t.Context(), b.store, l))
				require.Equal(t, 1, b.proxy.Replies().Cut, "the reply was lost")
			})
		}
	},

	// Refuses the repetition of the claim that a relay makes when a commit of its own process
	// wakes it. It must not wait for the end of the lease that it has without knowing.
	"ARefusalOfARepeatedClaimDoesNotDelayARelay": func(t *testing.T, h *harness) {
		b := h.retrying(t)
		got := make(chan int, 1)
		handlers := (&deliveries{}).handlers()
		handlers.Timer = func(_ context.Context, timer mongostore.Timer) error { got <- timer.Attempt; return nil }
		relay, err := b.store.NewRelay(handlers, mongostore.RelayConfig{PollEvery: time.Hour, LeaseFor: time.Hour})
		require.NoError(t, err)
		stop := running(t, relay)
		b.refuseNext(t, "findAndModify", refusals["overload protection"])
		for n := 0; b.proxy.Replies().Cut == 0; n++ { // else the relay was looking by itself, and claimed by an update
			require.Less(t, n, 100)
			_, err = b.store.Commit(t.Context(), newOrder(fmt.Sprint("o-", n)), arms(mongostore.TimerOp{Path: "late", FireAt: b.clock.Now()}))
			require.NoError(t, err)
			select {
			case attempt := <-got:
				require.Equal(t, 1, attempt)
			case <-time.After(30 * time.Second):
				require.Fail(t, "it waits for the end of its own lease")
			}
		}
		stop()
	},
}
