package store_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseWakeup checks that a relay delivers work as soon as it is due, whichever process created the work.
// The relays poll once an hour, so polling cannot make these tests pass.
func exerciseWakeup(t *testing.T, h *harness) {
	run(t, h.withIndexes, wakeupTests)
}

// wakeupFixture is a running relay and a second store that simulates another process.
type wakeupFixture struct {
	*bundle
	other     *mongostore.Store
	delivered chan string
	fail      func(attempt int) error
}

func startWakeupFixture(t *testing.T, b *bundle) *wakeupFixture {
	t.Helper()
	now := func(c *mongostore.Config) { c.Clock = nil }
	a := &wakeupFixture{bundle: b, other: b.newStoreOn(t, b.server.Client(t), now), delivered: make(chan string, 1000), fail: func(int) error { return nil }}
	b.store = b.newStoreOn(t, b.server.Client(t, b.opts...), now) // a separate client, because not all relays on a shared client would get notifications
	got := deliveries{fail: func(e mongostore.Entry, attempt int) error {
		if err := a.fail(attempt); err != nil {
			return err
		}
		a.delivered <- e.EntryID()
		return nil
	}}
	t.Cleanup(runInBackground(t, b.relay(t, &got, mongostore.RelayConfig{PollEvery: time.Hour})))
	return a
}

// createRemotely creates an execution through the other process's store.
func (a *wakeupFixture) createRemotely(t *testing.T, id string, ch mongostore.Changes) {
	t.Helper()
	_, err := a.other.Commit(t.Context(), newOrder(id), ch)
	require.NoError(t, err)
}

func (a *wakeupFixture) awaitDelivery(t *testing.T) string {
	t.Helper()
	select {
	case id := <-a.delivered:
		return id
	case <-time.After(time.Minute):
		require.Fail(t, "never delivered")
		return ""
	}
}

var wakeupTests = tests{
	"RemoteCommitWakesRelay": func(t *testing.T, b *bundle) {
		a := startWakeupFixture(t, b)
		for _, id := range numberedIDs("o-", 10) {
			a.createRemotely(t, id, emit("x"))
			require.Contains(t, a.awaitDelivery(t), id)
			<-time.After(time.Duration(len(id)*20) * time.Millisecond) // let the relay poll again and go idle
		}
	},

	"RemoteTimerFiresOnTime": func(t *testing.T, b *bundle) {
		a := startWakeupFixture(t, b)
		for _, id := range numberedIDs("o-", 5) {
			at := time.Now().Add(200 * time.Millisecond)
			a.createRemotely(t, id, timerChanges(mongostore.TimerOp{Path: "late", FireAt: at.Add(time.Hour)}, mongostore.TimerOp{Path: "soon", FireAt: at}))
			require.Contains(t, a.awaitDelivery(t), id)
			require.False(t, time.Now().Before(at))
		}
	},

	"LocalTimerFiresOnTime": func(t *testing.T, b *bundle) {
		a := startWakeupFixture(t, b)
		for _, id := range numberedIDs("o-", 5) {
			b.create(t, id, timerChanges(mongostore.TimerOp{Path: "soon", FireAt: time.Now().Add(200 * time.Millisecond)}))
			require.Contains(t, a.awaitDelivery(t), id)
		}
	},

	"RetryRunsOnTime": func(t *testing.T, b *bundle) {
		a := startWakeupFixture(t, b)
		a.fail = func(attempt int) error {
			if attempt < 4 {
				return mongostore.RetryAfter(200*time.Millisecond, errors.New("not yet"))
			}
			return nil
		}
		a.createRemotely(t, "o-1", emit("x"))
		a.awaitDelivery(t)
	},

	"BuryingBlockingEntryWakesRelay": func(t *testing.T, b *bundle) {
		a := startWakeupFixture(t, b)
		var failed atomic.Bool
		a.fail = func(int) error {
			if failed.CompareAndSwap(false, true) {
				return mongostore.RetryAfter(time.Hour, errors.New("not today"))
			}
			return nil
		}
		a.createRemotely(t, "o-1", emit("1", "2"))
		var stuck *mongostore.Stuck
		require.Eventually(t, func() bool {
			stuck = b.inspect(t, "o-1").Stuck
			return stuck != nil && !stuck.RetryAt.IsZero()
		}, time.Minute, time.Millisecond)
		require.NoError(t, a.other.Bury(t.Context(), stuck.Entry, errors.New("by an operator")))
		require.Contains(t, a.awaitDelivery(t), "o-1")
	},

	"StoppingRelayWakesAnotherRelay": func(t *testing.T, b *bundle) {
		store := b.newStore(t, func(c *mongostore.Config) { c.Clock = nil })
		_, err := store.Commit(t.Context(), newOrder("o-1"), emit("first", "second"))
		require.NoError(t, err)
		begun, resume := make(chan bool, 10), make(chan bool)
		slow := deliveries{fail: func(mongostore.Entry, int) error { begun <- true; <-resume; return nil }}
		first, err := store.NewRelay(slow.handlers(), mongostore.RelayConfig{LeaseFor: time.Hour})
		require.NoError(t, err)
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- first.Run(ctx) }()
		<-begun
		a := startWakeupFixture(t, b)
		stop()
		close(resume)
		require.Equal(t, "outbox:o-1:2", a.awaitDelivery(t))
		require.NoError(t, <-ended)
	},

	"DroppedNotifierCollectionIsRecreated": func(t *testing.T, b *bundle) {
		a := startWakeupFixture(t, b)
		for _, id := range numberedIDs("o-", 3) {
			a.createRemotely(t, id, emit("x"))
			require.Contains(t, a.awaitDelivery(t), id)
			require.NoError(t, b.db.Collection("bell").Drop(t.Context()))
		}
	},

	"IdleRelaySendsFewCommands": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "waits for seconds")
		sent := mongotest.Commands{IncludeNotifier: true}
		store := b.newStoreOn(t, b.server.Client(t, options.Client().SetMonitor(sent.Monitor())), func(c *mongostore.Config) { c.Clock = nil })
		relay, err := store.NewRelay((&deliveries{}).handlers(), mongostore.RelayConfig{})
		require.NoError(t, err)
		defer runInBackground(t, relay)()
		// The count begins once the relay listens for notifications.
		require.Eventually(t, func() bool { return slices.Contains(sent.Names(), "getMore") }, mongotest.Timeout, 10*time.Millisecond)
		<-time.After(2 * time.Second)
		sent.Reset()
		<-time.After(6 * time.Second)
		require.LessOrEqual(t, len(sent.Names()), 4, "%v", sent.Names())
	},
}

var wakeupInTransactionTests = tests{
	"CommitInCallerTransactionWakesRelay": func(t *testing.T, b *bundle) {
		b.skipInvariants = true // the last entries may still be pending, and their due times use the real clock
		a := startWakeupFixture(t, b)
		client := b.server.Client(t)
		a.other = b.newStoreOn(t, client, func(c *mongostore.Config) { c.Clock = nil })
		session, err := client.StartSession()
		require.NoError(t, err)
		defer session.EndSession(context.Background())
		for n := 0; len(a.delivered) == 0; n++ { // the relay misses a slow transaction until the next commit wakes it
			require.Less(t, n, 100, "never delivered")
			_, err := session.WithTransaction(t.Context(), func(ctx context.Context) (any, error) {
				return a.other.Commit(ctx, newOrder(fmt.Sprint("o-", n)), emit("x"))
			})
			require.NoError(t, err)
			<-time.After(300 * time.Millisecond)
		}
	},
}
