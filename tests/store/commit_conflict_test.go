package store_test

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseConflict checks that of all commits on one version, one is applied and the others get ErrConflict.
func exerciseConflict(t *testing.T, h *harness) {
	run(t, h.withoutIndexes, conflictTests)
}

var conflictTests = tests{
	"ReportsExpectedAndActualVersion": func(t *testing.T, b *bundle) {
		stale := b.create(t, "o-1")
		for winner := b.load(t, "o-1"); winner.Version < 4; {
			b.commit(t, winner, mongostore.Changes{})
		}
		before := b.doc(t, "o-1")
		_, err := b.store.Commit(t.Context(), stale, b.allChanges("ev-1"))
		requireConflict(t, err, mongostore.ConflictError{ExecutionID: "o-1", Expected: 1, Actual: 4})
		require.EqualValues(t, 1, stale.Version)
		require.Equal(t, before, b.doc(t, "o-1"), "nothing was written")
		require.ErrorContains(t, err, "expected version 1, found version 4")
	},

	"DeletedExecutionReturnsErrNotFoundAndErrConflict": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1")
		require.NoError(t, b.store.Delete(t.Context(), "o-1", 1))
		_, err := b.store.Commit(t.Context(), o, mongostore.Changes{})
		requireConflict(t, err, mongostore.ConflictError{ExecutionID: "o-1", Expected: 1})
		require.EqualValues(t, 1, o.Version)

		never := newOrder("o-2")
		never.Version = 3
		_, err = b.store.Commit(t.Context(), never, mongostore.Changes{})
		requireConflict(t, err, mongostore.ConflictError{ExecutionID: "o-2", Expected: 3})
		require.Zero(t, b.count(t))
	},

	"RecreatedExecutionConflictsAtSameVersion": func(t *testing.T, b *bundle) {
		old := b.create(t, "o-1")
		require.NoError(t, b.store.Delete(t.Context(), "o-1", 1))
		b.create(t, "o-1")
		before := b.doc(t, "o-1")
		for _, ch := range []mongostore.Changes{{}, b.allChanges("ev-1")} {
			_, err := b.store.Commit(t.Context(), old, ch)
			requireConflict(t, err, mongostore.ConflictError{ExecutionID: "o-1", Expected: 1, Actual: 1})
		}
		require.Equal(t, before, b.doc(t, "o-1"))
	},

	"OnlyOneCopyOfValueCommits": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1")
		before := *o
		b.commit(t, o, mongostore.Changes{Trace: bson.D{}})
		_, err := b.store.Commit(t.Context(), &before, mongostore.Changes{Trace: bson.D{}})
		requireConflict(t, err, mongostore.ConflictError{ExecutionID: "o-1", Expected: 1, Actual: 2})
	},

	"FirstCommitOfExistingIDReturnsErrExists": func(t *testing.T, b *bundle) {
		b.commit(t, b.create(t, "o-1", b.allChanges("ev-1")), mongostore.Changes{})
		before := b.doc(t, "o-1")
		o := newOrder("o-1")
		for _, ch := range []mongostore.Changes{{}, b.allChanges("ev-2")} {
			_, err := b.store.Commit(t.Context(), o, ch)
			requireConflict(t, err, mongostore.ConflictError{ExecutionID: "o-1", Expected: 0, Actual: 2})
			require.Zero(t, o.Version)
		}
		require.Equal(t, before, b.doc(t, "o-1"))
	},

	"OneConcurrentWriterWinsAndOthersConflict": func(t *testing.T, b *bundle) {
		writers, rounds := 32, b.rounds(t, 10)
		o := b.create(t, "ord-1003")
		for o.Version < 5 {
			b.commit(t, o, mongostore.Changes{})
		}
		loaded := make([]*order, writers)
		for i := range loaded {
			loaded[i] = b.load(t, "ord-1003")
		}
		var won atomic.Int64
		mongotest.Concurrently(writers, func(i int) {
			_, err := b.store.Commit(t.Context(), loaded[i], emit(i))
			if err == nil {
				won.Add(1)
				return
			}
			var conflict *mongostore.ConflictError
			if !errors.As(err, &conflict) || *conflict != (mongostore.ConflictError{ExecutionID: "ord-1003", Expected: 5, Actual: 6}) || loaded[i].Version != 5 {
				t.Errorf("a loser at version %d got %v", loaded[i].Version, err)
			}
		})
		require.EqualValues(t, 1, won.Load())

		mongotest.Concurrently(writers, func(i int) {
			for round := range rounds {
				for {
					mine := &order{}
					if !assertNoError(t, b.store.Load(t.Context(), "ord-1003", mine)) {
						return
					}
					_, err := b.store.Commit(t.Context(), mine, emit(fmt.Sprint(i, "-", round)))
					if err == nil {
						break
					}
					if !errors.Is(err, mongostore.ErrConflict) {
						t.Errorf("unexpected error: %v", err)
						return
					}
				}
			}
		})
		require.EqualValues(t, 5+1+writers*rounds, b.load(t, "ord-1003").Version)
		events := map[string]bool{}
		entries := b.outbox(t, 10_000)
		for _, e := range entries {
			events[string(e.Event)] = true
		}
		require.Len(t, entries, 1+writers*rounds)
		require.Len(t, events, 1+writers*rounds, "each event is stored once")
	},

	"OneConcurrentFirstCommitWins": func(t *testing.T, b *bundle) {
		for _, id := range numberedIDs("o-", 10) {
			var made atomic.Int64
			mongotest.Concurrently(16, func(i int) {
				o := newOrder(id)
				o.Total = i
				_, err := b.store.Commit(t.Context(), o, mongostore.Changes{Processed: fmt.Sprint("ev-", i), Emits: emit(i).Emits})
				switch {
				case err == nil:
					made.Add(1)
				case !errors.Is(err, mongostore.ErrExists) || o.Version != 0:
					t.Errorf("a loser at version %d got %v", o.Version, err)
				}
			})
			require.EqualValues(t, 1, made.Load())
			require.Len(t, arrayValues(t, b.doc(t, id), "outbox"), 1)
			require.Len(t, arrayValues(t, b.doc(t, id), "processed"), 1)
		}
	},

	"StaleValueBuiltByCallerConflicts": func(t *testing.T, b *bundle) {
		b.commit(t, b.create(t, "o-1"), mongostore.Changes{})
		decoded := &order{Header: mongostore.Header{ID: "o-1", Version: 1}}
		_, err := b.store.Commit(t.Context(), decoded, mongostore.Changes{})
		requireConflict(t, err, mongostore.ConflictError{ExecutionID: "o-1", Expected: 1, Actual: 2})
		require.EqualValues(t, 1, decoded.Version)
	},

	// A value loaded before Delete must not overwrite a recreated execution, even at the same version.
	"ValueLoadedBeforeDeleteConflicts": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		old := b.load(t, "o-1")
		require.NoError(t, b.store.Delete(t.Context(), "o-1", 1))
		again := newOrder("o-1")
		again.Total = 7
		b.commit(t, again, mongostore.Changes{})

		_, err := b.store.Commit(t.Context(), old, mongostore.Changes{})
		require.ErrorIs(t, err, mongostore.ErrConflict)
		require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
		require.Equal(t, 7, b.load(t, "o-1").Total)
	},

	// The server returns E11000 for any unique index. Only a duplicate _id is a conflict.
	"UserUniqueIndexViolationIsNotConflict": func(t *testing.T, b *bundle) {
		b.createIndex(t, d("active_path", 1), options.Index().SetUnique(true))
		b.create(t, "o-1")
		_, err := b.store.Commit(t.Context(), newOrder("o-2"), mongostore.Changes{})
		require.NotErrorIs(t, err, mongostore.ErrConflict)
		require.NotErrorIs(t, err, mongostore.ErrNotFound)
		require.True(t, mongo.IsDuplicateKeyError(err), "want the server's duplicate key error, got %v", err)
	},

	// 16 writers make 1,000 commits to one execution while a sweep acks its events and spawns.
	// MONGOSTORE_TEST_WRITERS and MONGOSTORE_TEST_COMMITS override the counts.
	"ConcurrentWritersLoseNothing": func(t *testing.T, b *bundle) {
		writers := mongotest.EnvInt(t, "MONGOSTORE_TEST_WRITERS", mongotest.Scale(t, 16, 6))
		commits := b.rounds(t, mongotest.EnvInt(t, "MONGOSTORE_TEST_COMMITS", 1000))
		for name, block := range map[string]int{"WithoutSeqBlock": 0, "WithSeqBlock": 50} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				b := b.harness.bundle(t)
				// Two stores simulate two processes, each with its own blocks of sequence numbers.
				var stores [2]*mongostore.Store
				for i := range stores {
					stores[i] = b.newStore(t, func(c *mongostore.Config) { c.SeqBlock = block })
				}
				done := make(chan struct{})
				relayed := make(chan *sweepCounts, 1)
				go func() { relayed <- b.sweepUntil(t, done) }()
				results := make([]mongostore.CommitResult, commits)
				mongotest.Concurrently(writers, func(w int) {
					for i := w; i < commits; i += writers {
						results[i] = incrementTotal(t, stores[w%2], fmt.Sprintf("e-%d", i))
					}
				})
				close(done)
				b.requireConsistentCommits(t, results, <-relayed)
			})
		}
	},
}

