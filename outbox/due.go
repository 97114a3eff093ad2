package outbox

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// findDueHandlers returns the handlers that have a due delivery, and the earliest due time of the other
// handlers, capped at now plus within. It reads one index key per handler.
func (s *Store) findDueHandlers(ctx context.Context, handlers []string, within time.Duration) (due []string, next time.Time, err error) {
	now := s.now()
	next = now.Add(within)
	for chunk := range slices.Chunk(handlers, 500) { // a pipeline has at most 1,000 stages
		docs, err := s.aggregate(ctx, mapSlice(chunk, func(h string) bson.A {
			return bson.A{
				kv("$match", kv("handler", h, "due_at", kv("$lte", next))), kv("$sort", kv("due_at", 1)), kv("$limit", 1),
				kv("$project", kv("_id", 0, "handler", 1, "due_at", 1)),
			}
		})...)
		if err != nil {
			return due, next, err
		}
		for _, doc := range docs {
			if at := asTime(doc.Lookup("due_at")); at.After(now) {
				next = minTime(next, at)
			} else {
				due = append(due, asString(doc.Lookup("handler")))
			}
		}
	}
	return due, next, nil
}

// selectCandidates reads size due deliveries at offset skip and selects up to want of them to lease. Other
// claims in this process for the same handlers skip the selected deliveries until unreserve is called.
func (c *claimCall) selectCandidates(ctx context.Context, now time.Time, skip, size, want int) (_ []storedDelivery, p pageResult, unreserve func(), err error) {
	scan := c.scans.stateFor(c.opts.Handlers)
	select {
	case scan.selectSem <- struct{}{}:
		defer func() { <-scan.selectSem }()
	case <-ctx.Done():
		return nil, p, nil, ctx.Err()
	}
	reserved, from := scan.beginScan(c.wallClock(), now) // before the read, which may still see deliveries that other claims are leasing
	size += len(reserved)
	due, err := c.scanDue(ctx, scan, from, now, skip, size)
	if err != nil {
		return nil, p, nil, err
	}
	p.reachedEnd = len(due) < size
	due = slices.DeleteFunc(due, func(d storedDelivery) bool { return reserved[d.id] })
	chosen, err := c.selectClaimable(ctx, due, now)
	if err != nil {
		return nil, p, nil, err
	}
	p.numBlocked = len(due) - len(chosen)
	c.surplusExpiredIDs = nil
	if len(chosen) > want {
		chosen, c.surplusExpiredIDs, p.reachedEnd = chosen[:want], expiredLeaseIDs(chosen[want:]), false
	}
	return chosen, p, scan.reserve(chosen), nil
}

// scanDue returns up to want due deliveries of the claim's handlers, earliest first, and updates the
// low-water mark. It scans from the time from, and rescans from the start of the index if that finds too few.
func (c *claimCall) scanDue(ctx context.Context, scan *scanState, from, now time.Time, skip, want int) (due []storedDelivery, err error) {
	read := func(from time.Time) {
		when := kv("$lte", now)
		if !from.IsZero() {
			when = append(when, kv("$gte", from)...)
		}
		due, err = c.readDue(ctx, when, skip, want+1)
	}
	if read(from); err == nil && len(due) < want && !from.IsZero() {
		read(time.Time{})
	}
	switch {
	case c.firstAttemptsOnly: // keep the mark: the filtered scan did not see earlier retries
	case err != nil || len(due) <= want: // the scan failed or reached the end, so the next one starts from the beginning
		scan.setLowWater(time.Time{})
	case skip == 0:
		scan.setLowWater(minTime(due[0].dueAt, now.Add(-lowWaterMargin)))
	}
	return due[:min(len(due), want)], err
}

// readDue returns up to limit deliveries whose due_at matches when, at offset skip. If the handler IDs do not
// fit in one command, it merges the results of several.
func (c *claimCall) readDue(ctx context.Context, when bson.D, skip, limit int) (due []storedDelivery, err error) {
	groups, drop := splitNames(c.opts.Handlers), 0
	if len(groups) > 1 {
		skip, drop = 0, skip
	}
	for _, handlers := range groups {
		filter := kv("handler", in(handlers), "due_at", when)
		if c.firstAttemptsOnly {
			filter = append(filter, kv("attempts", 0)...)
		}
		docs, err := c.find(ctx, c.deliveries, filter,
			options.Find().SetSort(kv("due_at", 1, "_id", 1)).SetSkip(int64(skip)).SetLimit(int64(drop+limit)))
		if err != nil {
			return nil, err
		}
		due = append(due, mapSlice(docs, decodeDelivery)...)
	}
	slices.SortStableFunc(due, func(a, b storedDelivery) int { return a.dueAt.Compare(b.dueAt) })
	return due[min(drop, len(due)):min(drop+limit, len(due))], nil
}

