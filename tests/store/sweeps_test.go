package store_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseSweeps tests reading pending entries without a lease, oldest first, and acking them.
func exerciseSweeps(t *testing.T, h *harness) {
	run(t, h.withIndexes, sweepTests)
}

var sweepTests = tests{
	"ReturnEntriesAsEmitted": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", b.allChanges("ev-1"))
		entries := b.outbox(t, 0)
		require.Len(t, entries, 3)
		require.Equal(t, "outbox:o-1:1", entries[0].EntryID())
		require.Equal(t, mongostore.OutboxEntry{ExecutionID: "o-1", TargetID: "bill-7", Seq: 1, Event: []byte(`{"kind":"Billed","n":1}`)}, entries[0])
		require.Empty(t, entries[1].TargetID)
		var ev event
		require.NoError(t, entries[1].Decode(&ev))
		require.Equal(t, event{"Logged", 2}, ev)

		spawns := b.spawns(t, 0)
		require.Len(t, spawns, 2)
		require.Equal(t, "spawn:o-1:1", spawns[0].EntryID())
		require.Equal(t, "o-1 c1 Fork.A", spawns[0].ParentID+" "+spawns[0].ChildID+" "+spawns[0].RootPath)
		var input struct{ N int }
		require.NoError(t, spawns[0].Decode(&input))
		require.Equal(t, 1, input.N)
		var empty map[string]any
		require.NoError(t, spawns[1].Decode(&empty))
		require.Empty(t, empty)
	},

	"ReturnOldestFirstForAnyLimit": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		rnd := rand.New(rand.NewPCG(mongotest.Seed(t), 0))
		loaded := map[string]*order{}
		total := 0
		for range 40 {
			id := fmt.Sprint("o-", rnd.IntN(12))
			if loaded[id] == nil {
				loaded[id] = newOrder(id)
			}
			ch := emit(slices.Repeat([]any{"e"}, rnd.IntN(4))...)
			for range len(ch.Emits) {
				ch.Spawns = append(ch.Spawns, mongostore.Spawn{ChildID: "c"})
			}
			b.commit(t, loaded[id], ch)
			total += len(ch.Emits)
		}
		for limit := 1; limit <= total+1; limit++ {
			entries, spawns := b.outbox(t, limit), b.spawns(t, limit)
			require.Len(t, entries, min(limit, total))
			require.Len(t, spawns, min(limit, total))
			for i := range entries {
				require.EqualValues(t, i+1, entries[i].Seq, "limit %d", limit)
				require.EqualValues(t, i+1, spawns[i].Seq, "limit %d", limit)
			}
		}
	},

	"Return100ByDefault": func(t *testing.T, b *bundle) {
		o := newOrder("o-1")
		var ops []mongostore.TimerOp
		ch := emit(slices.Repeat([]any{"e"}, 101)...)
		for i := range ch.Emits {
			ch.Spawns = append(ch.Spawns, mongostore.Spawn{ChildID: "c"})
			ops = append(ops, arm(fmt.Sprint(i), 5))
		}
		ch.Timers = ops
		b.commit(t, o, ch)
		require.Len(t, b.outbox(t, 0), 100)
		require.Len(t, b.spawns(t, 0), 100)
		require.Len(t, b.dueTimers(t, 5, 0), 100)
		require.Len(t, b.outbox(t, 1000), 101)
	},

	"FindTheOldestInDocumentsWithManyNewerEntries": func(t *testing.T, b *bundle) {
		// Documents are read in order of their lowest sequence number. Here all their other numbers are much
		// higher.
		for i := range 10 {
			seqs := bson.A{d("seq", i+1, "target_id", nil, "event", "{}")}
			for j := range 20 {
				seqs = append(seqs, d("seq", 1000-i*20+j, "target_id", nil, "event", "{}"))
			}
			b.insert(t, d("_id", fmt.Sprint("o-", i), "version", 1, "data", "{}", "outbox", seqs))
		}
		for _, limit := range []int{1, 5, 10, 11, 30, 200} {
			got := outboxSeqs(b.outbox(t, limit))
			require.True(t, slices.IsSorted(got))
			for i := range min(limit, 10) {
				require.EqualValues(t, i+1, got[i])
			}
			if limit > 10 {
				require.EqualValues(t, 820, got[10])
			}
		}
	},

	"AcksRemoveOnlyTheirEntries": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", b.allChanges("ev-1"))
		b.create(t, "o-2", b.allChanges("ev-1"))
		entries, spawns := b.outbox(t, 0), b.spawns(t, 0)
		require.NoError(t, b.store.AckOutbox(t.Context(), entries[1]))
		require.NoError(t, b.store.AckOutbox(t.Context(), entries[1]), "a repeated ack is not an error")
		require.NoError(t, b.store.AckOutbox(t.Context(), entries[0], entries[4], entries[5]))
		require.Equal(t, []int64{3, 4}, outboxSeqs(b.outbox(t, 0)))
		require.NoError(t, b.store.AckSpawn(t.Context(), spawns[0], spawns[3]))
		left := b.spawns(t, 0)
		require.Len(t, left, 2)
		require.Equal(t, []int64{2, 3}, []int64{left[0].Seq, left[1].Seq})
		require.NoError(t, b.store.AckOutbox(t.Context()))
		require.NoError(t, b.store.AckSpawn(t.Context()))
		require.NoError(t, b.store.AckOutbox(t.Context(), mongostore.OutboxEntry{ExecutionID: "unknown", Seq: 3}))
		require.EqualValues(t, 1, b.load(t, "o-1").Version, "an ack does not change the version")
		require.Len(t, b.outbox(t, 0), 2)
	},

	"AcksMatchExecutionAndSequenceNumber": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit("a"))
		b.create(t, "o-2", emit("b"))
		b.set(t, "o-2", d("outbox.0.seq", 1)) // a duplicate, as older data may have after the loss of a counter
		require.Equal(t, []int64{1, 1}, outboxSeqs(b.outbox(t, 0)))
		require.NoError(t, b.store.AckOutbox(t.Context(), mongostore.OutboxEntry{ExecutionID: "o-2", Seq: 1}))
		require.Equal(t, "o-1", b.outbox(t, 0)[0].ExecutionID)
	},

	"AcksAreFencedByTheirToken": func(t *testing.T, b *bundle) {
		for _, id := range []string{"o-1", "o-2", "o-3"} {
			b.create(t, id, mongostore.Changes{Emits: []mongostore.Emit{{Event: 1}}, Spawns: []mongostore.Spawn{{ChildID: "c"}}})
		}
		b.lease(t, "o-1", "mine")
		b.lease(t, "o-2", "another")
		entries, spawns := b.outbox(t, 0), b.spawns(t, 0)
		for i := range 2 {
			entries[i].Token, spawns[i].Token = "mine", "mine"
		}
		for _, err := range []error{b.store.AckOutbox(t.Context(), entries...), b.store.AckSpawn(t.Context(), spawns...)} {
			var lost *mongostore.LeaseLostError
			require.ErrorAs(t, err, &lost)
			require.Equal(t, []string{"o-2"}, lost.IDs)
			require.ErrorIs(t, err, mongostore.ErrLeaseLost)
		}
		require.Equal(t, []int64{2}, outboxSeqs(b.outbox(t, 0)), "the other acks were applied")
		require.Len(t, b.spawns(t, 0), 1)
		require.NoError(t, b.store.AckOutbox(t.Context(), entries[0]), "a repeated ack under the lease is not an error")
		require.Equal(t, "another", b.doc(t, "o-2").Lookup("lease", "token").StringValue())
	},

	"RejectInvalidArguments": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", b.allChanges("ev-1"))
		_, err := b.store.PendingOutbox(t.Context(), -1)
		requireInvalid(t, err, "limit")
		_, err = b.store.PendingSpawns(t.Context(), -1)
		requireInvalid(t, err, "limit")
		good := mongostore.OutboxEntry{ExecutionID: "o-1", Seq: 1}
		for _, id := range []string{"", "a\x00", "a\xff"} {
			requireInvalid(t, b.store.AckOutbox(t.Context(), good, mongostore.OutboxEntry{ExecutionID: id, Seq: 2}), "entries[1].ExecutionID")
			requireInvalid(t, b.store.AckSpawn(t.Context(), mongostore.SpawnEntry{ParentID: id, Seq: 2}), "entries[0].ParentID")
		}
		require.Len(t, b.outbox(t, 0), 3, "the valid entry is not acked either")
	},

	"DecodeReturnsErrDamagedForAnotherType": func(t *testing.T, b *bundle) {
		ch := emit("a text")
		ch.Spawns = []mongostore.Spawn{{ChildID: "c", Input: d("n", "a text")}}
		b.create(t, "o-1", ch)
		var number int
		requireDamaged(t, b.outbox(t, 0)[0].Decode(&number), "o-1", "outbox.event")
		var input struct{ N int }
		requireDamaged(t, b.spawns(t, 0)[0].Decode(&input), "o-1", "spawns.context")
	},

	"DeliverEverythingDuringConcurrentCommits": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		const writers, perWriter = 4, 40
		var writing atomic.Int64
		writing.Store(writers)
		var mu sync.Mutex
		delivered := map[string]int{}
		mongotest.Concurrently(writers+3, func(i int) {
			if i < writers {
				defer writing.Add(-1)
				for range perWriter {
					o := &order{}
					_, err := b.store.Update(t.Context(), fmt.Sprint("o-", i%2), o, mongostore.UpdateOptions{Create: true}, incrementAndEmit(o))
					assertNoError(t, err)
				}
				return
			}
			for last := false; ; {
				entries, err := b.store.PendingOutbox(t.Context(), 5)
				if !assertNoError(t, err) || last && len(entries) == 0 {
					return
				}
				mu.Lock()
				for _, e := range entries {
					delivered[e.EntryID()]++
				}
				mu.Unlock()
				assertNoError(t, b.store.AckOutbox(t.Context(), entries...))
				last = writing.Load() == 0
			}
		})
		require.Len(t, delivered, writers*perWriter)
		require.Empty(t, b.outbox(t, 0))
	},
}
