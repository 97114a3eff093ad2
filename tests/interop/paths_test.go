package interop

import (
	"math"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// testTimerPaths checks that harel and mongostore identify a timer by the same path. Paths that mongostore
// must escape are scheduled only by harel, which would read the escaped form as a different path. Real state
// machines have no such paths.
func testTimerPaths(t *testing.T, b *fixture) {
	const at = subMicrosecondTime
	commonPaths := []string{"A", "A.B", "A.B.C", "@ttl", "a state", ".a", "a..b", "ä.ö", "A:0", strings.Repeat("long.", 200)}
	harelPaths := append([]string{"$x", "$a.b", "\uFF3C", "\uFF3Cq.r"}, commonPaths...)
	timers := []harelTimer{}
	for _, path := range harelPaths {
		timers = append(timers, harelTimer{"schedule", path, at})
	}
	b.harel.commit(harelCommit{Data: `{"id":"from-harel","definition_id":"D"}`, Timers: timers})
	b.requireTimersBothWays(t, "from-harel", len(harelPaths))

	exe := &Execution{Header: mongostore.Header{ID: "from-go", DefinitionID: "D", Status: "RUNNING"}}
	var ops []mongostore.TimerOp
	for _, path := range commonPaths {
		ops = append(ops, mongostore.TimerOp{Path: path, FireAt: TimeOf(at)})
	}
	_, err := b.store.Commit(t.Context(), exe, mongostore.Changes{Timers: ops})
	require.NoError(t, err)
	b.requireTimersBothWays(t, "from-go", len(commonPaths))
	b.damage.requireNone(t)
}

// requireTimersBothWays reschedules each timer from Go, checks that this creates no duplicate, and then
// removes the timer with a commit, with DeleteTimer or through harel.
func (b *fixture) requireTimersBothWays(t *testing.T, id string, count int) {
	t.Helper()
	_, err := b.store.Adopt(t.Context())
	require.NoError(t, err)
	due := b.requireSameTimers(t, farFuture)
	require.Len(t, due, count)
	exe := b.load(t, id)
	for i, timer := range due {
		later := timer.FireAt.Add(time.Minute)
		ops := []mongostore.TimerOp{{Path: timer.Path, FireAt: later}}
		_, err := b.store.Commit(t.Context(), exe, mongostore.Changes{Timers: ops})
		require.NoError(t, err)
		in, err := b.store.Inspect(t.Context(), id)
		require.NoError(t, err)
		require.Len(t, in.Timers, count-i, "rescheduling %q must not duplicate the timer", timer.Path)
		require.Equal(t, Seconds(later), Seconds(in.Timers[len(in.Timers)-1].FireAt))
		barely := TimeOf(math.Nextafter(Seconds(later), farFuture))
		for _, other := range []time.Time{timer.FireAt, barely, later.Add(time.Hour)} {
			missed := mongostore.Timer{ExecutionID: id, Path: timer.Path, FireAt: other}
			require.NoError(t, b.store.DeleteTimer(t.Context(), missed), "DeleteTimer with another FireAt must be a no-op")
		}

		switch i % 3 {
		case 0:
			_, err = b.store.Commit(t.Context(), exe, mongostore.Changes{Timers: []mongostore.TimerOp{{Path: timer.Path, Cancel: true}}})
			require.NoError(t, err)
		case 1:
			require.NoError(t, b.store.DeleteTimer(t.Context(), in.Timers[len(in.Timers)-1]))
		case 2:
			b.deleteTimerInHarel(t, in.Timers[len(in.Timers)-1])
		}
		in, err = b.store.Inspect(t.Context(), id)
		require.NoError(t, err)
		require.Len(t, in.Timers, count-i-1)
	}
}

// deleteTimerInHarel finds the timer by its fire time and deletes it under harel's name for its path.
func (b *fixture) deleteTimerInHarel(t *testing.T, timer mongostore.Timer) {
	t.Helper()
	for _, d := range b.harel.dueTimers(farFuture) {
		at, err := d.FireAt.Float64()
		require.NoError(t, err)
		if d.ID == timer.ExecutionID && at == Seconds(timer.FireAt) {
			b.harel.deleteTimer(d.ID, d.Path, d.FireAt)
			return
		}
	}
	t.Fatalf("harel does not list timer %s", timer.EntryID())
}

// testTraceBeforeFirstCommit checks that a trace appended before the first commit, by harel or Go, creates a
// document that neither can load as an execution yet.
func testTraceBeforeFirstCommit(t *testing.T, b *fixture) {
	b.harel.call("append_trace", args{"id": "from-harel", "step": args{"event_kind": "early"}}, nil)
	require.NoError(t, b.store.AppendTrace(t.Context(), "from-go", bson.D{{Key: "event_kind", Value: "early"}}))
	require.Empty(t, b.list(t, mongostore.ListOptions{}))
	for _, id := range []string{"from-harel", "from-go"} {
		require.ErrorIs(t, b.store.Load(t.Context(), id, &Execution{}), mongostore.ErrNotFound)
		require.Error(t, b.harel.tryCall("load", args{"id": id}, nil))
		exe := &Execution{Header: mongostore.Header{ID: id, DefinitionID: "D", Status: "RUNNING"}}
		res, err := b.store.Commit(t.Context(), exe, mongostore.Changes{Trace: bson.D{{Key: "event_kind", Value: "first"}}})
		require.NoError(t, err)
		require.EqualValues(t, 1, res.Version)
		requireSameSnapshot(t, encodeSnapshot(t, exe), b.harel.load(id))
		require.Len(t, b.requireSameTrace(t, id), 2)
	}
	requireSameRows(t, b.harel.list(nil), b.list(t, mongostore.ListOptions{}))
	b.damage.requireNone(t)
}