// selectClaimable keeps the delivery with the lowest sequence number in each lane, and dead-letters damaged
// ones. For expired leases and requeued deliveries it also checks the lane before leasing. Ordering does not
// depend on that check, but it avoids repeatedly leasing a delivery that may stay blocked for long.
func (c *claimCall) selectClaimable(ctx context.Context, due []storedDelivery, now time.Time) ([]storedDelivery, error) {
	groupOf := func(d storedDelivery) string { return cmp.Or(d.lane, "\x00"+d.id) } // a delivery without a key forms its own group
	lowest := make(map[string]storedDelivery, len(due))
	for _, d := range due {
		if d.damageReason != "" {
			if err := c.buryDamaged(ctx, d); err != nil {
				return nil, err
			}
			continue
		}
		first, exists := lowest[groupOf(d)]
		locked := d.status == statusProcessing && c.locks.shouldSkip(d.id)
		if !locked && !c.leasedLanes[d.lane] && (!exists || d.sequence <= first.sequence) {
			lowest[groupOf(d)] = d
		}
	}
	var lanesToCheck []string
	for _, d := range lowest {
		if d.lane != "" && (d.status == statusProcessing || d.requeues > 0) {
			lanesToCheck = append(lanesToCheck, d.lane)
		}
	}
	views, err := c.readLanes(ctx, lanesToCheck)
	return slices.DeleteFunc(due, func(d storedDelivery) bool {
		v := views[d.lane]
		return d.damageReason != "" || lowest[groupOf(d)].id != d.id || v != nil && v.blockReasonFor(d, now) != notBlocked
	}), err
}

// claimScans tracks a low-water mark in the claim index for each set of handlers. Finished deliveries leave
// deleted keys at the start of the index, which the server steps over for minutes. Under load, each scan from
// the start would therefore be slower than the last.
type claimScans struct {
	mu         sync.Mutex
	byHandlers map[string]*scanState // keyed by the joined handler IDs
}

// scanState is shared by this process's claims for one set of handlers. They select candidates one at a time
// and skip each other's selections; otherwise all would compete for the earliest deliveries.
type scanState struct {
	selectSem chan struct{} // semaphore held while a claim selects candidates
	locks     lockTracker

	mu             *sync.Mutex     // points to claimScans.mu and guards the fields below
	reservedIDs    map[string]bool // IDs of deliveries with a lease write in flight
	lowWaterMark   time.Time       // no delivery is due before this time; zero if unknown
	earliestNewDue time.Time       // earliest due time that this process has written since the last scan began
	lastFullScan   time.Time       // when a claim last scanned from the start of the index

	windowStart                  time.Time // start of the current one-minute counting window
	windowCount, prevWindowCount int       // candidates selected in the current and previous window
}

const (
	fullScanInterval        = time.Second // the mark misses deliveries that other processes make due
	lowWaterMargin          = time.Second // a transaction that commits late adds deliveries with past due times
	minClaimRateForLowWater = 1000        // candidates per minute; fewer leave too few deleted keys to matter
	maxScanStates           = 1000        // one per set of handlers
)

// stateFor returns the scan state for a set of handlers, creating it if necessary.
func (f *claimScans) stateFor(handlers []string) *scanState {
	f.mu.Lock()
	defer f.mu.Unlock()
	key := strings.Join(handlers, ":")
	m := f.byHandlers[key]
	if m == nil {
		if f.byHandlers == nil || len(f.byHandlers) == maxScanStates {
			f.byHandlers = map[string]*scanState{}
		}
		m = &scanState{selectSem: make(chan struct{}, 1), mu: &f.mu, reservedIDs: map[string]bool{}}
		f.byHandlers[key] = m
	}
	return m
}

// beginScan returns the IDs reserved by other claims and the due time to scan from (zero for a full scan).
func (m *scanState) beginScan(wallTime, now time.Time) (reserved map[string]bool, from time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.earliestNewDue = now
	if wallTime.Sub(m.windowStart) >= time.Minute {
		m.windowStart, m.windowCount, m.prevWindowCount = wallTime, 0, m.windowCount
	}
	if wallTime.Sub(m.lastFullScan) >= fullScanInterval || max(m.windowCount, m.prevWindowCount) < minClaimRateForLowWater {
		m.lastFullScan, m.lowWaterMark = wallTime, time.Time{}
	}
	return maps.Clone(m.reservedIDs), m.lowWaterMark
}

// setLowWater records the due time from which the next claim scans. Zero means the start of the index.
func (m *scanState) setLowWater(first time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.lowWaterMark = minTime(first, m.earliestNewDue)
}

// reserve hides candidates from other claims in this process until unreserve is called.
func (m *scanState) reserve(candidates []storedDelivery) (unreserve func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.windowCount += len(candidates)
	for _, d := range candidates {
		m.reservedIDs[d.id] = true
	}
	return func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		for _, d := range candidates {
			delete(m.reservedIDs, d.id)
		}
	}
}

// lowerMarks moves every low-water mark back to cover deliveries that this process has made due at the given
// times. A zero time means that the due time is unknown.
func (f *claimScans) lowerMarks(dues ...time.Time) {
	if len(dues) == 0 {
		return
	}
	first := slices.MinFunc(dues, time.Time.Compare)
	if first.IsZero() {
		first = time.UnixMilli(0) // no delivery is due before the epoch
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, m := range f.byHandlers {
		m.lowWaterMark, m.earliestNewDue = minTime(m.lowWaterMark, first), minTime(m.earliestNewDue, first)
	}
}

func minTime(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}
