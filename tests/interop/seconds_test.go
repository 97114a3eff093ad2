package interop

import (
	"fmt"
	"math"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// subMicrosecondTime is a value from Python's time.time() that is not a whole number of microseconds.
const subMicrosecondTime = 1746053379.0389447

func TestTimeConversionIsLossless(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	for range 100_000 {
		s := 1.6e9 + 0.6e9*random.Float64()
		require.Equal(t, s, Seconds(TimeOf(s)))
		at := time.UnixMicro(int64(s * 1e6))
		require.Equal(t, float64(at.UnixMicro())/1e6, Seconds(at))
	}
	require.NotEqual(t, subMicrosecondTime, Seconds(TimeOf(subMicrosecondTime).Round(time.Microsecond)))
}

// testTimerPrecision checks that a timer scheduled by harel is due in Go at exactly its time and no earlier,
// and that rescheduling it from Go stores the same double.
func testTimerPrecision(t *testing.T, b *fixture) {
	const count = 40
	random := rand.New(rand.NewPCG(3, 4))
	timers := []harelTimer{{"schedule", "n.0", subMicrosecondTime}}
	for i := 1; i < count; i++ {
		timers = append(timers, harelTimer{"schedule", fmt.Sprintf("n.%d", i), 1.8e9 + 1e8*random.Float64()})
	}
	b.harel.commit(harelCommit{Data: `{"id":"timed","definition_id":"D"}`, Timers: timers})
	_, err := b.store.Adopt(t.Context())
	require.NoError(t, err)
	armed := map[string]float64{}
	for _, timer := range timers {
		armed[timer.Path] = timer.FireAt
	}

	due := b.requireSameTimers(t, farFuture)
	require.Len(t, due, count)
	for i, timer := range due {
		require.Equal(t, armed[timer.Path], Seconds(timer.FireAt), timer.Path)
		found, err := b.store.DueTimers(t.Context(), timer.FireAt, 0)
		require.NoError(t, err)
		require.Equal(t, due[:i+1], found, "a timer must be due at exactly its FireAt")
		found, err = b.store.DueTimers(t.Context(), TimeOf(math.Nextafter(Seconds(timer.FireAt), 0)), 0)
		require.NoError(t, err)
		require.Len(t, found, i, "a timer must not be due before its FireAt")
	}

	theirs := b.harel.dueTimers(farFuture)
	b.rescheduleTimers(t, "timed", due)
	require.ElementsMatch(t, theirs, b.harel.dueTimers(farFuture))
	require.Equal(t, due, b.requireSameTimers(t, farFuture))
	in, err := b.store.Inspect(t.Context(), "timed")
	require.NoError(t, err)
	require.ElementsMatch(t, due, in.Timers)
	b.damage.requireNone(t)
}

// rescheduleTimers cancels the timers in one commit and schedules them again in the next, so that the stored
// values are written by Go.
func (b *fixture) rescheduleTimers(t *testing.T, id string, timers []mongostore.Timer) {
	t.Helper()
	exe := b.load(t, id)
	var cancel, arm []mongostore.TimerOp
	for _, timer := range timers {
		cancel = append(cancel, mongostore.TimerOp{Path: timer.Path, Cancel: true})
		arm = append(arm, mongostore.TimerOp{Path: timer.Path, FireAt: timer.FireAt})
	}
	for _, ops := range [][]mongostore.TimerOp{cancel, arm} {
		_, err := b.store.Commit(t.Context(), exe, mongostore.Changes{Timers: ops})
		require.NoError(t, err)
	}
	require.Len(t, keysOf(t, b.documents(t)[id].Lookup("timers").Document()), len(timers))
}

// testGoReschedulesTTL checks that harel's engine still expires an execution after Go has rescheduled its ttl
// timer, which requires the timer's time to equal expires_at exactly. Legacy snapshots have no expires_at and
// never expire.
func testGoReschedulesTTL(t *testing.T, b *fixture) {
	b.harel.call("start_sessions", args{"times": 8}, nil)
	_, err := b.store.Adopt(t.Context())
	require.NoError(t, err)
	due := b.requireSameTimers(t, farFuture)
	require.Len(t, due, 8)
	for i, timer := range due {
		require.Equal(t, ttlPath, timer.Path)
		if i%2 == 0 {
			in, err := b.store.Inspect(t.Context(), timer.ExecutionID)
			require.NoError(t, err)
			timer = in.Timers[0]
		}
		b.rescheduleTimers(t, timer.ExecutionID, []mongostore.Timer{timer})
		snapshot := b.load(t, timer.ExecutionID)
		if b.layout == "harel" {
			expires, err := snapshot.ExpiresAt.Float64()
			require.NoError(t, err)
			require.Equal(t, expires, b.documents(t)[timer.ExecutionID].Lookup("timers", ttlPath).Double())
		}
	}
	b.harel.call("expire_sessions", nil, nil)
	for _, timer := range due {
		exe := b.load(t, timer.ExecutionID)
		require.Equal(t, b.expectedState("session-expired", finalStates), executionState{exe.Status, exe.ActivePath, exe.Outcome}, timer.ExecutionID)
	}
	b.damage.requireNone(t)
}
