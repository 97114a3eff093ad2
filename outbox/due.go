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

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/sharding"
	"github.com/execstore/mongostore/internal/storage/scanbound"
)

// findDueHandlers returns the handlers that have a due delivery. The result next is the earliest due time among the
// other handlers, or now+lookahead if that is earlier. The cost does not depend on the number of deliveries.
func (s *Store) findDueHandlers(ctx context.Context, p *poller, handlers []string, lookahead time.Duration) (due []string, next time.Time, err error) {
	now := s.now()
	next = now.Add(lookahead)
	if err := s.requireTopology(ctx); err != nil {
		return nil, next, err
	}
	docs, err := s.queries().readEarliestDue(ctx, p, handlers, next)
	for _, doc := range docs {
		if at := asTime(doc.Lookup("due_at")); at.After(now) {
			next = minTime(next, at)
		} else {
			due = append(due, rawbson.String(doc.Lookup("handler")))
		}
	}
	return due, next, err
}

// selectDeliveriesToLease reads one page of due deliveries and picks the ones to lease. Until unreserve is called,
// this process's other claims for the same handlers skip the picked deliveries.
func (c *claimOperation) selectDeliveriesToLease(ctx context.Context, now time.Time, skip, size, want int) (_ []storedDelivery, p claimPageResult, unreserve func(), err error) {
	scan := c.claimScans.stateForHandlers(c.opts.Handlers)
	select {
	case scan.deliverySelectionLock <- struct{}{}:
		defer func() { <-scan.deliverySelectionLock }()
	case <-ctx.Done():
		return nil, p, nil, ctx.Err()
	}
	// Copy the reserved IDs before the query. Otherwise another claim could lease a delivery and unreserve it during the
	// query, and this claim would select that delivery from its stale result.
	reserved, from := scan.beginScan(c.wallClock(), now)
	size = c.queries().duePageSize(size) + len(reserved)
	due, err := c.scanDueDeliveries(ctx, scan, from, now, skip, size)
	if err != nil {
		return nil, p, nil, err
	}
	p.isLastPage = len(due) < size
	due = slices.DeleteFunc(due, func(d storedDelivery) bool { return reserved[d.id] })
	chosen, err := c.filterClaimableDeliveries(ctx, due, now)
	if err == nil {
		chosen, err = c.queries().omitUnavailable(ctx, c.poller, chosen, !p.isLastPage)
	}
	if err != nil {
		return nil, p, nil, err
	}
	p.numBlockedDeliveries = len(due) - len(chosen)
	c.expiredLeasesOverClaimSize = nil
	if len(chosen) > want {
		c.expiredLeasesOverClaimSize = expiredLeases(chosen[want:])
		chosen = chosen[:want]
		p.isLastPage = false
	}
	return chosen, p, scan.hideFromOtherClaims(chosen), nil
}

// scanDueDeliveries returns a page of due deliveries, sorted by due time. To save time, it first uses the parameter from as a
// lower bound on the due time, and so may miss earlier deliveries. If that page is not full, it reads again without the bound.
func (c *claimOperation) scanDueDeliveries(ctx context.Context, scan *claimScanState, from, now time.Time, skip, want int) (due []storedDelivery, err error) {
	read := func(from time.Time) {
		when := kv("$lte", now)
		if !from.IsZero() {
			when = append(when, kv("$gte", from)...)
		}
		due, err = c.readDuePage(ctx, when, skip, want+1)
	}
	read(from)
	if err == nil && len(due) < want && !from.IsZero() {
		read(time.Time{})
	}
	// Remember the due time at which the next scan can start.
	switch {
	case c.demand.firstAttemptsOnly: // this scan skipped retries, so it does not know the earliest due time
	// The scan failed, skipped a shard or reached the end, so the next scan starts from the beginning.
	case err != nil || len(due) <= want || c.poller.skippedShard.Load():
		scan.bound.Reset()
	case skip == 0:
		scan.bound.Advance(due[0].dueAt)
	}
	return due[:min(len(due), want)], err
}

// readDuePage returns one page of the deliveries whose due_at matches the given condition. If the handler IDs
// do not fit in one command, it merges the results of several commands.
func (c *claimOperation) readDuePage(ctx context.Context, when bson.D, skip, limit int) (due []storedDelivery, err error) {
	groups := splitIntoCommandBatches(c.opts.Handlers)
	drop := 0
	if len(groups) > 1 {
		drop = skip
		skip = 0
	}
	for _, handlers := range groups {
		filter := kv("handler", inOperatorCondition(handlers), "due_at", when)
		if c.demand.firstAttemptsOnly {
			filter = append(filter, kv("attempts", 0)...)
		}
		docs, err := c.poller.findDue(ctx, sharding.Poll{Filter: filter, Sort: kv("due_at", 1, "_id", 1), Skip: skip, Limit: drop + limit})
		if err != nil {
			return nil, err
		}
		due = append(due, mapSlice(docs, decodeDelivery)...)
	}
	slices.SortStableFunc(due, func(a, b storedDelivery) int { return a.dueAt.Compare(b.dueAt) })
	return due[min(drop, len(due)):min(drop+limit, len(due))], nil
}