// incrementTotal increments the total of execution "one" in a commit with one change of each kind.
func incrementTotal(t *testing.T, s *mongostore.Store, eventID string) mongostore.CommitResult {
	var o order
	res, err := s.Update(t.Context(), "one", &o, mongostore.UpdateOptions{EventID: eventID, Create: true}, func(ch *mongostore.Changes) error {
		o.Total++
		*ch = oneOfEach(eventID)
		return nil
	})
	assertNoError(t, err)
	return res
}

// sweepCounts counts how often sweeps returned each sequence number.
type sweepCounts struct{ outbox, spawns map[int64]int }

// sweepUntil sweeps and acks until done is closed and nothing is pending any more.
func (b *bundle) sweepUntil(t *testing.T, done <-chan struct{}) *sweepCounts {
	swept := &sweepCounts{outbox: map[int64]int{}, spawns: map[int64]int{}}
	for last := false; ; {
		outbox, err := b.store.PendingOutbox(t.Context(), 0)
		assertNoError(t, err)
		spawns, err := b.store.PendingSpawns(t.Context(), 0)
		assertNoError(t, err)
		for _, e := range outbox {
			swept.outbox[e.Seq]++
		}
		for _, e := range spawns {
			swept.spawns[e.Seq]++
		}
		assertNoError(t, b.store.AckOutbox(t.Context(), outbox...))
		assertNoError(t, b.store.AckSpawn(t.Context(), spawns...))
		if last && len(outbox)+len(spawns) == 0 || t.Failed() {
			return swept
		}
		select {
		case <-done:
			last = true
		default:
		}
	}
}

