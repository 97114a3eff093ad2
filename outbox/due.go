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
func (s *Store) dueHandlers(ctx context.Context, handlers []string, within time.Duration) (due []string, next time.Time, err error) {
	now := s.now()
	next = now.Add(within)
	for some := range slices.Chunk(handlers, 500) { // a pipeline has at most 1,000 stages
		docs, err := s.aggregate(ctx, mapped(some, func(h string) bson.A {
			return bson.A{
				kv("$match", kv("handler", h, "due_at", kv("$lte", next))), kv("$sort", kv("due_at", 1)), kv("$limit", 1),
				kv("$project", kv("_id", 0, "handler", 1, "due_at", 1)),
			}
		})...)
		if err != nil {
			return due, next, err
		}
		for _, doc := range docs {
			if at := date(doc.Lookup("due_at")); at.After(now) {
				next = earlier(next, at)
			} else {
				due = append(due, text(doc.Lookup("handler")))
			}
		}
	}
	return due, next, nil
}

// selectCandidates reads size due deliveries at offset skip and selects up to want of them to lease. Other
// claims in this process for the same handlers skip the selected deliveries until unreserve is called.
func (c *claim) candidates(ctx context.Context, now time.Time, skip, size, want int) (_ []stored, p page, leave func(), err error) {
	m := c.front.of(c.opts.Handlers)
	select {
	case m.turn <- struct{}{}:
		defer func() { <-m.turn }()
	case <-ctx.Done():
		return nil, p, nil, ctx.Err()
	}
	others, from := m.begin(c.pace(), now) // before the read, which may still see deliveries that other claims are leasing
	size += len(others)
	due, err := c.due(ctx, m, from, now, skip, size)
	if err != nil {
		return nil, p, nil, err
	}
	p.whole = len(due) < size
	due = slices.DeleteFunc(due, func(d stored) bool { return others[d.id] })
	chosen, err := c.choose(ctx, due, now)
	if err != nil {
		return nil, p, nil, err
	}
	p.stay = len(due) - len(chosen)
	c.surplus = nil
	if len(chosen) > want {
		chosen, c.surplus, p.whole = chosen[:want], expiredOf(chosen[want:]), false
	}
	return chosen, p, m.choose(chosen), nil
}

// scanDue returns up to want due deliveries of the claim's handlers, earliest first, and updates the
// low-water mark. It scans from the time from, and rescans from the start of the index if that finds too few.
func (c *claim) due(ctx context.Context, m *mark, from, now time.Time, skip, want int) (due []stored, err error) {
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
	case c.firstAttempts: // keep the mark: the filtered scan did not see earlier retries
	case err != nil || len(due) <= want: // the scan failed or reached the end, so the next one starts from the beginning
		m.saw(time.Time{})
	case skip == 0:
		m.saw(earlier(due[0].dueAt, now.Add(-frontSlack)))
	}
	return due[:min(len(due), want)], err
}

// readDue returns up to limit deliveries whose due_at matches when, at offset skip. If the handler IDs do not
// fit in one command, it merges the results of several.
func (c *claim) readDue(ctx context.Context, when bson.D, skip, limit int) (due []stored, err error) {
	groups, drop := batches(c.opts.Handlers), 0
	if len(groups) > 1 {
		skip, drop = 0, skip
	}
	for _, handlers := range groups {
		filter := kv("handler", in(handlers), "due_at", when)
		if c.firstAttempts {
			filter = append(filter, kv("attempts", 0)...)
		}
		docs, err := c.find(ctx, c.deliveries, filter,
			options.Find().SetSort(kv("due_at", 1, "_id", 1)).SetSkip(int64(skip)).SetLimit(int64(drop+limit)))
		if err != nil {
			return nil, err
		}
		due = append(due, mapped(docs, readStored)...)
	}
	slices.SortStableFunc(due, func(a, b stored) int { return a.dueAt.Compare(b.dueAt) })
	return due[min(drop, len(due)):min(drop+limit, len(due))], nil
}

