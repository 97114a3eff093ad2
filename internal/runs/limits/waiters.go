package limits

import (
	"cmp"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
)

// This file queries the indexes of waiting tickets.

// waiter is one entry of a ticket index. It lists the tickets of one run that wait with the same limit, key and priority.
type waiter struct {
	runID       string
	runVersion  int64
	priority    int
	key         string
	ticketIDs   []string // oldest first; never empty
	ticketCount int      // can exceed len(ticketIDs), because an entry lists at most maxAdmissionsPerPass IDs
}

// compareWaiters orders waiters as the indexes do: highest priority first, then by key, then oldest ticket first.
func compareWaiters(a, b waiter) int {
	return cmp.Or(cmp.Compare(b.priority, a.priority), cmp.Compare(a.key, b.key), cmp.Compare(a.ticketIDs[0], b.ticketIDs[0]))
}

// waiterFilter selects waiters of one limit. Apart from limitName, a field that is nil or empty imposes no condition.
type waiterFilter struct {
	limitName               string
	priority, belowPriority *int
	key, afterKey           *string
	exceptKeys              []string // must be sorted, for a binary search
	maxTicketID             string   // excludes a waiter whose oldest ticket has a greater ID
	paused                  pausedWaiters
}

func (f waiterFilter) matches(w waiter) bool {
	_, isExcepted := slices.BinarySearch(f.exceptKeys, w.key)
	return !isExcepted && (f.maxTicketID == "" || w.ticketIDs[0] <= f.maxTicketID) &&
		(f.priority == nil || w.priority == *f.priority) && (f.belowPriority == nil || w.priority < *f.belowPriority) &&
		(f.key == nil || w.key == *f.key) && (f.afterKey == nil || w.key > *f.afterKey)
}

// toBSON returns f as a MongoDB filter. Every condition must narrow the index scan, so that excluding a key with a million waiting runs
// does not read their entries. Inside $elemMatch, MongoDB 8 narrows the scan for $nin only if the field is an array. That is why
// tickets.others stores each key as an array of one element.
func (f waiterFilter) toBSON(isOtherIndex bool) bson.D {
	prefix := "tickets."
	if isOtherIndex {
		prefix = ""
	}
	filter := rawbson.Op(prefix+"limit", f.limitName)
	add := func(field string, condition any) {
		filter = append(filter, bson.E{Key: prefix + field, Value: condition})
	}
	if f.priority != nil {
		add("priority", *f.priority)
	} else if f.belowPriority != nil {
		add("priority", rawbson.Op("$lt", *f.belowPriority))
	}
	var keys bson.D
	if f.afterKey != nil {
		keys = rawbson.Op("$gt", *f.afterKey)
	}
	if len(f.exceptKeys) > 0 {
		keys = append(keys, bson.E{Key: "$nin", Value: f.exceptKeys})
	}
	switch {
	case f.key != nil:
		add("key", *f.key)
	case keys != nil && isOtherIndex:
		add("key", rawbson.Op("$elemMatch", keys))
	case keys != nil:
		add("key", keys)
	}
	var first bson.D
	if f.maxTicketID != "" {
		first = rawbson.Op("$lte", f.maxTicketID)
	}
	if f.paused.minTicketID != "" && !isOtherIndex {
		first = append(first, bson.E{Key: "$gte", Value: f.paused.minTicketID})
	}
	if first != nil {
		add("first", first)
	}
	return filter
}

// notPausedOrDeadLettered excludes the runs that are paused or dead-lettered, because they would not use a slot.
var notPausedOrDeadLettered = bson.D{
	{Key: "paused_at", Value: rawbson.Op("$exists", false)}, {Key: "dead_at", Value: rawbson.Op("$exists", false)},
}

// ableToRun returns the conditions on a waiter's run.
func (f waiterFilter) ableToRun() bson.D {
	if len(f.paused.workflows) == 0 {
		return notPausedOrDeadLettered
	}
	return append(rawbson.Op("definition_id", rawbson.Op("$nin", f.paused.workflows)), notPausedOrDeadLettered...)
}

var waiterProjection = projectionOf("version", "status",
	"tickets.limit", "tickets.priority", "tickets.key", "tickets.first", "tickets.waiting", "tickets.count", "tickets.others")

func projectionOf(fields ...string) bson.D { return indexes.Ascending(fields...) }

// query returns the query for the first n runs whose oldest waiter matches f. If isOtherIndex is set, it instead finds the runs that have
// another waiter which matches f.
func (f waiterFilter) query(n int, isOtherIndex bool) document.Query {
	if isOtherIndex {
		return f.otherTicketsQuery(n)
	}
	keys := indexes.OldestTickets.Keys
	filter := append(f.toBSON(false), f.ableToRun()...)
	return document.Query{Filter: filter, Fields: waiterProjection, Sort: keys, Hint: keys, Limit: n}
}