// requireConsistentCommits checks the version, sequence numbers, processed IDs, trace and snapshot against
// the commit results and the swept entries.
func (b *bundle) requireConsistentCommits(t *testing.T, results []mongostore.CommitResult, swept *sweepCounts) {
	t.Helper()
	slices.SortFunc(results, func(a, b mongostore.CommitResult) int { return cmp.Compare(a.Version, b.Version) })
	for i, res := range results {
		require.EqualValues(t, i+1, res.Version, "each version was committed once")
		require.False(t, res.Deduplicated)
		require.Equal(t, 1, swept.outbox[res.OutboxSeqs[0]], "each event was swept exactly once")
		require.Equal(t, 1, swept.spawns[res.SpawnSeqs[0]])
		if i > 0 {
			require.Greater(t, res.OutboxSeqs[0], results[i-1].OutboxSeqs[0], "sequence numbers increase in commit order")
			require.Greater(t, res.SpawnSeqs[0], results[i-1].SpawnSeqs[0])
		}
	}
	require.Len(t, swept.outbox, len(results), "nothing else was pending")
	require.Len(t, swept.spawns, len(results))
	in := b.inspect(t, "one")
	require.NoError(t, in.Summary.Err)
	require.EqualValues(t, len(results), in.Summary.Version)
	require.Equal(t, len(results), in.Processed)
	require.Empty(t, in.Outbox)
	require.Empty(t, in.Spawns)
	require.Len(t, in.Trace, min(len(results), 200))
	require.Equal(t, len(results), b.load(t, "one").Total, "no update is lost")
}
