package store_test

import (
	"bytes"
	"context"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// lockedTests check that an execution locked by an open transaction does not block other executions.
var lockedTests = tests{
	"LockedExecutionCostsNoOtherItsLease": func(t *testing.T, b *bundle) {
		locked := b.create(t, "a-locked", emit("1"))
		b.create(t, "b-free", emit("1"))
		finish := make(chan bool)
		begun, causes := make(chan bool, 2), make(chan error, 2)
		h := (&deliveries{}).handlers()
		h.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
			begun <- true
			select {
			case <-ctx.Done():
			case <-finish:
			}
			if e.ExecutionID == "b-free" {
				causes <- context.Cause(ctx)
			}
			return ctx.Err()
		}
		r, err := b.store.NewRelay(h, mongostore.RelayConfig{})
		require.NoError(t, err)
		defer runInBackground(t, r)()
		<-begun
		<-begun
		tx := b.begin(t)
		_, err = b.store.Commit(tx, locked, mongostore.Changes{})
		require.NoError(t, err)
		until := b.inspect(t, "b-free").LeasedUntil
		b.clock.Advance(time.Second)
		assert.Eventually(t, func() bool { return len(causes) > 0 || b.inspect(t, "b-free").LeasedUntil.After(until) }, mongotest.Timeout, 100*time.Millisecond)
		close(finish)
		cause := <-causes
		tx.abort(t)
		require.NoError(t, cause)
	},

	"LockedExecutionDoesNotBlockOtherAcks": func(t *testing.T, b *bundle) {
		locked := b.create(t, "a-locked", emit("1"))
		b.create(t, "b-free", emit("1"))
		begun, ends := make(chan bool, 2), make(chan bool)
		got := deliveries{fail: func(mongostore.Entry, int) error { begun <- true; <-ends; return nil }}
		direct := b.store
		sent := b.recordCommands(t)
		r := b.relay(t, &got, mongostore.RelayConfig{})
		defer runInBackground(t, r)()
		<-begun
		<-begun
		tx := b.begin(t)
		_, err := direct.Commit(tx, locked, mongostore.Changes{})
		require.NoError(t, err)
		close(ends)
		acked := func(id string) func() bool { return func() bool { return len(b.inspect(t, id).Outbox) == 0 } }
		free := assert.Eventually(t, acked("b-free"), mongotest.Timeout, 50*time.Millisecond)
		waited := sent.TotalTimeouts()
		b.create(t, "c-later", emit("1"))
		later := assert.Eventually(t, acked("c-later"), mongotest.Timeout, 50*time.Millisecond)
		held := !acked("a-locked")()
		tx.abort(t)
		require.True(t, free && later)
		require.True(t, held, "the others were acknowledged while the transaction was open")
		require.Less(t, waited, 5*time.Second, "the others did not wait for the shared write to time out")
		require.Eventually(t, acked("a-locked"), mongotest.Timeout, 50*time.Millisecond)
		require.Len(t, got.list(), 3, "each event is delivered once")
	},

	"LockedExecutionDoesNotBlockOtherClaims": func(t *testing.T, b *bundle) {
		locked := b.create(t, "a-locked", emit("1"))
		b.create(t, "b-free", emit("1"))
		tx := b.begin(t)
		_, err := b.store.Commit(tx, locked, mongostore.Changes{})
		require.NoError(t, err)
		sent := b.recordCommands(t)
		leases, err := b.store.Claim(t.Context(), mongostore.ClaimOptions{})
		tx.abort(t)
		require.NoError(t, err)
		require.Equal(t, []string{"b-free"}, leasedIDs(leases))
		require.Positive(t, requireShortWrites(t, sent, "a-locked"))
	},

	"LockedExecutionWithStaleDueAtDoesNotBlockClaims": func(t *testing.T, b *bundle) {
		locked := b.create(t, "a-locked", timerChanges(arm("a", 1)))
		b.commit(t, locked, timerChanges(arm("a", 4e9)))
		b.create(t, "b-free", emit("1"))
		tx := b.begin(t)
		_, err := b.store.Commit(tx, locked, mongostore.Changes{})
		require.NoError(t, err)
		leases, err := b.store.Claim(t.Context(), mongostore.ClaimOptions{Limit: 1})
		tx.abort(t)
		require.NoError(t, err)
		require.Equal(t, []string{"b-free"}, leasedIDs(leases))
	},

	"LockedExecutionDelaysOnlyOneClaim": func(t *testing.T, b *bundle) {
		locked := b.create(t, "a-locked", emit("1"))
		b.clock.Advance(time.Second)
		b.enqueue(t, emit("1"), "b-free", "c-free")
		tx := b.begin(t)
		_, err := b.store.Commit(tx, locked, mongostore.Changes{})
		require.NoError(t, err)
		sent := b.recordCommands(t)
		first := b.claim(t, 1)
		sent.Reset()
		second := b.claim(t, 1)
		tx.abort(t)
		require.Equal(t, []string{"b-free", "c-free"}, leasedIDs(append(first, second...)))
		require.NotContains(t, sent.Names(), "findAndModify", "no write has timed out")
		require.Equal(t, "a-locked", b.claimOnly(t).ExecutionID, "the locked execution is claimed when nothing else is due")
	},

	"LockedExecutionDoesNotBlockOtherReleases": func(t *testing.T, b *bundle) {
		b.enqueue(t, emit("1"), numberedIDs("o-", 20)...)
		tx, slow := b.begin(t), newSlowdown()
		var prefetched []string
		slow.BeforeBlocking = func() {
			prefetched = slices.Sorted(slices.Values(slow.prefetched()))
			var o order
			assertNoError(t, b.store.Load(tx, prefetched[0], &o))
			_, _ = b.store.Commit(tx, &o, mongostore.Changes{}) // conflicts if the release came first
		}
		startRelay(t, slow.relay(t, b.store, mongostore.RelayConfig{LeaseFor: time.Hour}))
		mongotest.Receive(t, slow.Blocked, "a prefetch")
		released := assert.Eventually(t, func() bool { return b.inspect(t, prefetched[1]).LeasedUntil.IsZero() }, mongotest.Timeout, 50*time.Millisecond)
		tx.abort(t)
		close(slow.Resume)
		require.True(t, released)
	},

	"DrainWaitsForALockedExecution": func(t *testing.T, b *bundle) {
		locked := b.create(t, "locked", emit("1"))
		tx := b.begin(t)
		_, err := b.store.Commit(tx, locked, mongostore.Changes{})
		require.NoError(t, err)
		b.cfg.OpTimeout = mongotest.Timeout
		sent := b.recordCommands(t)
		r := b.relay(t, &deliveries{}, mongostore.RelayConfig{})
		drained := make(chan int, 1)
		go func() {
			n, err := r.Drain(t.Context())
			assert.NoError(t, err)
			drained <- n
		}()
		claimedAgain := func() bool { // true after both the batch claim and the single claim have timed out
			names := sent.Names()
			alone := slices.Index(names, "findAndModify")
			return alone >= 0 && len(names) > alone+3
		}
		assert.Eventually(t, func() bool { return len(drained) > 0 || claimedAgain() }, mongotest.Timeout, 10*time.Millisecond)
		tx.abort(t)
		require.Equal(t, 1, <-drained)
	},
}

// recordCommands replaces b.store with a store whose commands are recorded.
func (b *bundle) recordCommands(t *testing.T) *mongotest.Commands {
	var sent mongotest.Commands
	client := b.server.Client(t, append(slices.Clip(b.opts), options.Client().SetMonitor(sent.Monitor()))...)
	b.store = b.newStoreOn(t, client, func(*mongostore.Config) {})
	return &sent
}

// requireShortWrites checks that no write naming all of ids could wait long for a lock, and
// returns the number of such writes. It ignores the updates that wait for a shard's majority, which match
// nothing and so need no lock.
func requireShortWrites(t *testing.T, sent *mongotest.Commands, ids ...string) (writes int) {
	t.Helper()
	for _, c := range sent.Commands() {
		missing := func(id string) bool { return !bytes.Contains(c.Body, []byte(id)) }
		if (c.Name == "update" || c.Name == "findAndModify") && missing("no_such_field") && !slices.ContainsFunc(ids, missing) {
			require.Less(t, c.TimeLeft, 5*time.Second, "%s", c.Body)
			writes++
		}
	}
	return writes
}