// exclusionGroup returns the name of d's group. A claim leases at most one delivery from each group. Deliveries with the
// same handler and key form one group, and a delivery without a key is alone in its group.
func (d storedDelivery) exclusionGroup() string { return cmp.Or(d.keyQueueName, "\x00"+d.id) }

// filterClaimableDeliveries returns the due deliveries that are worth leasing: at most the earliest one per handler and
// key. It dead-letters damaged deliveries.
func (c *claimOperation) filterClaimableDeliveries(ctx context.Context, due []storedDelivery, now time.Time) ([]storedDelivery, error) {
	lowest := make(map[string]storedDelivery, len(due))
	for _, d := range due {
		if d.malformedReason != "" {
			if err := c.deadLetterMalformed(ctx, d); err != nil {
				return nil, err
			}
			continue
		}
		group := d.exclusionGroup()
		first, exists := lowest[group]
		locked := d.status == statusProcessing && c.lockedDeliveries.shouldSkip(d.id)
		if !locked && !c.leasedGroups[group] && (!exists || d.sequence <= first.sequence) {
			lowest[group] = d
		}
	}
	// A delivery that was requeued, or whose lease has expired, can be due although it must wait for another one with the same
	// key. Read its queue, and omit the delivery if it must wait. Otherwise every claim would lease it and release it again.
	// This check only saves work: the claim checks the order again after leasing.
	var keyQueuesToCheck []string
	for _, d := range lowest {
		if d.keyQueueName != "" && (d.status == statusProcessing || d.requeueCount > 0) {
			keyQueuesToCheck = append(keyQueuesToCheck, d.keyQueueName)
		}
	}
	snapshots, err := c.readKeyQueues(ctx, keyQueuesToCheck)
	return slices.DeleteFunc(due, func(d storedDelivery) bool {
		if d.malformedReason != "" || lowest[d.exclusionGroup()].id != d.id {
			return true
		}
		delete(lowest, d.exclusionGroup()) // a scan can return a delivery twice if a write moves its due_at meanwhile
		v := snapshots[d.keyQueueName]
		return v != nil && v.blockReasonFor(d, now) != notBlocked
	}), err
}

// claimScanStartTimes remembers for each set of handlers the due time at which a scan can start.
type claimScanStartTimes struct {
	mu                sync.Mutex
	stateByHandlerSet map[string]*claimScanState // keyed by the joined handler IDs
}

// claimScanState keeps this process's concurrent claims for one set of handlers from competing for the same
// deliveries. The claims select deliveries one after another, and each skips those already selected.
type claimScanState struct {
	deliverySelectionLock chan struct{} // semaphore held while a claim selects candidates
	lockedDeliveries      lockedDeliveryTracker
	bound                 scanbound.Bound

	mu             sync.Mutex
	idsBeingLeased map[string]bool // IDs of deliveries with a lease write in flight
}

const maxCachedScanStates = 1000 // limits how many distinct sets of handlers are remembered

func (f *claimScanStartTimes) stateForHandlers(handlers []string) *claimScanState {
	f.mu.Lock()
	defer f.mu.Unlock()
	key := strings.Join(handlers, ":")
	m := f.stateByHandlerSet[key]
	if m == nil {
		if f.stateByHandlerSet == nil || len(f.stateByHandlerSet) == maxCachedScanStates {
			f.stateByHandlerSet = map[string]*claimScanState{}
		}
		m = &claimScanState{deliverySelectionLock: make(chan struct{}, 1), idsBeingLeased: map[string]bool{}}
		f.stateByHandlerSet[key] = m
	}
	return m
}

// beginScan prepares a query for due deliveries. It returns the IDs to skip because other claims are leasing
// them, and the earliest due time to query, which is zero if there is no lower bound.
func (m *claimScanState) beginScan(wallTime, now time.Time) (reserved map[string]bool, from time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return maps.Clone(m.idsBeingLeased), m.bound.BeginScan(wallTime, now)
}

// hideFromOtherClaims makes this process's other claims skip the given deliveries until unreserve is called.
func (m *claimScanState) hideFromOtherClaims(candidates []storedDelivery) (unreserve func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.bound.CountLeases(len(candidates))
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

// lowerScanStartToInclude keeps claims from missing deliveries that this process has just made due. A
// claim scans deliveries by due time, from a remembered start time. This function lowers that start time to
// the earliest of dues. Pass the zero time if a due time is unknown; the next scan then starts at the
// beginning.
func (f *claimScanStartTimes) lowerScanStartToInclude(dues ...time.Time) {
	if len(dues) == 0 {
		return
	}
	first := slices.MinFunc(dues, time.Time.Compare)
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, m := range f.stateByHandlerSet {
		m.bound.Include(first)
	}
}

func minTime(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}
