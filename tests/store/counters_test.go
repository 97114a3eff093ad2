package store_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseCounters checks that sequence numbers are unique and increase within an execution.
func exerciseCounters(t *testing.T, h *harness) {
	run(t, h.withoutIndexes, counterTests)
}

// commitEntries commits the given numbers of events and spawns and returns their sequence numbers.
func commitEntries(t *testing.T, store *mongostore.Store, o *order, emits, spawns int) (outbox, spawned []int64) {
	t.Helper()
	ch := emit(slices.Repeat([]any{"e"}, emits)...)
	ch.Spawns = slices.Repeat([]mongostore.Spawn{{ChildID: "c"}}, spawns)
	res, err := store.Commit(t.Context(), o, ch)
	require.NoError(t, err)
	return res.OutboxSeqs, res.SpawnSeqs
}

// setCounters sets all counters to n, as restoring an old backup does.
func (b *bundle) setCounters(t *testing.T, n int64) {
	t.Helper()
	_, err := b.counters.UpdateMany(t.Context(), d(), d("$set", d("n", n)))
	require.NoError(t, err)
}

var counterTests = tests{
	"AllocateConsecutiveNumbersInCommitOrder": func(t *testing.T, b *bundle) {
		next := [2]int64{1, 1}
		for i, o := range []*order{newOrder("o-1"), newOrder("o-2"), newOrder("o-3")} {
			for n := range 4 {
				outbox, spawned := commitEntries(t, b.store, o, n, i)
				for _, seq := range outbox {
					require.Equal(t, next[0], seq)
					next[0]++
				}
				for _, seq := range spawned {
					require.Equal(t, next[1], seq)
					next[1]++
				}
				require.Len(t, outbox, n)
				require.Len(t, spawned, i)
			}
		}
		require.GreaterOrEqual(t, b.counter(t, "outbox"), next[0]-1)
		require.GreaterOrEqual(t, b.counter(t, "spawn"), next[1]-1)
	},

	"AreNotTouchedByCommitsWithoutEntries": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", mongostore.Changes{Processed: "ev-1", Trace: d("n", 1), Timers: []mongostore.TimerOp{arm("Wait", 5)}})
		b.commit(t, o, mongostore.Changes{})
		n, err := b.counters.CountDocuments(t.Context(), d())
		require.NoError(t, err)
		require.Zero(t, n)
	},

	"ConflictOnlyLeavesGap": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1")
		stale := *o
		commitEntries(t, b.store, o, 2, 0)
		_, err := b.store.Commit(t.Context(), &stale, emit(1, 2, 3))
		require.ErrorIs(t, err, mongostore.ErrConflict)
		outbox, _ := commitEntries(t, b.store, o, 1, 0)
		require.Equal(t, []int64{6}, outbox)
		require.Equal(t, []int64{1, 2, 6}, seqs(t, b.doc(t, "o-1"), "outbox"))
	},

	"BlocksIncreaseWithinExecutionAcrossStores": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		stores := make([]*mongostore.Store, 3)
		for i := range stores {
			stores[i] = b.newStore(t, func(c *mongostore.Config) { c.SeqBlock = 10 })
		}
		seen := map[int64]bool{}
		for n := range 60 {
			id := fmt.Sprint("o-", n%4)
			store := stores[(n*7+n/4)%3]
			o := newOrder(id)
			if err := store.Load(t.Context(), id, o); err != nil {
				require.ErrorIs(t, err, mongostore.ErrNotFound)
			}
			outbox, spawned := commitEntries(t, store, o, n%5, n%2)
			require.Len(t, outbox, n%5)
			require.Len(t, spawned, n%2)
			for _, seq := range outbox {
				require.False(t, seen[seq], "%d twice", seq)
				seen[seq] = true
			}
		}
		for _, id := range []string{"o-0", "o-1", "o-2", "o-3"} {
			require.True(t, slices.IsSorted(seqs(t, b.doc(t, id), "outbox")))
		}
	},

	"BlocksIncreaseForValueThatWasNotLoaded": func(t *testing.T, b *bundle) {
		one := b.newStore(t, func(c *mongostore.Config) { c.SeqBlock = 10 })
		two := b.newStore(t, func(c *mongostore.Config) { c.SeqBlock = 10 })
		o := newOrder("o-1")
		commitEntries(t, one, o, 1, 1) // takes 1 from the block 1 to 10
		commitEntries(t, two, o, 1, 1) // takes 11 from the block 11 to 20
		notLoaded := newOrder("o-1")
		notLoaded.Version = o.Version
		outbox, spawned := commitEntries(t, one, notLoaded, 2, 2) // must not take 2 and 3, which are below 11
		want := []int64{1, 11, 21, 22}
		if b.server.IsSharded() { // both stores continue the execution's range
			want = []int64{1, 2, 3, 4}
		}
		require.Equal(t, want[2:], outbox)
		require.Equal(t, want[2:], spawned)
		require.Equal(t, want, seqs(t, b.doc(t, "o-1"), "outbox"))
	},

	"BlocksIncreaseAfterCounterIsDeleted": func(t *testing.T, b *bundle) {
		store := b.newStore(t, func(c *mongostore.Config) { c.SeqBlock = 5 })
		o := newOrder("o-1")
		for range 4 {
			commitEntries(t, store, o, 3, 0)
		}
		_, err := b.counters.DeleteMany(t.Context(), d())
		require.NoError(t, err)
		fresh := b.newStore(t, func(c *mongostore.Config) { c.SeqBlock = 5 })
		loaded := &order{}
		require.NoError(t, fresh.Load(t.Context(), "o-1", loaded))
		commitEntries(t, fresh, loaded, 3, 0)
		require.True(t, slices.IsSorted(seqs(t, b.doc(t, "o-1"), "outbox")))
	},

	"CommitMayNeedMoreThanOneBlock": func(t *testing.T, b *bundle) {
		store := b.newStore(t, func(c *mongostore.Config) { c.SeqBlock = 4 })
		o := newOrder("o-1")
		last := int64(0)
		for _, n := range []int{3, 1, 9, 2, 4, 5} {
			outbox, _ := commitEntries(t, store, o, n, 0)
			require.Len(t, outbox, n)
			require.Greater(t, outbox[0], last)
			last = outbox[n-1]
			require.Equal(t, outbox[0]+int64(n)-1, last, "the sequence numbers are consecutive")
		}
	},

	"NeverReuseNumbersAfterDropOrRestore": func(t *testing.T, b *bundle) {
		for name, lose := range map[string]func(t *testing.T, b *bundle){
			"dropped":  func(t *testing.T, b *bundle) { require.NoError(t, b.counters.Drop(t.Context())) },
			"restored": func(t *testing.T, b *bundle) { b.setCounters(t, 1) },
		} {
			for _, c := range []struct {
				delivered, older, otherProcess bool
			}{
				{}, {delivered: true}, {otherProcess: true}, {delivered: true, otherProcess: true},
				{older: true}, {older: true, delivered: true}, {older: true, otherProcess: true},
				{older: true, delivered: true, otherProcess: true}, // no document records the delivered sequence numbers
			} {
				if c == (struct{ delivered, older, otherProcess bool }{true, true, true}) && name == "restored" {
					continue // the store cannot detect that the counters are stale
				}
				t.Run(fmt.Sprintf("%s %+v", name, c), func(t *testing.T) {
					t.Parallel()
					b := b.harness.bundle(t)
					before, spawnedBefore := commitEntries(t, b.store, newOrder("o-1"), 5, 5)
					if c.delivered {
						require.NoError(t, b.store.AckOutbox(t.Context(), b.outbox(t, 0)...))
						require.NoError(t, b.store.AckSpawn(t.Context(), b.spawns(t, 0)...))
					}
					if c.older {
						b.unset(t, "o-1", "seq_hi") // absent in older documents
					}
					lose(t, b)
					store := b.store
					if c.otherProcess {
						store = b.newStore(t, func(*mongostore.Config) {})
					}
					after, spawnedAfter := commitEntries(t, store, b.load(t, "o-1"), 5, 5)
					require.Greater(t, after[0], before[4])
					require.Greater(t, spawnedAfter[0], spawnedBefore[4])
				})
			}
		}
	},

	"StayAboveDeadLetters": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", mongostore.Changes{Emits: make([]mongostore.Emit, 5), Spawns: []mongostore.Spawn{{ChildID: "c"}}})
		dead := b.outbox(t, 0)
		for _, e := range dead {
			require.NoError(t, b.store.Bury(t.Context(), e, nil))
		}
		b.unset(t, "o-1", "seq_hi")
		b.setCounters(t, 1)
		other := b.newStore(t, func(*mongostore.Config) {})
		outbox, spawned := commitEntries(t, other, b.load(t, "o-1"), 1, 1)
		require.Greater(t, outbox[0], dead[4].Seq)
		require.Less(t, spawned[0], dead[4].Seq, "event sequence numbers do not raise the spawn counter")
	},

	"StayUniqueWhenProcessesRecoverConcurrently": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		const processes = 8
		orders := make([]*order, processes)
		for i := range orders {
			orders[i] = b.create(t, fmt.Sprint("o-", i), mongostore.Changes{Emits: make([]mongostore.Emit, 3)})
		}
		require.NoError(t, b.counters.Drop(t.Context()))
		var wg sync.WaitGroup
		for _, o := range orders {
			store, o := b.newStore(t, func(*mongostore.Config) {}), b.load(t, o.ID)
			wg.Go(func() {
				for range 5 {
					_, err := store.Commit(t.Context(), o, mongostore.Changes{Emits: make([]mongostore.Emit, 3)})
					assertNoError(t, err)
				}
			})
		}
		wg.Wait() // the final invariant check verifies uniqueness
	},

	"StartAtOneDespiteExecutionsWithoutEntries": func(t *testing.T, b *bundle) {
		for _, id := range numberedIDs("o-", 5) {
			b.commit(t, b.create(t, id), mongostore.Changes{Trace: d()})
		}
		b.appendTrace(t, "stub", d())
		_, spawned := commitEntries(t, b.store, newOrder("p-1"), 0, 2)
		require.Equal(t, []int64{1, 2}, spawned)
		outbox, _ := commitEntries(t, b.newStore(t, func(*mongostore.Config) {}), newOrder("p-2"), 2, 0)
		require.Equal(t, []int64{1, 2}, outbox)
	},

	"AllocationHonorsContextDeadline": func(t *testing.T, b *bundle) {
		proxy := mongotest.NewProxy(t, b.server.Addr(t))
		store := b.newStoreOn(t, mongotest.Connect(t, proxy.URI()), func(*mongostore.Config) {})
		release := make(chan struct{})
		proxy.OnRequest(mongotest.Once(mongotest.Hold(release), "findAndModify"))
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		o := newOrder("o-1")
		_, err := store.Commit(ctx, o, emit(1))
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome, "the commit itself was never sent")
		require.Zero(t, o.Version)
		require.Zero(t, b.count(t))
		close(release)
		_, err = store.Commit(t.Context(), o, emit(1))
		require.NoError(t, err, "the abandoned allocation only leaves a gap")
		require.NoError(t, store.Close(t.Context()))
	},

	"ConcurrentFirstUseSucceeds": func(t *testing.T, b *bundle) {
		writers, rounds := 64, b.rounds(t, 20)
		for round := range rounds {
			store := b.newStore(t, func(c *mongostore.Config) { c.Prefix = fmt.Sprintf("r%d_", round) })
			others := b.newStore(t, func(c *mongostore.Config) { c.Prefix = fmt.Sprintf("r%d_", round) }) // simulates another process
			if round%5 != 0 {                                                                             // concurrent implicit creation of a collection is slow
				require.NoError(t, b.db.CreateCollection(t.Context(), fmt.Sprintf("r%d_executions", round)))
			}
			var mu sync.Mutex
			outbox, spawns := map[int64]bool{}, map[int64]bool{}
			mongotest.Concurrently(writers, func(i int) {
				s := []*mongostore.Store{store, others}[i%2]
				ch := emit(1, 2, 3)
				ch.Spawns = []mongostore.Spawn{{ChildID: "c"}}
				res, err := s.Commit(t.Context(), newOrder(fmt.Sprint("o-", i)), ch)
				if !assertNoError(t, err) {
					return
				}
				mu.Lock()
				defer mu.Unlock()
				for _, seq := range res.OutboxSeqs {
					outbox[seq] = true
				}
				spawns[res.SpawnSeqs[0]] = true
				if !slices.IsSorted(res.OutboxSeqs) {
					t.Errorf("sequence numbers %v do not increase", res.OutboxSeqs)
				}
			})
			require.Len(t, outbox, 3*writers)
			require.Len(t, spawns, writers)
			require.NoError(t, b.db.Collection(fmt.Sprintf("r%d_executions", round)).Drop(t.Context()))
		}
	},
}
