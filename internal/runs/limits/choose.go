package limits

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

const (
	maxAdmissionsPerPass = 100
	// maxExceptKeys is how many keys without a free slot a query may exclude. It keeps the query below MongoDB's 16 MiB. If there are more
	// such keys, the chooser reads their waiters and skips them.
	maxExceptKeys = 50_000
	// entriesPerFullKey applies to a split limit when no key in a page of waiters has a free slot. The next query then reads this many
	// index entries for each key of that page, up to maxKeysPerRead in all.
	entriesPerFullKey = 32
)

// ticketChooser assigns the free slots of a limit to waiting tickets: by priority, then round robin over keys, then oldest first. Its
// choices take effect only when the pass commits the limit. Choosing gets slower with the number of keys that have used up their quota and
// have waiting tickets.
type ticketChooser struct {
	runStore               admin.FlowSupport
	limit                  *limitState
	usage                  *limitUsage
	now                    time.Time
	paused                 pausedWaiters
	needsOtherTicketsIndex bool            // some tickets of this limit are in indexes.OtherTickets
	ticketHasSlot          map[string]bool // by ticket ID, for both existing and new holders
	admissionsInFlight     int             // tickets that earlier passes are still admitting; the indexes may still list them

	newHolders []holder
	queuesRead []*keyQueue
	// These are the IDs of runs with a bad index entry. The chooser stops when it finds one, and the pass then rewrites the entry. An older
	// run may still have an entry although it has finished.
	finishedRunsInIndex, runsWithMalformedEntry []string
}

var errBadIndexEntry = errors.New("an index entry must be rewritten")

// remainingAdmissions returns how many more tickets the pass may choose.
func (c *ticketChooser) remainingAdmissions() int {
	if c.usage.isDocumentFull() {
		return 0
	}
	return max(min(c.usage.freeSlotsInTotal(), maxAdmissionsPerPass-c.admissionsInFlight-len(c.newHolders)), 0)
}

func (c *ticketChooser) chooseTickets(ctx context.Context) error {
	for rest := (waiterFilter{limitName: c.limit.ID}); c.remainingAdmissions() > 0; {
		top, err := c.readWaiters(ctx, rest, c.remainingAdmissions()+c.admissionsInFlight+1)
		if err != nil || len(top.waiters) == 0 {
			return err
		}
		priority := top.waiters[0].priority
		hasLower := top.waiters[len(top.waiters)-1].priority < priority
		level := waiterFilter{limitName: c.limit.ID, priority: &priority}
		head := waiterPage{waiters: top.filteredBy(level).waiters, hasAllWaiters: top.hasAllWaiters || hasLower}
		if err := c.chooseWithinPriority(ctx, level, head); err != nil || top.hasAllWaiters && !hasLower {
			return err
		}
		rest.belowPriority = &priority
	}
	return nil
}

// chooseWithinPriority assigns slots to the tickets of one priority in rounds, in which each key gets at most one slot. It first completes
// the round that an earlier pass began. level is the filter for that priority, and head is the first page of waiters that match level.
func (c *ticketChooser) chooseWithinPriority(ctx context.Context, level waiterFilter, head waiterPage) error {
	current, hasRound := c.limit.Rounds[strconv.Itoa(*level.priority)]
	if last := head.waiters[len(head.waiters)-1].key; hasRound && !head.hasAllWaiters && last == current.Key {
		// The unfinished round continues after the last key of head, so head has none of the round's remaining waiters. Usually no later
		// key has waiters. Checking that once here can save a query in each call of chooseOnePerKey below.
		after := level
		after.afterKey = &last
		next, err := c.readWaiters(ctx, after, 1)
		if err != nil {
			return err
		}
		head.hasNoLaterKeys = len(next.waiters) == 0
	}
	if hasRound {
		rest := level
		known := waiterPage{}
		rest.afterKey = &current.Key
		rest.maxTicketID = current.Newest
		if head.hasAllKeys() {
			known = head.filteredBy(rest)
		}
		if _, err := c.chooseOnePerKey(ctx, rest, known, current.Newest); err != nil {
			return err
		}
	}
	// When a later pass continues this round, it skips tickets issued after now. Otherwise a steady supply of new keys, such as order-101,
	// order-102 and so on, would keep the round from ending, and the first keys would never get another slot.
	newest := NewTicketID(c.now)
	served, err := c.chooseOnePerKey(ctx, level, head, newest)
	for err == nil && len(served) > 0 && c.remainingAdmissions() > 0 {
		served, err = c.chooseOnePerQueue(ctx, served, newest, false)
	}
	return err
}

