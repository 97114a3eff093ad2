package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestTransaction(t *testing.T) { run(t, transactionTests) }

var errCallback = errors.New("refused by the function")

var transactionTests = tests{
	"CommitsTheCallbacksWrites": func(t *testing.T, b *bundle) {
		require.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
			if err := insert(ctx, b.business(), "b-1"); err != nil {
				return err
			}
			err := b.store.Append(ctx, msg("e-1", "k"))
			require.Empty(t, idsIn(t, b.business()), "writes are invisible before the commit")
			require.Empty(t, idsIn(t, b.events))
			return err
		}))
		require.Equal(t, []string{"b-1"}, idsIn(t, b.business()))
		require.Equal(t, []string{"e-1"}, idsIn(t, b.events))
		require.Equal(t, []string{"h:e-1"}, idsIn(t, b.deliveries))
	},

	"ReadsASnapshotAndCommitsToTheMajority": func(t *testing.T, b *bundle) {
		store, sent := b.monitoredStore(t)
		require.NoError(t, appendInTxn(t.Context(), store, msg("e-1", "k")))
		started := false
		for _, c := range sent.Commands() {
			if c.Body.Lookup("startTransaction").Type != 0 {
				started = true
				require.Equal(t, "snapshot", c.Body.Lookup("readConcern", "level").StringValue())
			}
			if c.Name == "commitTransaction" {
				require.Equal(t, "majority", c.Body.Lookup("writeConcern", "w").StringValue())
				require.True(t, c.Body.Lookup("writeConcern", "j").Boolean())
			}
		}
		require.True(t, started)
		require.Contains(t, sent.Names(), "commitTransaction")
	},

	"ReturnsTheCallbacksErrorAndCommitsNothing": func(t *testing.T, b *bundle) {
		err := b.store.Transaction(t.Context(), func(ctx context.Context) error {
			require.NoError(t, insert(ctx, b.business(), "b-1"))
			require.NoError(t, b.store.Append(ctx, msg("e-1", "k")))
			return errCallback
		})
		require.Equal(t, errCallback, err, "the error is not wrapped")
		b.requireNothingStored(t)
	},

	"RunsAgainFromANewSnapshotAfterAConflict": func(t *testing.T, b *bundle) {
		require.NoError(t, insert(t.Context(), b.business(), "hot"))
		add := func(ctx context.Context) (n int32, err error) {
			doc, err := b.business().FindOneAndUpdate(ctx, kv("_id", "hot"), kv("$inc", kv("n", 1))).Raw()
			n, _ = doc.Lookup("n").Int32OK()
			return n, err
		}
		runs, before := 0, int32(-1)
		require.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
			if _, err := b.business().CountDocuments(ctx, bson.D{}); err != nil { // takes the snapshot
				return err
			}
			if runs++; runs == 1 {
				_, err := add(t.Context())
				require.NoError(t, err)
			}
			var err error
			before, err = add(ctx)
			return err
		}))
		require.Equal(t, 2, runs)
		require.EqualValues(t, 1, before, "the retry sees the conflicting write")
	},

	"ConcurrentPublishersOfOneKeyAllCommit": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		const publishers, each = 8, 6
		var runs atomic.Int64
		stores := make([]*outbox.Store, publishers) // the transactions of one store would take turns
		for i := range stores {
			stores[i] = b.newStore(t, b.client)
		}
		mongotest.Concurrently(publishers, func(i int) {
			for n := range each {
				err := stores[i].Transaction(t.Context(), func(ctx context.Context) error {
					runs.Add(1)
					return stores[i].Append(ctx, msg(fmt.Sprintf("e-%d-%d", i, n), "hot"))
				})
				if err != nil {
					t.Errorf("publisher %d: %v", i, err)
				}
			}
		})
		docs := allDocs(t, b.deliveries)
		require.Len(t, docs, publishers*each)
		seen := map[int64]bool{}
		for _, doc := range docs {
			seen[doc.Lookup("sequence").AsInt64()] = true
		}
		require.Len(t, seen, publishers*each, "sequence numbers are unique")
		require.Greater(t, runs.Load(), int64(publishers*each), "the test needs at least one conflict")
	},

	"RetriesUntilTheContextEnds": func(t *testing.T, b *bundle) {
		b.createBusiness(t)
		holder, sess := b.begin(t)
		require.NoError(t, insert(holder, b.business(), "hot")) // stays open, so every attempt conflicts
		ctx, expire := mongotest.ManualDeadline(t)
		runs := 0
		err := b.store.Transaction(ctx, func(ctx context.Context) error {
			err := insert(ctx, b.business(), "hot")
			if runs++; runs == 5 {
				expire()
				<-ctx.Done()
			}
			return err
		})
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
		require.Equal(t, 5, runs)
		require.NoError(t, sess.AbortTransaction(holder))
		require.Empty(t, idsIn(t, b.business()))
	},

	"DoesNotRetryANonTransientError": func(t *testing.T, b *bundle) {
		require.NoError(t, insert(t.Context(), b.business(), "b-1"))
		runs := 0
		err := b.store.Transaction(t.Context(), func(ctx context.Context) error {
			runs++
			return insert(ctx, b.business(), "b-1")
		})
		require.True(t, mongo.IsDuplicateKeyError(err), "%v", err)
		require.Equal(t, 1, runs)
	},

	"IsLimitedTo120SecondsWithoutADeadline": func(t *testing.T, b *bundle) {
		start := time.Now()
		require.NoError(t, b.store.Transaction(context.Background(), func(ctx context.Context) error {
			deadline, limited := ctx.Deadline()
			require.True(t, limited)
			require.WithinRange(t, deadline.Add(-2*time.Minute), start, time.Now())
			return nil
		}))
		own, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		require.NoError(t, b.store.Transaction(own, func(ctx context.Context) error {
			deadline, _ := ctx.Deadline()
			require.WithinRange(t, deadline.Add(-time.Hour), start, time.Now(), "the caller's later deadline is kept")
			return nil
		}))
	},

	"PanicAbortsAndPropagates": func(t *testing.T, b *bundle) {
		var session bson.RawValue
		require.PanicsWithValue(t, "boom", func() {
			_ = b.store.Transaction(t.Context(), func(ctx context.Context) error {
				session = sessionID(ctx)
				require.NoError(t, insert(ctx, b.business(), "b-1"))
				require.True(t, b.hasOpenTxn(t, session))
				panic("boom")
			})
		})
		require.False(t, b.hasOpenTxn(t, session))
		b.requireNothingStored(t)
	},

	"GoexitAborts": func(t *testing.T, b *bundle) {
		var session bson.RawValue
		ended := make(chan bool)
		go func() {
			defer close(ended)
			_ = b.store.Transaction(t.Context(), func(ctx context.Context) error {
				session = sessionID(ctx)
				_ = insert(ctx, b.business(), "b-1")
				runtime.Goexit()
				return nil
			})
		}()
		mongotest.Receive(t, ended)
		require.False(t, b.hasOpenTxn(t, session))
		b.requireNothingStored(t)
	},

	"CallbackMayAbortOrCommit": func(t *testing.T, b *bundle) {
		require.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
			if err := b.store.Append(ctx, msg("e-1", "k")); err != nil {
				return err // Transaction retries a conflict
			}
			return mongo.SessionFromContext(ctx).AbortTransaction(ctx)
		}))
		b.requireNothingStored(t)
		require.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
			if err := b.store.Append(ctx, msg("e-2", "k")); err != nil {
				return err // Transaction retries a conflict
			}
			return mongo.SessionFromContext(ctx).CommitTransaction(ctx)
		}))
		require.Equal(t, []string{"e-2"}, idsIn(t, b.events))
	},

	"NestedCallJoinsTheOuterTransaction": func(t *testing.T, b *bundle) {
		inner := 0
		nested := func(ctx context.Context) error {
			return b.store.Transaction(ctx, func(ctx context.Context) error {
				inner++
				return b.store.Append(ctx, msg("e-1", "k"))
			})
		}
		err := b.store.Transaction(t.Context(), func(ctx context.Context) error {
			require.NoError(t, nested(ctx))
			return errCallback
		})
		require.ErrorIs(t, err, errCallback)
		b.requireNothingStored(t)
		require.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
			require.NoError(t, nested(ctx))
			require.Empty(t, idsIn(t, b.events), "only the outer call commits")
			return nil
		}))
		require.Equal(t, 2, inner)
		require.Equal(t, []string{"h:e-1"}, idsIn(t, b.deliveries))
	},

	"JoinsACallerManagedTransaction": func(t *testing.T, b *bundle) {
		ctx, sess := b.begin(t)
		require.NoError(t, b.store.Transaction(ctx, func(ctx context.Context) error {
			require.Same(t, sess, mongo.SessionFromContext(ctx))
			return b.store.Append(ctx, msg("e-1", "k"))
		}))
		require.Equal(t, errCallback, b.store.Transaction(ctx, func(context.Context) error { return errCallback }))
		require.True(t, sess.TransactionRunning(), "the caller's transaction stays open")
		require.NoError(t, sess.CommitTransaction(ctx))
		require.Equal(t, []string{"h:e-1"}, idsIn(t, b.deliveries))
	},

	"TwoStoresOfOneClientShareATransaction": func(t *testing.T, b *bundle) {
		other, err := outbox.New(b.client, outbox.Config{Database: b.db.Name(), Prefix: "other_", Clock: b.clock})
		require.NoError(t, err)
		require.NoError(t, other.Setup(t.Context()))
		both := func(fails error) error {
			return b.store.Transaction(t.Context(), func(ctx context.Context) error {
				require.NoError(t, b.store.Append(ctx, msg("e-1", "k")))
				require.NoError(t, appendInTxn(ctx, other, msg("e-2", "k")))
				return fails
			})
		}
		require.ErrorIs(t, both(errCallback), errCallback)
		require.NoError(t, both(nil))
		require.Equal(t, []string{"h:e-1"}, idsIn(t, b.deliveries))
		require.Equal(t, []string{"h:e-2"}, idsIn(t, b.db.Collection("other_deliveries")))
	},

	"RejectsASessionWithoutAnOpenTransaction": func(t *testing.T, b *bundle) {
		never, err := b.client.StartSession()
		require.NoError(t, err)
		defer never.EndSession(t.Context())
		aborted, sess := b.begin(t)
		require.NoError(t, sess.AbortTransaction(aborted))
		committed, sess := b.begin(t)
		require.NoError(t, sess.CommitTransaction(committed))
		for _, ctx := range []context.Context{mongo.NewSessionContext(t.Context(), never), aborted, committed} {
			require.ErrorIs(t, b.store.Transaction(ctx, func(context.Context) error { panic("never called") }), outbox.ErrOutsideTransaction)
			require.ErrorIs(t, b.store.Append(ctx, msg("e-1", "k")), outbox.ErrOutsideTransaction)
		}
		b.requireNothingStored(t)
	},

	"RejectsInvalidArguments": func(t *testing.T, b *bundle) {
		require.Equal(t, "fn", invalidField(b.store.Transaction(t.Context(), nil)))
		sess, err := b.server.Client(t).StartSession()
		require.NoError(t, err)
		defer sess.EndSession(context.Background())
		require.NoError(t, sess.StartTransaction())
		err = b.store.Transaction(mongo.NewSessionContext(t.Context(), sess), func(context.Context) error { panic("never called") })
		require.ErrorIs(t, err, mongostore.ErrInvalid)
		require.Equal(t, "ctx", invalidField(err))
	},

	"DoesNotStartAfterTheContextEnds": func(t *testing.T, b *bundle) {
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		err := b.store.Transaction(ctx, func(context.Context) error { panic("never called") })
		require.ErrorIs(t, err, context.Canceled)
		require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
	},
}

