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

// dueHandlers are those that have something due, and next is when the first of the others has, if that
// is within the time given. It reads one index key for each.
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

// candidates chooses up to want deliveries of the next size that are due behind skip others.
// The other claims of this process for the same handlers choose none of them until leave is
// called.
func (c *claim) candidates(ctx context.Context, now time.Time, skip, size, want int) (_ []stored, p page, leave func(), err error) {
	m := c.front.of(c.opts.Handlers)
	select {
	case m.turn <- struct{}{}:
		defer func() { <-m.turn }()
	case <-ctx.Done():
		return nil, p, nil, ctx.Err()
	}
	others, from := m.begin(c.pace(), now) // before the look, which may still see what they are leasing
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

// due reads what looks due, the longest due first, over all handlers. It looks from the front
// that m remembers, and from the beginning where that gives too few.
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
	case c.firstAttempts: // it has not seen the retries before these
	case err != nil || len(due) <= want: // nothing is left behind these
		m.saw(time.Time{})
	case skip == 0:
		m.saw(earlier(due[0].dueAt, now.Add(-frontSlack)))
	}
	return due[:min(len(due), want)], err
}

// readDue reads up to limit deliveries whose due_at matches when, behind skip others. Where the
// names of the handlers need several commands, it merges their results.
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

// choose leaves the lowest of each lane, and buries what is damaged. Where a lease has run
// out, or somebody has requeued a delivery, it looks at the lane before the claim leases
// anything. That is not needed for the order, but such a delivery may stay blocked for long.
func (c *claim) choose(ctx context.Context, due []stored, now time.Time) ([]stored, error) {
	place := func(d stored) string { return cmp.Or(d.lane, "\x00"+d.id) } // without a key it stands alone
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

// front remembers, for claims for the same handlers, where in the index claim the first
// delivery was that is due. What was claimed and finished leaves deleted keys before it, and
// the server walks over those for minutes. With much to do, each look from the beginning
// would cost more than the one before.
type front struct {
	mu    sync.Mutex
	marks map[string]*mark // by handlers
}

// mark is the front for some handlers. Claims take turns at choosing, each past what the
// others have chosen: together they would all want the first, and most would get little.
type mark struct {
	turn  chan struct{} // full while a claim chooses
	locks locks

	mu     *sync.Mutex     // the front's
	chosen map[string]bool // ids whose leases are under way
	from   time.Time       // nothing before it is due; zero if that is not known
	low    time.Time       // the first that became due since the last look began
	began  time.Time       // when a claim last looked from the beginning

	minute        time.Time // when the count of taken began
	taken, before int       // how many were chosen in this minute, and in the one before
}

const (
	frontTrust = time.Second // a mark knows nothing of what other processes make due
	frontSlack = time.Second // a transaction that commits late makes due what was due when it began
	frontWorth = 1000        // chosen in a minute: fewer leave too few deleted keys to matter
	frontMarks = 1000        // sets of handlers that are remembered
)

// of gives the mark for some handlers.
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

// begin starts a look, and says from when on; zero is the beginning. others are what other
// claims have chosen.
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

// saw notes from when on the next claim has to look; zero is the beginning.
func (m *mark) saw(first time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.from = earlier(first, m.low)
}

// choose hides candidates from other claims until leave is called.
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

// lower is told from when on deliveries are due that this process has put into the index
// claim. Zero stands for a time that is not known.
func (f *front) lower(dues ...time.Time) {
	if len(dues) == 0 {
		return
	}
	first := slices.MinFunc(dues, time.Time.Compare)
	if first.IsZero() {
		first = time.UnixMilli(0) // nothing is due before it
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
