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

// findDueHandlers returns the handlers that have a due delivery. next is the earliest due time of the other
// handlers' deliveries, but no later than the duration within from now. It reads one index key per handler.
func (s *Store) findDueHandlers(ctx context.Context, handlers []string, within time.Duration) (due []string, next time.Time, err error) {
	now := s.now()
	next = now.Add(within)
	for chunk := range slices.Chunk(handlers, 500) { // a pipeline has at most 1,000 stages
		docs, err := s.aggregateDeliveries(ctx, mapSlice(chunk, func(h string) bson.A {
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
func (c *claimCall) selectCandidates(ctx context.Context, now time.Time, skip, size, want int) (_ []storedDelivery, p claimPageResult, unreserve func(), err error) {
	scan := c.claimScans.stateForHandlers(c.opts.Handlers)
	select {
	case scan.selectionSemaphore <- struct{}{}:
		defer func() { <-scan.selectionSemaphore }()
	case <-ctx.Done():
		return nil, p, nil, ctx.Err()
	}
	reserved, from := scan.beginScan(c.wallClock(), now) // must precede the read, which may still return deliveries that other claims are leasing
	size += len(reserved)
	due, err := c.scanDue(ctx, scan, from, now, skip, size)
	if err != nil {
		return nil, p, nil, err
	}
	p.isLastPage = len(due) < size
	due = slices.DeleteFunc(due, func(d storedDelivery) bool { return reserved[d.id] })
	chosen, err := c.selectClaimable(ctx, due, now)
	if err != nil {
		return nil, p, nil, err
	}
	p.numBlockedDeliveries = len(due) - len(chosen)
	c.expiredLeaseIDsOverLimit = nil
	if len(chosen) > want {
		chosen, c.expiredLeaseIDsOverLimit, p.isLastPage = chosen[:want], expiredLeaseIDs(chosen[want:]), false
	}
	return chosen, p, scan.reserveCandidates(chosen), nil
}

// scanDue returns up to want due deliveries of the claim's handlers, earliest first, and records where the
// next scan can start. It starts at the due time from, and rescans the whole index if that finds too few.
func (c *claimCall) scanDue(ctx context.Context, scan *claimScanState, from, now time.Time, skip, want int) (due []storedDelivery, err error) {
	read := func(from time.Time) {
		when := kv("$lte", now)
		if !from.IsZero() {
			when = append(when, kv("$gte", from)...)
		}
		due, err = c.readDuePage(ctx, when, skip, want+1)
	}
	if read(from); err == nil && len(due) < want && !from.IsZero() {
		read(time.Time{})
	}
	switch {
	case c.firstAttemptsOnly: // this scan filtered out retries, which may be due earlier, so it must not move the next scan's start
	case err != nil || len(due) <= want: // the scan failed or reached the end, so the next one starts from the beginning
		scan.setScanStart(time.Time{})
	case skip == 0:
		scan.setScanStart(minTime(due[0].dueAt, now.Add(-scanStartSafetyMargin)))
	}
	return due[:min(len(due), want)], err
}

// readDuePage returns up to limit deliveries whose due_at matches the condition when, starting at offset
// skip. If the handler IDs do not fit in one command, it merges the results of several commands.
func (c *claimCall) readDuePage(ctx context.Context, when bson.D, skip, limit int) (due []storedDelivery, err error) {
	groups, drop := splitIntoCommandBatches(c.opts.Handlers), 0
	if len(groups) > 1 {
		skip, drop = 0, skip
	}
	for _, handlers := range groups {
		filter := kv("handler", inCondition(handlers), "due_at", when)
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

// selectClaimable keeps the earliest delivery of each handler and key, and dead-letters damaged deliveries.
// It also drops an expired or requeued delivery if another delivery of its key blocks it. Ordering does not
// depend on that early check, which only avoids leasing and releasing the same blocked delivery repeatedly.
func (c *claimCall) selectClaimable(ctx context.Context, due []storedDelivery, now time.Time) ([]storedDelivery, error) {
	groupOf := func(d storedDelivery) string { return cmp.Or(d.orderingLane, "\x00"+d.id) } // a delivery without a key forms its own group
	lowest := make(map[string]storedDelivery, len(due))
	for _, d := range due {
		if d.malformedReason != "" {
			if err := c.deadLetterMalformed(ctx, d); err != nil {
				return nil, err
			}
			continue
		}
		first, exists := lowest[groupOf(d)]
		locked := d.status == statusProcessing && c.lockedDeliveries.shouldSkip(d.id)
		if !locked && !c.lanesWithLeasedDelivery[d.orderingLane] && (!exists || d.sequence <= first.sequence) {
			lowest[groupOf(d)] = d
		}
	}
	var lanesToCheck []string
	for _, d := range lowest {
		if d.orderingLane != "" && (d.status == statusProcessing || d.requeueCount > 0) {
			lanesToCheck = append(lanesToCheck, d.orderingLane)
		}
	}
	views, err := c.readLanes(ctx, lanesToCheck)
	return slices.DeleteFunc(due, func(d storedDelivery) bool {
		v := views[d.orderingLane]
		return d.malformedReason != "" || lowest[groupOf(d)].id != d.id || v != nil && v.blockReasonFor(d, now) != notBlocked
	}), err
}

// claimScanRegistry remembers, for each set of handlers, the due time at which claims can start scanning the
// index. Finished deliveries leave deleted keys at the start of the index, which the server steps over for
// minutes. Under load, each scan from the very start would therefore be slower than the last.
type claimScanRegistry struct {
	mu                sync.Mutex
	stateByHandlerSet map[string]*claimScanState // keyed by the joined handler IDs
}

// claimScanState is shared by this process's claims for one set of handlers. The claims select deliveries one
// at a time and skip each other's selections; otherwise all would compete for the earliest deliveries.
type claimScanState struct {
	selectionSemaphore chan struct{} // semaphore held while a claim selects candidates
	lockedDeliveries   lockedDeliveryTracker

	mu                            *sync.Mutex     // points to claimScanRegistry.mu and guards the fields below
	idsBeingLeased                map[string]bool // IDs of deliveries with a lease write in flight
	scanStartDueAt                time.Time       // scans start at this due time because no delivery is due earlier; zero if unknown
	earliestDueAtWrittenSinceScan time.Time       // earliest due time that this process has written since the last scan began
	lastFullScanAt                time.Time       // when a claim last scanned from the start of the index

	rateWindowStart                        time.Time // start of the current one-minute counting window
	selectedInWindow, selectedInPrevWindow int       // deliveries selected in the current and previous window
}

const (
	fullIndexScanInterval            = time.Second // a scan that skips the start of the index can miss deliveries that other processes make due
	scanStartSafetyMargin            = time.Second // scans start at least this far in the past, because a slow transaction adds deliveries with past due times
	minClaimsPerMinuteForPartialScan = 1000        // below this rate, too few deleted index keys build up to slow down a full scan
	maxCachedScanStates              = 1000        // limits how many distinct sets of handlers are remembered
)

// stateForHandlers returns the scan state for a set of handlers, creating it if necessary.
func (f *claimScanRegistry) stateForHandlers(handlers []string) *claimScanState {
	f.mu.Lock()
	defer f.mu.Unlock()
	key := strings.Join(handlers, ":")
	m := f.stateByHandlerSet[key]
	if m == nil {
		if f.stateByHandlerSet == nil || len(f.stateByHandlerSet) == maxCachedScanStates {
			f.stateByHandlerSet = map[string]*claimScanState{}
		}
		m = &claimScanState{selectionSemaphore: make(chan struct{}, 1), mu: &f.mu, idsBeingLeased: map[string]bool{}}
		f.stateByHandlerSet[key] = m
	}
	return m
}

// beginScan returns the IDs of the deliveries that other claims are leasing, and the due time at which to
// start scanning (zero for a full scan).
func (m *claimScanState) beginScan(wallTime, now time.Time) (reserved map[string]bool, from time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.earliestDueAtWrittenSinceScan = now
	if wallTime.Sub(m.rateWindowStart) >= time.Minute {
		m.rateWindowStart, m.selectedInWindow, m.selectedInPrevWindow = wallTime, 0, m.selectedInWindow
	}
	if wallTime.Sub(m.lastFullScanAt) >= fullIndexScanInterval || max(m.selectedInWindow, m.selectedInPrevWindow) < minClaimsPerMinuteForPartialScan {
		m.lastFullScanAt, m.scanStartDueAt = wallTime, time.Time{}
	}
	return maps.Clone(m.idsBeingLeased), m.scanStartDueAt
}

// setScanStart records the due time from which the next claim scans. Zero means the start of the index.
func (m *claimScanState) setScanStart(first time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.scanStartDueAt = minTime(first, m.earliestDueAtWrittenSinceScan)
}

// reserveCandidates hides candidates from other claims in this process until unreserve is called.
func (m *claimScanState) reserveCandidates(candidates []storedDelivery) (unreserve func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.selectedInWindow += len(candidates)
	for _, d := range candidates {
		m.idsBeingLeased[d.id] = true
	}
	return func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		for _, d := range candidates {
			delete(m.idsBeingLeased, d.id)
		}
	}
}

// rewindScanStarts makes later claims start scanning early enough to find deliveries that this process has
// made due at the given times. A zero time means that the due time is unknown.
func (f *claimScanRegistry) rewindScanStarts(dues ...time.Time) {
	if len(dues) == 0 {
		return
	}
	first := slices.MinFunc(dues, time.Time.Compare)
	if first.IsZero() {
		first = time.UnixMilli(0) // no delivery is due before the epoch
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, m := range f.stateByHandlerSet {
		m.scanStartDueAt, m.earliestDueAtWrittenSinceScan = minTime(m.scanStartDueAt, first), minTime(m.earliestDueAtWrittenSinceScan, first)
	}
}

func minTime(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}