// requireNothingStored fails the test unless the business and outbox collections are empty.
func (b *bundle) requireNothingStored(t testing.TB) {
	t.Helper()
	for _, coll := range []*mongo.Collection{b.business(), b.events, b.deliveries, b.keys} {
		require.Empty(t, idsIn(t, coll), coll.Name())
	}
}

// A session allows only one command at a time, so the Store serializes goroutines that share a transaction.
func TestManyGoroutinesInOneTransaction(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	rounds := mongotest.Scale(t, 5, 1)
	for round := range rounds {
		runs := 0
		require.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
			runs++
			errs := make([]error, 10)
			mongotest.Concurrently(len(errs), func(i int) {
				errs[i] = b.store.Append(ctx, msg(fmt.Sprintf("e-%d-%d", round, i), fmt.Sprint("k-", i%5)))
			})
			return errors.Join(errs...)
		}))
		require.Equal(t, 1, runs)
	}
	require.Len(t, allDocs(t, b.deliveries), 10*rounds)
	held := b.claim(t, 10)
	require.Len(t, held, 5)
	require.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
		errs := make([]error, len(held))
		mongotest.Concurrently(len(held), func(i int) { errs[i] = b.store.Complete(ctx, held[i]) })
		return errors.Join(errs...)
	}))
	require.EqualValues(t, 5, b.stats(t).Completed)
}
