package limits

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestStartsAreRoundedUp(t *testing.T) {
	for _, c := range []struct{ per, at, want time.Duration }{
		{32 * time.Second, 0, 0},
		{32 * time.Second, time.Nanosecond, time.Second},
		{32 * time.Second, time.Second, time.Second},
		{32 * time.Second, time.Second + time.Microsecond, 2 * time.Second},
		{time.Hour, time.Minute, 112500 * time.Millisecond},
		{time.Nanosecond, time.Microsecond, time.Millisecond},
	} {
		s := startCountsByTime(nil).add(1, epoch.Add(c.at), c.per)
		require.Equal(t, epoch.Add(c.want+c.per), expiryOfStart(s.latestTime(), c.per).UTC(), "%+v", c)
	}
}

func TestStartsShareAnEntryAlsoIfTheClockGoesBack(t *testing.T) {
	var s startCountsByTime
	for _, millis := range []time.Duration{1, 1000, -3000, 1001} {
		s = s.add(1, epoch.Add(millis*time.Millisecond), 32*time.Second)
	}
	require.Equal(t, startCountsByTime{{epoch.UnixMilli() + 1000, 3}, {epoch.UnixMilli() + 1001, 1}}, s)
	require.Equal(t, 4, s.count())
}

func TestStartCountsUntilItsFirstExpiry(t *testing.T) {
	for _, per := range []time.Duration{time.Microsecond, 1500 * time.Microsecond, time.Second, time.Hour} {
		q, s := Quota{Rate: 1, Per: per}, startCountsByTime(nil).add(1, epoch.Add(time.Microsecond), per)
		expiry := s.firstExpiry(per)
		require.Equal(t, s, s.countedBy(expiry.Add(-time.Millisecond), q), per)
		require.Empty(t, s.countedBy(expiry, q), per)
		require.Empty(t, s.countedBy(epoch, Quota{}), "the rate was removed")
	}
}

func TestShortenedPeriodLowersStartsThatWereRoundedUpTooFar(t *testing.T) {
	now, q := epoch.Add(time.Second), Quota{Rate: 1, Per: 32 * time.Second}
	lowered := startCountsByTime{{endOfBucket(now.UnixMilli(), 32*time.Hour), 1}}.countedBy(now, q)
	require.Equal(t, startCountsByTime{{now.UnixMilli(), 1}}, lowered)
	require.Equal(t, now.Add(q.Per), lowered.firstExpiry(q.Per))

	byFasterClock := startCountsByTime(nil).add(1, now.Add(maxClockSkew), q.Per)
	require.Equal(t, byFasterClock, byFasterClock.countedBy(now, q))
}

func TestChangesOfTheQuotaForgetNoStart(t *testing.T) {
	random := rand.New(rand.NewPCG(mongotest.Seed(t), 0))
	quotas := []Quota{{Rate: 1, Per: time.Hour}, {Rate: 1, Per: 50 * time.Minute}, {Rate: 1, Per: time.Minute}, {Concurrency: -1}}
	var s startCountsByTime
	var begun []time.Time
	for now, q := epoch, quotas[0]; len(begun) < 10_000; now = now.Add(time.Duration(random.Int64N(int64(4 * time.Second)))) {
		if random.IntN(300) == 0 {
			q = quotas[random.IntN(len(quotas))]
		}
		s, begun = s.compacted(now, q, time.Hour).add(1, now, cmp.Or(q.Per, time.Hour)), append(begun, now)
		expired, _ := slices.BinarySearchFunc(begun, now.Add(1-q.Per), time.Time.Compare)
		require.GreaterOrEqual(t, s.countedBy(now, q).count(), len(begun)-expired)
		require.LessOrEqual(t, len(s), 2*(startBucketsPerPeriod+2))
	}
}

func TestNoPeriodHasMoreStartsThanTheRate(t *testing.T) {
	random := rand.New(rand.NewPCG(mongotest.Seed(t), 0))
	for _, per := range []time.Duration{10 * time.Millisecond, 95 * time.Millisecond, time.Second, 10 * time.Second, 24 * time.Hour} {
		for _, rate := range []int{1, 7, 200} {
			const periods = 20
			var s startCountsByTime
			var begun []time.Time
			q, step := Quota{Rate: rate, Per: per}, int64(per)/100
			for now := epoch; now.Before(epoch.Add(periods * per)); now = now.Add(time.Duration(random.Int64N(step))) {
				s = s.countedBy(now, q)
				for range min(q.freeSlots(quotaUsage{recentStarts: s.count()}), 1+random.IntN(3)) {
					s, begun = s.add(1, now, per), append(begun, now)
				}
				if per >= time.Second && len(s) > startBucketsPerPeriod+2 {
					require.FailNow(t, "too many entries", "%d for %+v", len(s), q)
				}
			}
			for i, at := range begun[rate:] {
				require.GreaterOrEqual(t, at.Sub(begun[i]), per, "%+v", q)
			}
			require.GreaterOrEqual(t, len(begun), rate*periods*9/10, "rounding must cost little of %+v", q)
		}
	}
}
