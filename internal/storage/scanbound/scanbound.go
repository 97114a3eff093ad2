// Package scanbound keeps claims fast under sustained load.
//
// A claim scans an index that is sorted by due time. Finished work leaves deleted keys at the start of that index, and the server
// steps over each of them until its next checkpoint. A busy claimer therefore starts its scans at a lower [Bound]. The bound
// expires every second, so that work which has appeared below it is found.
//
//	from := bound.BeginScan(time.Now(), now)
//	// Scan the due times from "from" to now, and lease n results.
//	bound.Advance(firstDueTime)
//	bound.CountLeases(n)
package scanbound

import (
	"sync"
	"time"
)

const (
	// MinLeasesPerMinute is the lowest rate of leases at which scans use a bound. At a lower rate, the deleted keys cost so little that
	// a bound is not worth the delay that it can cause.
	MinLeasesPerMinute = 1000
	// Lifetime is how long scans may omit the start of the index.
	Lifetime = time.Second

	// margin is the minimum distance of a bound from the present. A commit becomes visible a little after the due time that it stores,
	// so scans from a more recent bound would miss new work.
	margin = time.Second
)

// Bound is the due time at which the scans of one claimer start. The zero time stands for the start of the index.
// The zero value is ready for use. It is safe for concurrent use, but scans must not overlap.
type Bound struct {
	mu        sync.Mutex
	from      time.Time
	ceiling   time.Time // the highest bound that the current scan may set
	expiresAt time.Time // by the system's clock, because a test's clock may stand still

	minuteStart                        time.Time // by the system's clock
	leasesThisMinute, leasesLastMinute int
}

// CountLeases records that the claimer has taken n leases, each of which will leave a deleted key.
func (b *Bound) CountLeases(n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.leasesThisMinute += n
}

// BeginScan returns the bound for a scan of the work that is due at now.
func (b *Bound) BeginScan(systemTime, now time.Time) time.Time {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.ceiling = now.Add(-margin)
	if systemTime.Sub(b.minuteStart) >= time.Minute {
		b.minuteStart = systemTime
		b.leasesLastMinute = b.leasesThisMinute
		b.leasesThisMinute = 0
	}
	if max(b.leasesThisMinute, b.leasesLastMinute) < MinLeasesPerMinute {
		b.from = time.Time{}
		b.ceiling = time.Time{}
	}
	if b.from.IsZero() || !systemTime.Before(b.expiresAt) {
		b.from = time.Time{}
		b.expiresAt = systemTime.Add(Lifetime)
	}
	return b.from
}

// Advance records that the current scan has found no work that is due before the given time, so that the next scan can start there. A
// scan that has skipped any work above its bound must not call Advance, because later scans would then miss that work until the bound
// expires.
func (b *Bound) Advance(first time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.from = earlier(first, b.ceiling)
}

// Include makes the next scan find work with the given due time, even if the current scan has missed it.
func (b *Bound) Include(due time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.from = earlier(b.from, due)
	b.ceiling = earlier(b.ceiling, due)
}

// Reset makes the next scan begin at the start of the index.
func (b *Bound) Reset() { b.Include(time.Time{}) }

// Current returns the bound, and when it expires by the system's clock.
func (b *Bound) Current() (from, expiresAt time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.from, b.expiresAt
}

func earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}