// selectClaimable keeps the delivery with the lowest sequence number in each lane, and dead-letters damaged
// ones. For expired leases and requeued deliveries it also checks the lane before leasing. Ordering does not
// depend on that check, but it avoids repeatedly leasing a delivery that may stay blocked for long.
func (c *claim) choose(ctx context.Context, due []stored, now time.Time) ([]stored, error) {
	place := func(d stored) string { return cmp.Or(d.lane, "\x00"+d.id) } // a delivery without a key forms its own group
	lowest := make(map[string]stored, len(due))
	for _, d := range due {
		if d.damaged != "" {
			if err := c.shelve(ctx, d); err != nil {
				return nil, err
			}
			continue
		}
		first, there := lowest[place(d)]
		locked := d.status == processing && c.locks.skips(d.id)
		if !locked && !c.taken[d.lane] && (!there || d.sequence <= first.sequence) {
			lowest[place(d)] = d
		}
	}
	var doubtful []string
	for _, d := range lowest {
		if d.lane != "" && (d.status == processing || d.requeues > 0) {
			doubtful = append(doubtful, d.lane)
		}
	}
	views, err := c.look(ctx, doubtful)
	return slices.DeleteFunc(due, func(d stored) bool {
		v := views[d.lane]
		return d.damaged != "" || lowest[place(d)].id != d.id || v != nil && v.blocks(d, now) != free
	}), err
}

// claimScans tracks a low-water mark in the claim index for each set of handlers. Finished deliveries leave
// deleted keys at the start of the index, which the server steps over for minutes. Under load, each scan from
// the start would therefore be slower than the last.
type front struct {
	mu    sync.Mutex
	marks map[string]*mark // keyed by the joined handler IDs
}

// scanState is shared by this process's claims for one set of handlers. They select candidates one at a time
// and skip each other's selections; otherwise all would compete for the earliest deliveries.
type mark struct {
	turn  chan struct{} // semaphore held while a claim selects candidates
	locks locks

	mu     *sync.Mutex     // points to claimScans.mu and guards the fields below
	chosen map[string]bool // IDs of deliveries with a lease write in flight
	from   time.Time       // no delivery is due before this time; zero if unknown
	low    time.Time       // earliest due time that this process has written since the last scan began
	began  time.Time       // when a claim last scanned from the start of the index

	minute        time.Time // start of the current one-minute counting window
	taken, before int       // candidates selected in the current and previous window
}

const (
	frontTrust = time.Second // the mark misses deliveries that other processes make due
	frontSlack = time.Second // a transaction that commits late adds deliveries with past due times
	frontWorth = 1000        // candidates per minute; fewer leave too few deleted keys to matter
	frontMarks = 1000        // one per set of handlers
)

// stateFor returns the scan state for a set of handlers, creating it if necessary.
func (f *front) of(handlers []string) *mark {
	f.mu.Lock()
	defer f.mu.Unlock()
	key := strings.Join(handlers, ":")
	m := f.marks[key]
	if m == nil {
		if f.marks == nil || len(f.marks) == frontMarks {
			f.marks = map[string]*mark{}
		}
		m = &mark{turn: make(chan struct{}, 1), mu: &f.mu, chosen: map[string]bool{}}
		f.marks[key] = m
	}
	return m
}

// beginScan returns the IDs reserved by other claims and the due time to scan from, which is zero for the
// start of the index.
func (m *mark) begin(pace, now time.Time) (others map[string]bool, from time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.low = now
	if pace.Sub(m.minute) >= time.Minute {
		m.minute, m.taken, m.before = pace, 0, m.taken
	}
	if pace.Sub(m.began) >= frontTrust || max(m.taken, m.before) < frontWorth {
		m.began, m.from = pace, time.Time{}
	}
	return maps.Clone(m.chosen), m.from
}

// setLowWater records the due time from which the next claim scans. Zero means the start of the index.
func (m *mark) saw(first time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.from = earlier(first, m.low)
}

// reserve hides candidates from other claims in this process until unreserve is called.
func (m *mark) choose(candidates []stored) (leave func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.taken += len(candidates)
	for _, d := range candidates {
		m.chosen[d.id] = true
	}
	return func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		for _, d := range candidates {
			delete(m.chosen, d.id)
		}
	}
}

// lowerMarks moves every low-water mark back to cover deliveries that this process has made due at the given
// times. A zero time means that the due time is unknown.
func (f *front) lower(dues ...time.Time) {
	if len(dues) == 0 {
		return
	}
	first := slices.MinFunc(dues, time.Time.Compare)
	if first.IsZero() {
		first = time.UnixMilli(0) // no delivery is due before the epoch
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, m := range f.marks {
		m.from, m.low = earlier(m.from, first), earlier(m.low, first)
	}
}

func earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}