// chooseOnePerKey assigns one slot to each key that matches f, while slots remain, and returns the queues that got one. known holds the
// first waiters that match f if the caller has already read them, and is empty otherwise.
func (c *ticketChooser) chooseOnePerKey(
	ctx context.Context, f waiterFilter, known waiterPage, newest string,
) (served []*keyQueue, err error) {
	for p := known; ; {
		queues := groupIntoKeyQueues(p)
		c.queuesRead = append(c.queuesRead, queues...)
		if err := c.usage.addRecordsOfKeys(ctx, keysOfQueues(queues)); err != nil {
			return served, err
		}
		areAllFull := len(queues) > 0 && !slices.ContainsFunc(queues, func(q *keyQueue) bool { return c.usage.freeSlotsForKey(q.key) > 0 })
		more, err := c.chooseOnePerQueue(ctx, queues, newest, f.maxTicketID != "")
		served = append(served, more...)
		if err != nil || p.hasAllKeys() || c.remainingAdmissions() == 0 {
			return served, err
		}
		if len(queues) > 0 {
			f.afterKey = &queues[len(queues)-1].key
		}
		// Size the next page by the number of keys in this one. Only one entry per key is needed, so a large page would be wasted on a key
		// with thousands of waiting runs.
		size := min(2*max(len(queues), 1), c.remainingAdmissions()+1)
		if areAllFull && c.limit.IsSplit { // a query cannot exclude a full key before its records are read, and thousands may follow
			size = min(entriesPerFullKey*len(queues), maxKeysPerRead)
		}
		if p, err = c.readWaiters(ctx, f, size); err != nil {
			return served, err
		}
	}
}

// chooseOnePerQueue assigns one slot to each queue whose quota allows it, and returns those queues. isEarlierRound means that an earlier
// pass began this round, so tickets with IDs above newest are too new for it and are skipped. The caller's query cannot exclude them all:
// it checks only the oldest ticket of each index entry, and the same entry may also list newer tickets.
func (c *ticketChooser) chooseOnePerQueue(
	ctx context.Context, queues []*keyQueue, newest string, isEarlierRound bool,
) (served []*keyQueue, err error) {
	for _, q := range queues {
		if c.remainingAdmissions() == 0 || c.usage.freeSlotsForKey(q.key) <= 0 {
			continue
		}
		h, ok, err := c.oldestTicketWithoutSlot(ctx, q, len(queues))
		if err != nil {
			return served, err
		}
		if !ok || isEarlierRound && h.Ticket > newest {
			continue
		}
		h.IsKeyRated = c.limit.quotaOfKey(h.Key).Rate > 0
		h.IsRated = h.IsKeyRated || c.limit.totalQuota().Rate > 0
		c.usage.addHolder(h)
		c.newHolders = append(c.newHolders, h)
		c.ticketHasSlot[h.Ticket] = true
		served = append(served, q)
		c.limit.Rounds = setInMap(c.limit.Rounds, strconv.Itoa(q.priority), roundRobinPosition{Key: q.key, Newest: newest})
	}
	return served, nil
}

// keyQueue holds the waiting tickets of one key and priority that the chooser has read so far.
type keyQueue struct {
	priority         int
	key              string
	tickets          []holder // oldest first
	indexEntriesRead int      // one entry can list several tickets
	isFullyRead      bool
}

func keysOfQueues(queues []*keyQueue) (keys []string) {
	for _, q := range queues {
		keys = append(keys, q.key)
	}
	return keys
}

// keysLeftWaiting returns the keys that the chooser has seen, and that may still have tickets without a slot.
func (c *ticketChooser) keysLeftWaiting() []string {
	return keysOfQueues(slices.DeleteFunc(slices.Clone(c.queuesRead), func(q *keyQueue) bool {
		return q.isFullyRead && !slices.ContainsFunc(q.tickets, func(h holder) bool { return !c.ticketHasSlot[h.Ticket] })
	}))
}

