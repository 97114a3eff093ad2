package store_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// exerciseDelete checks that Delete removes an execution with its entries, and only at the given version.
func exerciseDelete(t *testing.T, h *harness) {
	run(t, h.withoutIndexes, deleteTests)
}

var deleteTests = tests{
	"RemovesExecutionAndPendingEntries": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", b.allChanges("ev-1"))
		other := emit("for o-1")
		other.Emits[0].TargetID = "o-1"
		b.create(t, "o-2", other)
		_, err := b.counters.InsertOne(t.Context(), d("_id", "trace:o-1", "n", 4)) // harel's trace counter
		require.NoError(t, err)
		require.NoError(t, b.store.Delete(t.Context(), "o-1", 1))
		require.Equal(t, []string{"o-2"}, b.list(t, mongostore.ListOptions{}))
		require.Len(t, b.outbox(t, 0), 1, "another execution's event for the deleted one is kept")
		require.Empty(t, b.spawns(t, 0))
		require.Empty(t, b.dueTimers(t, 1e10, 0))
		require.Zero(t, b.counter(t, "trace:o-1"))
		require.NotZero(t, b.counter(t, "outbox"))
		require.ErrorIs(t, b.store.Load(t.Context(), "o-1", &order{}), mongostore.ErrNotFound)
	},

	"ReturnsErrConflictForWrongVersion": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1")
		b.commit(t, o, mongostore.Changes{})
		for _, version := range []int64{1, 3} {
			err := b.store.Delete(t.Context(), "o-1", version)
			requireConflict(t, err, mongostore.ConflictError{ExecutionID: "o-1", Expected: version, Actual: 2})
		}
		require.ErrorIs(t, b.store.Delete(t.Context(), "o-1", 0), mongostore.ErrConflict)
		require.EqualValues(t, 2, b.load(t, "o-1").Version)
	},

	"MissingExecutionReturnsErrNotFoundAndErrConflict": func(t *testing.T, b *bundle) {
		for _, version := range []int64{0, 1} {
			err := b.store.Delete(t.Context(), "unknown", version)
			requireConflict(t, err, mongostore.ConflictError{ExecutionID: "unknown", Expected: version})
		}
		b.appendTrace(t, "stub", d("n", 1))
		requireConflict(t, b.store.Delete(t.Context(), "stub", 1), mongostore.ConflictError{ExecutionID: "stub", Expected: 1})
	},

	"VersionZeroRemovesTraceStub": func(t *testing.T, b *bundle) {
		b.appendTrace(t, "stub", d("n", 1))
		require.NoError(t, b.store.Delete(t.Context(), "stub", 0))
		require.Zero(t, b.count(t))
		b.insert(t, d("_id", "damaged", "data", `{"id":"damaged"}`, "outbox", []any{}))
		require.Error(t, b.store.Delete(t.Context(), "damaged", 0), "a snapshot without a version is not a trace stub")
		require.Equal(t, 1, b.count(t))
	},

	"RejectsInvalidArguments": func(t *testing.T, b *bundle) {
		for _, id := range []string{"", "a\x00", "a\xff"} {
			requireInvalid(t, b.store.Delete(t.Context(), id, 1), "id")
		}
		requireInvalid(t, b.store.Delete(t.Context(), "o-1", -1), "version")
	},
}