// otherTicketsQuery searches the array tickets.others, which holds each run's waiters apart from the oldest. The query has no Sort, because
// MongoDB cannot use an index on an array to sort the waiters. It relies on the order of the index scan instead. On a sharded cluster, the
// results of the shards are not merged in order, so a newer ticket may be admitted before an older one.
func (f waiterFilter) otherTicketsQuery(n int) document.Query {
	filter := bson.D{
		{Key: "tickets.others", Value: rawbson.Op("$elemMatch", f.toBSON(true))},
		// This redundant condition lets MongoDB use the partial index: it does not infer from $elemMatch that the index's filter holds. Do not
		// replace $ne with $exists: the planner could then choose, and cache, a plan that scans the whole index.
		{Key: indexes.OtherTickets.PartialField, Value: rawbson.Op("$ne", nil)},
	}
	filter = append(filter, f.ableToRun()...)
	return document.Query{Filter: filter, Fields: waiterProjection, Hint: indexes.OtherTickets.Keys, Limit: n}
}

// anyWaiterQuery returns a query for one run that waits for the limit.
func anyWaiterQuery(limit string) document.Query {
	either := bson.A{rawbson.Op(indexes.OldestTickets.PartialField, limit), rawbson.Op(indexes.OtherTickets.PartialField, limit)}
	return document.Query{Filter: append(rawbson.Op("$or", either), notPausedOrDeadLettered...), Fields: document.OnlyID, Limit: 1}
}

// parseMatchingWaiters returns the waiters in doc that match f. doc is a run that f.query has found. ok is false if an entry is malformed,
// or if no entry matches f although the query found the run.
func (f waiterFilter) parseMatchingWaiters(doc bson.Raw, isOtherIndex bool) (found []waiter, ok bool) {
	entries := []bson.RawValue{doc.Lookup("tickets")}
	if isOtherIndex {
		entries = rawbson.ArrayValues(rawbson.LookupNested(doc, "tickets", "others"))
	}
	for _, entry := range entries {
		if limit, _ := rawbson.Field(entry, "limit").StringValueOK(); limit != f.limitName {
			continue
		}
		w, ok := parseWaiter(doc, entry, isOtherIndex)
		if !ok {
			return nil, false
		}
		if f.matches(w) {
			found = append(found, w)
		}
	}
	return found, len(found) > 0
}

func parseWaiter(doc bson.Raw, entry bson.RawValue, isOtherIndex bool) (w waiter, ok bool) {
	priority, hasPriority := rawbson.WholeNumber(rawbson.Field(entry, "priority"))
	keys := []bson.RawValue{rawbson.Field(entry, "key")}
	if isOtherIndex {
		keys = rawbson.ArrayValues(keys[0])
	}
	if len(keys) != 1 {
		return w, false
	}
	key, hasKey := keys[0].StringValueOK()
	first, _ := rawbson.Field(entry, "first").StringValueOK()
	count, _ := rawbson.WholeNumber(rawbson.Field(entry, "count"))
	w = waiter{runID: rawbson.String(doc.Lookup("_id")), priority: int(priority), key: key, ticketCount: int(count)}
	w.runVersion, _ = rawbson.WholeNumber(doc.Lookup("version"))
	for _, v := range rawbson.ArrayValues(rawbson.Field(entry, "waiting")) {
		id, isText := v.StringValueOK()
		if !isText {
			return w, false
		}
		w.ticketIDs = append(w.ticketIDs, id)
	}
	return w, hasPriority && hasKey && len(w.ticketIDs) > 0 && w.ticketIDs[0] == first
}

// waiterPage holds the first waiters that match a filter, in the order of compareWaiters.
type waiterPage struct {
	waiters        []waiter
	hasAllWaiters  bool
	hasNoLaterKeys bool // all waiters beyond this page have the same key as the page's last waiter
}

func newCompletePage(waiters []waiter) waiterPage {
	return waiterPage{waiters: slices.SortedFunc(slices.Values(waiters), compareWaiters), hasAllWaiters: true}
}

func (p waiterPage) hasAllKeys() bool { return p.hasAllWaiters || p.hasNoLaterKeys }

// truncatedAfter returns p without the waiters after last.
func (p waiterPage) truncatedAfter(last waiter) waiterPage {
	return waiterPage{waiters: slices.DeleteFunc(p.waiters, func(w waiter) bool { return compareWaiters(w, last) > 0 })}
}

// filteredBy returns a copy of p with only the waiters that match f.
func (p waiterPage) filteredBy(f waiterFilter) waiterPage {
	p.waiters = slices.DeleteFunc(slices.Clone(p.waiters), func(w waiter) bool { return !f.matches(w) })
	return p
}
