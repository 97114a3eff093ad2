package scanbound_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/storage/scanbound"
)

var (
	now    = time.Unix(1_800_000_000, 0)
	oldDue = now.Add(-time.Hour)
)

// scanning returns a bound whose claimer has taken the given number of leases, and has begun a scan.
func scanning(leases int) *scanbound.Bound {
	b := new(scanbound.Bound)
	b.CountLeases(leases)
	b.BeginScan(now, now)
	return b
}

func TestOnlyBusyClaimerHasBound(t *testing.T) {
	t.Parallel()
	for leases, want := range map[int]time.Time{scanbound.MinLeasesPerMinute - 1: {}, scanbound.MinLeasesPerMinute: oldDue} {
		b := scanning(leases)
		b.Advance(oldDue)
		require.Equal(t, want, b.BeginScan(now, now))
		later := now.Add(time.Minute)
		b.BeginScan(later, now)
		b.Advance(oldDue)
		require.Zero(t, b.BeginScan(later, now), "a minute has passed without leases")
	}
}

func TestBoundExpiresAlthoughItAdvances(t *testing.T) {
	t.Parallel()
	b := scanning(scanbound.MinLeasesPerMinute)
	b.Advance(now)
	require.Equal(t, now.Add(-time.Second), b.BeginScan(now.Add(scanbound.Lifetime-1), now), "a bound leaves time for commits in flight")
	b.Advance(now)
	require.Zero(t, b.BeginScan(now.Add(scanbound.Lifetime), now))
	require.Zero(t, b.BeginScan(now.Add(scanbound.Lifetime), now), "no scan from the start has succeeded")
}

func TestScanCannotAdvancePastWorkThatWasIncludedMeanwhile(t *testing.T) {
	t.Parallel()
	b := scanning(scanbound.MinLeasesPerMinute)
	b.Include(oldDue)
	b.Advance(now)
	require.Equal(t, oldDue, b.BeginScan(now, now))
}
