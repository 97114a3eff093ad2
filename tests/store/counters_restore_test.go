package store_test

import (
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
)

// exerciseRestore checks AfterRestore. Ranges of sequence numbers are tested in tests/sharded.
func exerciseRestore(t *testing.T, h *harness) { run(t, h.withIndexes, restoreTests) }

// backUp copies the executions and the counters, and returns a function that restores the copy.
func (b *bundle) backUp(t *testing.T) (restore func()) {
	t.Helper()
	backup := map[*mongo.Collection][]bson.Raw{}
	for _, coll := range []*mongo.Collection{b.executions, b.counters} {
		cursor, err := coll.Find(t.Context(), d())
		require.NoError(t, err)
		var docs []bson.Raw
		require.NoError(t, cursor.All(t.Context(), &docs))
		backup[coll] = docs
	}
	return func() {
		for coll, docs := range backup {
			_, err := coll.DeleteMany(t.Context(), d())
			require.NoError(t, err)
			_, err = coll.InsertMany(t.Context(), docs)
			require.NoError(t, err)
		}
	}
}

// issueEntryIDs commits five events and five spawns to o-1 as a new process, delivers them, and returns their IDs.
func (b *bundle) issueEntryIDs(t *testing.T, seqBlock int) (ids []string) {
	t.Helper()
	store := b.newStore(t, func(c *mongostore.Config) { c.SeqBlock = seqBlock })
	commitEntries(t, store, b.load(t, "o-1"), 5, 5)
	events, spawns := b.outbox(t, 0), b.spawns(t, 0)
	for i := range 5 {
		ids = append(ids, events[i].EntryID(), spawns[i].EntryID())
	}
	require.NoError(t, store.AckOutbox(t.Context(), events...))
	require.NoError(t, store.AckSpawn(t.Context(), spawns...))
	return ids
}

func checkRestoreReusesNoEntryIDs(seqBlock int) func(*testing.T, *bundle) {
	return func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		b.issueEntryIDs(t, seqBlock)
		restore := b.backUp(t)
		delivered := b.issueEntryIDs(t, seqBlock)

		restore()
		require.Equal(t, delivered, b.issueEntryIDs(t, seqBlock), "without AfterRestore, every ID is reused")

		for range 2 { // the same backup may be restored again
			restore()
			require.NoError(t, b.store.AfterRestore(t.Context()))
			for _, id := range b.issueEntryIDs(t, seqBlock) {
				require.NotContains(t, delivered, id)
				delivered = append(delivered, id)
			}
			require.Eventually(t, func() bool { // no real restore takes less time than a block of numbers covers
				return time.Now().UnixMicro() > max(b.counter(t, "outbox"), b.counter(t, "spawn"))
			}, time.Minute, time.Millisecond)
		}
	}
}

var restoreTests = tests{
	"ReusesNoEntryIDs":           checkRestoreReusesNoEntryIDs(1),
	"ReusesNoEntryIDsWithBlocks": checkRestoreReusesNoEntryIDs(100),

	"CreatesMissingCounters": func(t *testing.T, b *bundle) {
		before := time.Now().UnixMicro()
		require.NoError(t, b.store.AfterRestore(t.Context()))
		events, spawns := commitEntries(t, b.store, newOrder("o-1"), 1, 1)
		require.Greater(t, slices.Min(append(events, spawns...)), before)
	},

	"NeverLowersACounter": func(t *testing.T, b *bundle) {
		commitEntries(t, b.store, newOrder("o-1"), 1, 1)
		ahead := time.Now().Add(time.Hour).UnixMicro()
		b.setCounters(t, ahead)
		require.NoError(t, b.store.AfterRestore(t.Context()))
		require.Equal(t, []int64{ahead, ahead}, []int64{b.counter(t, "outbox"), b.counter(t, "spawn")})
	},

	"RestartsAnExhaustedCounter": func(t *testing.T, b *bundle) {
		commitEntries(t, b.store, newOrder("o-1"), 1, 1)
		b.setCounters(t, math.MaxInt64)
		require.NoError(t, b.store.AfterRestore(t.Context()))
		events, _ := commitEntries(t, b.store, newOrder("o-2"), 1, 1)
		require.Less(t, events[0], int64(1)<<53)
	},

	"RepairsDamagedCounters": func(t *testing.T, b *bundle) {
		commitEntries(t, b.store, newOrder("o"), 1, 1)
		for i, n := range []any{"x", nil, 1.5, nan, math.Inf(1), 1e300, bson.A{1}, d("a", 1), true} {
			_, err := b.counters.UpdateMany(t.Context(), d(), d("$set", d("n", n)))
			require.NoError(t, err)
			store, o := b.newStore(t, func(*mongostore.Config) {}), newOrder(fmt.Sprint("o-", i))
			_, err = store.Commit(t.Context(), o, emit(1))
			require.ErrorIs(t, err, mongostore.ErrDamaged, "%v", n)

			before := time.Now().UnixMicro()
			require.NoError(t, b.store.AfterRestore(t.Context()), "%v", n)
			events, spawns := commitEntries(t, store, o, 1, 1)
			require.Greater(t, slices.Min(append(events, spawns...)), before, "%v", n)
		}
	},
}
