package store_test

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseUpdate tests Update, which loads, applies fn, commits, and retries after a conflict.
func exerciseUpdate(t *testing.T, h *harness) {
	run(t, h.withoutIndexes, updateTests)
}

// unencodable is an execution or event whose MarshalJSON returns an error, as an encoder that calls a
// store might.
type unencodable struct {
	mongostore.Header
	err error
}

func (f *unencodable) MarshalJSON() ([]byte, error) { return nil, f.err }

// failingCodec is a codec whose Unmarshal returns reason.
type failingCodec struct{ reason error }

func (failingCodec) Marshal(any) ([]byte, error)   { return []byte("x"), nil }
func (c failingCodec) Unmarshal([]byte, any) error { return c.reason }

var updateTests = tests{
	"LoadsAppliesAndCommits": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		o := &order{Total: 99, Notes: []string{"of another execution"}}
		res, err := b.store.Update(t.Context(), "o-1", o, mongostore.UpdateOptions{}, incrementAndEmit(o))
		require.NoError(t, err)
		require.Equal(t, mongostore.CommitResult{Version: 2, OutboxSeqs: []int64{1}}, res)
		require.Equal(t, 1, o.Total)
		require.Equal(t, 1, b.load(t, "o-1").Total)
		require.Empty(t, b.load(t, "o-1").Notes)
	},

	"ReturnsErrNotFoundWithoutCreate": func(t *testing.T, b *bundle) {
		o := &order{Total: 99}
		ran := false
		_, err := b.store.Update(t.Context(), "o-1", o, mongostore.UpdateOptions{}, func(*mongostore.Changes) error { ran = true; return nil })
		require.ErrorIs(t, err, mongostore.ErrNotFound)
		require.False(t, ran)
		require.Equal(t, 99, o.Total, "the value is unchanged")
		for _, opts := range []mongostore.UpdateOptions{{Create: true}, {Create: true, EventID: "ev-1"}} {
			id := "o-" + opts.EventID
			o = &order{Header: mongostore.Header{ID: "another", Version: 7, Status: "OLD"}, Total: 99}
			res, err := b.store.Update(t.Context(), id, o, opts, func(*mongostore.Changes) error {
				require.Equal(t, &order{Header: mongostore.Header{ID: id}}, o, "zero except for its ID")
				o.Status = "NEW"
				return nil
			})
			require.NoError(t, err)
			require.EqualValues(t, 1, res.Version)
			require.Equal(t, "NEW", b.load(t, id).Status)
		}
	},

	"RecordsTheEventAndSkipsItWhenHandled": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		for n := range 3 {
			o := &order{}
			runs := 0
			res, err := b.store.Update(t.Context(), "o-1", o, mongostore.UpdateOptions{EventID: "ev-1"}, func(ch *mongostore.Changes) error {
				runs++
				ch.Processed = "something else"
				return incrementAndEmit(o)(ch)
			})
			require.NoError(t, err)
			require.Equal(t, n > 0, res.Deduplicated)
			require.Equal(t, n == 0, runs == 1)
			require.EqualValues(t, 2, res.Version)
			require.Equal(t, 1, o.Total, "the execution is loaded even for a duplicate event")
		}
		require.Equal(t, []string{"ev-1"}, arrayStrings(t, b.doc(t, "o-1"), "processed"))
		require.Len(t, arrayValues(t, b.doc(t, "o-1"), "outbox"), 1)
	},

	"RunsAgainAfterAConflict": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		o, runs := &order{}, 0
		res, err := b.store.Update(t.Context(), "o-1", o, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
			if runs++; runs <= 2 {
				other := b.load(t, "o-1")
				other.Total += 10
				b.commit(t, other, mongostore.Changes{})
			}
			return incrementAndEmit(o)(ch)
		})
		require.NoError(t, err)
		require.Equal(t, 3, runs)
		require.EqualValues(t, 4, res.Version)
		require.Equal(t, 21, b.load(t, "o-1").Total)
		require.Len(t, arrayValues(t, b.doc(t, "o-1"), "outbox"), 1, "the conflicting runs wrote nothing")
	},

	"LoadsAnExecutionCreatedConcurrently": func(t *testing.T, b *bundle) {
		o, runs := &order{}, 0
		_, err := b.store.Update(t.Context(), "o-1", o, mongostore.UpdateOptions{Create: true}, func(ch *mongostore.Changes) error {
			if runs++; runs == 1 {
				b.create(t, "o-1")
			}
			return incrementAndEmit(o)(ch)
		})
		require.NoError(t, err)
		require.Equal(t, 2, runs)
		require.EqualValues(t, 2, b.load(t, "o-1").Version)
	},

	"ReturnsTheErrorOfFnAndCommitsNothing": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		mine := errors.New("mine")
		o := &order{}
		_, err := b.store.Update(t.Context(), "o-1", o, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
			_ = incrementAndEmit(o)(ch)
			return mine
		})
		require.Equal(t, mine, err, "the error is not wrapped")
		require.EqualValues(t, 1, b.load(t, "o-1").Version)
	},

	"DoesNotRetryAnyErrorOfFn": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		b.create(t, "taken")
		_, exists := b.store.Commit(t.Context(), newOrder("taken"), mongostore.Changes{})
		require.ErrorIs(t, exists, mongostore.ErrExists)
		for _, mine := range []error{
			exists, fmt.Errorf("wrapped: %w", exists), mongostore.Permanent(exists), errors.Join(errors.New("x"), exists),
			mongostore.ErrConflict, mongostore.ErrExists, mongostore.ErrNotFound, mongostore.ErrUnknownOutcome, mongostore.ErrInvalid,
			&mongostore.ConflictError{ExecutionID: "o-1", Expected: 1, Actual: 2},
		} {
			for id, opts := range map[string]mongostore.UpdateOptions{"o-1": {EventID: "ev-1"}, "new": {Create: true}} {
				runs := 0
				ctx, cancel := context.WithCancel(t.Context())
				_, err := b.store.Update(ctx, id, &order{}, opts, func(*mongostore.Changes) error {
					if runs++; runs == 3 {
						cancel() // stops an endless retry loop
					}
					return mine
				})
				cancel()
				require.Equal(t, 1, runs, "%v", mine)
				require.Equal(t, mine, err, "the error is not wrapped")
			}
		}
		require.Equal(t, 2, b.count(t))
	},

	"DoesNotRetryCodecErrors": func(t *testing.T, b *bundle) {
		b.insert(t, d("_id", "o-1", "version", 1, "data", `{"id":"o-1"}`))
		for _, mine := range []error{mongostore.ErrConflict, mongostore.ErrUnknownOutcome, mongostore.ErrNotFound} {
			ctx, cancel := context.WithCancel(t.Context())
			runs := 0
			fn := func(*mongostore.Changes) error {
				if runs++; runs == 3 {
					cancel() // stops an endless retry loop
				}
				return nil
			}
			_, err := b.store.Update(ctx, "new", &unencodable{err: mine}, mongostore.UpdateOptions{Create: true}, func(ch *mongostore.Changes) error {
				ch.Emits = []mongostore.Emit{{Event: &unencodable{err: mine}}}
				return fn(ch)
			})
			require.ErrorIs(t, err, mongostore.ErrInvalid)
			require.ErrorIs(t, err, mine)
			require.Equal(t, 1, runs, "%v", mine)

			b.store = b.newStore(t, func(c *mongostore.Config) { c.Codec = failingCodec{mine} })
			b.set(t, "o-1", d("data", bson.Binary{Data: []byte("x")}))
			_, err = b.store.Update(ctx, "o-1", &order{}, mongostore.UpdateOptions{Create: true}, fn)
			require.ErrorIs(t, err, mongostore.ErrDamaged)
			require.Equal(t, 1, runs, "%v", mine)
			b.store = b.newStore(t, func(*mongostore.Config) {})
			cancel()
		}
	},

	"RetriesConflictsUntilCtxEnds": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		o, runs := &order{}, 0
		_, err := b.store.Update(ctx, "o-1", o, mongostore.UpdateOptions{}, func(*mongostore.Changes) error {
			b.commit(t, b.load(t, "o-1"), mongostore.Changes{})
			if runs++; runs == 3 {
				cancel()
			}
			return nil
		})
		require.Error(t, err)
		require.Equal(t, 3, runs)
		require.EqualValues(t, 4, b.load(t, "o-1").Version, "only the other writer's commits were applied")
	},

	"ReturnsErrNotFoundIfDeletedConcurrently": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		o := &order{}
		_, err := b.store.Update(t.Context(), "o-1", o, mongostore.UpdateOptions{}, func(*mongostore.Changes) error {
			return b.store.Delete(t.Context(), "o-1", 1)
		})
		require.ErrorIs(t, err, mongostore.ErrNotFound)
		require.Zero(t, b.count(t))

		b.create(t, "o-2")
		runs := 0
		res, err := b.store.Update(t.Context(), "o-2", o, mongostore.UpdateOptions{Create: true}, func(ch *mongostore.Changes) error {
			if runs++; runs == 1 {
				require.NoError(t, b.store.Delete(t.Context(), "o-2", 1))
			}
			return incrementAndEmit(o)(ch)
		})
		require.NoError(t, err)
		require.EqualValues(t, 1, res.Version, "the execution was recreated")
	},

	"ReturnsTheErrorsOfLoadAndCommit": func(t *testing.T, b *bundle) {
		b.insert(t, d("_id", "damaged", "version", 1, "data", 5))
		nothing := func(*mongostore.Changes) error { return nil }
		_, err := b.store.Update(t.Context(), "damaged", &order{}, mongostore.UpdateOptions{Create: true}, nothing)
		requireDamaged(t, err, "damaged", "data")
		_, err = b.store.Update(t.Context(), "", &order{}, mongostore.UpdateOptions{Create: true}, nothing)
		requireInvalid(t, err, "id")
		_, err = b.store.Update(t.Context(), "o-1", &order{}, mongostore.UpdateOptions{Create: true}, func(ch *mongostore.Changes) error {
			ch.Timers = []mongostore.TimerOp{{Path: "x"}}
			return nil
		})
		requireInvalid(t, err, "Changes.Timers[0].FireAt")
		_, err = b.store.Update(t.Context(), "o-1", &order{}, mongostore.UpdateOptions{}, nil)
		requireInvalid(t, err, "fn")
		_, err = b.store.Update(t.Context(), "o-1", &order{}, mongostore.UpdateOptions{EventID: "a\x00b"}, nothing)
		requireInvalid(t, err, "UpdateOptions.EventID")
		_, err = b.store.Update(t.Context(), "o-1", nil, mongostore.UpdateOptions{Create: true}, nothing)
		requireInvalid(t, err, "Execution")
	},

	"ConcurrentUpdatesApplyEachEventOnce": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		const workers, events = 6, 30
		mongotest.Concurrently(workers, func(i int) {
			for n := range events { // every worker receives every event
				o := &order{}
				opts := mongostore.UpdateOptions{EventID: fmt.Sprint("ev-", (n+i*5)%events), Create: true}
				_, err := b.store.Update(t.Context(), "o-1", o, opts, incrementAndEmit(o))
				assertNoError(t, err)
			}
		})
		o := b.load(t, "o-1")
		require.Equal(t, events, o.Total)
		require.EqualValues(t, events, o.Version)
		require.Len(t, arrayValues(t, b.doc(t, "o-1"), "outbox"), events)
	},

	"RejectsFnThatChangesIDOrVersion": func(t *testing.T, b *bundle) {
		b.create(t, "a")
		b.create(t, "b")
		for name, c := range map[string]struct {
			id     string
			change func(o *order)
		}{
			"ID to an existing ID":           {"a", func(o *order) { o.ID = "b" }},
			"ID to an unused ID":             {"a", func(o *order) { o.ID = "new" }},
			"Version":                        {"a", func(o *order) { o.Version++ }},
			"whole Header":                   {"a", func(o *order) { *o = *newOrder("a") }},
			"ID on create":                   {"new", func(o *order) { o.ID = "other" }},
			"Version on create":              {"new", func(o *order) { o.Version = 1 }},
			"ID to an existing ID on create": {"new", func(o *order) { o.ID = "b" }},
		} {
			runs := 0
			var o order
			_, err := b.store.Update(longDeadline(t), c.id, &o, mongostore.UpdateOptions{Create: true}, func(*mongostore.Changes) error {
				runs++
				c.change(&o)
				return nil
			})
			require.ErrorIs(t, err, mongostore.ErrInvalid, name)
			require.Equal(t, 1, runs, name)
		}
		require.Equal(t, []string{"a", "b"}, b.list(t, mongostore.ListOptions{}))
		require.EqualValues(t, 1, b.load(t, "a").Version)
		require.EqualValues(t, 1, b.load(t, "b").Version)
	},
}