func groupIntoKeyQueues(p waiterPage) (queues []*keyQueue) {
	for i, w := range p.waiters {
		if i == 0 || w.key != p.waiters[i-1].key {
			queues = append(queues, &keyQueue{priority: w.priority, key: w.key, isFullyRead: true})
		}
		q := queues[len(queues)-1]
		for _, id := range w.ticketIDs {
			q.tickets = append(q.tickets, holder{Ticket: id, Run: w.runID, Key: w.key, Version: w.runVersion})
		}
		q.indexEntriesRead++
	}
	for i, q := range queues {
		slices.SortFunc(q.tickets, func(a, b holder) int { return strings.Compare(a.Ticket, b.Ticket) })
		if i == len(queues)-1 && !p.hasAllWaiters {
			// The page may end before the last entry of this key, and an unread entry may list older tickets than some that were read.
			// Entries sort by their oldest ticket, so after n entries only the n oldest tickets are certain to precede all unread ones.
			// Keep only those, or a newer ticket could be admitted before an older one.
			q.tickets = q.tickets[:q.indexEntriesRead]
			q.isFullyRead = false
		}
	}
	return queues
}

// oldestTicketWithoutSlot returns the next ticket of q to admit, and reads more tickets into q if necessary. queueCount is the number of
// queues that compete for the remaining slots, and determines how many entries are worth reading.
func (c *ticketChooser) oldestTicketWithoutSlot(ctx context.Context, q *keyQueue, queueCount int) (_ holder, ok bool, _ error) {
	for {
		if i := slices.IndexFunc(q.tickets, func(h holder) bool { return !c.ticketHasSlot[h.Ticket] }); i >= 0 {
			return q.tickets[i], true, nil
		}
		if q.isFullyRead {
			return holder{}, false, nil
		}
		share := min(c.remainingAdmissions()/queueCount+1, c.usage.freeSlotsForKey(q.key))
		p, err := c.readWaiters(ctx, waiterFilter{limitName: c.limit.ID, priority: &q.priority, key: &q.key}, q.indexEntriesRead+share)
		if err != nil || len(p.waiters) == 0 {
			return holder{}, false, err
		}
		*q = *groupIntoKeyQueues(p)[0]
	}
}

// readWaiters returns at least the first n waiters that match f, or all if there are fewer. It merges both ticket indexes. Unless f selects
// a single key, it skips the keys that are known to have no free slot.
func (c *ticketChooser) readWaiters(ctx context.Context, f waiterFilter, n int) (waiterPage, error) {
	if f.key == nil {
		full := slices.DeleteFunc(c.usage.keysWithoutFreeSlots(), func(key string) bool { return f.afterKey != nil && key <= *f.afterKey })
		f.exceptKeys = full[:min(len(full), maxExceptKeys)]
	}
	p, err := c.readWaitersFromIndex(ctx, f, n, false)
	if err != nil || !c.needsOtherTicketsIndex {
		return p, err
	}
	others, err := c.readWaitersFromIndex(ctx, f, n, true)
	merged := newCompletePage(slices.Concat(p.waiters, others.waiters))
	for _, part := range []waiterPage{p, others} {
		if err == nil && !part.hasAllWaiters {
			merged = merged.truncatedAfter(part.waiters[len(part.waiters)-1])
		}
	}
	return merged, err
}

func (c *ticketChooser) readWaitersFromIndex(ctx context.Context, f waiterFilter, n int, isOtherIndex bool) (waiterPage, error) {
	f.paused = c.paused
	docs, err := c.runStore.Find(ctx, f.query(n, isOtherIndex))
	if err != nil {
		return waiterPage{}, err
	}
	var all, firsts []waiter // firsts has each run's first matching waiter; a full page is complete only up to the last of these
	for _, doc := range docs {
		found, ok := f.parseMatchingWaiters(doc, isOtherIndex)
		id := rawbson.String(doc.Lookup("_id"))
		switch {
		case !ok:
			c.runsWithMalformedEntry = append(c.runsWithMalformedEntry, id)
		case runformat.IsFinished(rawbson.String(doc.Lookup("status"))):
			c.finishedRunsInIndex = append(c.finishedRunsInIndex, id)
		default:
			all = append(all, found...)
			firsts = append(firsts, slices.MinFunc(found, compareWaiters))
		}
	}
	if len(c.runsWithMalformedEntry)+len(c.finishedRunsInIndex) > 0 {
		return waiterPage{}, errBadIndexEntry
	}
	p := newCompletePage(all)
	if len(docs) == n {
		p = p.truncatedAfter(slices.MaxFunc(firsts, compareWaiters))
	}
	return p, nil
}

// setInMap sets m[key] to value and returns m. It allocates the map if m is nil.
func setInMap[K comparable, V any](m map[K]V, key K, value V) map[K]V {
	if m == nil {
		m = map[K]V{}
	}
	m[key] = value
	return m
}
