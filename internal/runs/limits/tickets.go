package limits

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file creates ticket IDs, and builds the "tickets" field of a run's document, through which queries find waiting runs.

// ticketIDCounter is part of each ticket ID, so that the IDs which a process creates in one millisecond sort in order of creation.
var ticketIDCounter atomic.Uint64

const ticketIDTimeDigits = 12

// NewTicketID returns a unique ticket ID. IDs sort by the millisecond of now, and then, within one process, in order of creation.
func NewTicketID(now time.Time) string {
	return fmt.Sprintf("%0*x%010x%08x", ticketIDTimeDigits, max(now.UnixMilli(), 0), ticketIDCounter.Add(1)%(1<<40), rand.Uint32())
}

const costSeparator = "x"

// WithCost returns the ticket ID with the cost appended, or unchanged if the cost is at most 1. Index entries and holders have the ID, so
// they need no field for the cost.
func WithCost(id string, cost int) string {
	if cost <= 1 {
		return id
	}
	return id + costSeparator + strconv.Itoa(cost)
}

// CostOf returns how many starts the ticket with this ID counts as.
func CostOf(id string) int {
	_, text, _ := strings.Cut(id, costSeparator)
	if text == "" {
		return 1
	}
	cost, _ := strconv.Atoi(text)
	return max(cost, 1)
}

// IssuedAt returns the time at which a ticket ID was created, or zero if the ID is malformed.
func IssuedAt(id string) time.Time {
	millis, err := strconv.ParseInt(id[:min(len(id), ticketIDTimeDigits)], 16, 64)
	if err != nil {
		return time.Time{}
	}
	return time.UnixMilli(millis).UTC()
}

// Field builds the "tickets" field of a run's document. It is a copy of the tickets in the run's snapshot, which is JSON text that MongoDB
// cannot index. It has these members:
//   - states: the state of each ticket, by ID.
//   - held and own, if any: the limits in which the run has slots, and the ID of the ticket for the run as a whole.
//   - the fields of buildIndexEntry, for the oldest group of waiting tickets.
//   - others: the same fields for each further group.
func Field(tickets []runformat.IssuedTicket) document.Tickets {
	states := bson.D{}
	held := []string{}
	waiting := map[runformat.Ticket][]string{}
	var oldestFirst []runformat.Ticket
	for _, t := range slices.SortedFunc(slices.Values(tickets), compareOldestFirst) {
		states = append(states, bson.E{Key: strings.ReplaceAll(t.ID, "\x00", ""), Value: t.State}) // BSON forbids NUL in a key
		// Tickets that differ only in cost share an index entry.
		t.Cost = 0
		if !t.IsWaiting() {
			held = append(held, t.Limit)
			continue
		}
		waiting[t.Ticket] = append(waiting[t.Ticket], t.ID)
		if len(waiting[t.Ticket]) == 1 {
			oldestFirst = append(oldestFirst, t.Ticket)
		}
	}
	field := rawbson.Op("states", states)
	slices.Sort(held)
	if len(held) > 0 {
		field = append(field, bson.E{Key: "held", Value: slices.Compact(held)})
	}
	if i := slices.IndexFunc(tickets, func(t runformat.IssuedTicket) bool { return t.Call == "" }); i >= 0 {
		field = append(field, bson.E{Key: "own", Value: tickets[i].ID})
	}
	var others bson.A
	for i, t := range oldestFirst {
		if i == 0 {
			field = append(field, buildIndexEntry(t, t.Key, waiting[t])...)
		} else {
			others = append(others, buildIndexEntry(t, bson.A{t.Key}, waiting[t])) // waiterFilter.toBSON says why the key is in an array
		}
	}
	if others != nil {
		field = append(field, bson.E{Key: "others", Value: others})
	}
	return document.Tickets(rawbson.MustMarshal(field))
}

func compareOldestFirst(a, b runformat.IssuedTicket) int { return strings.Compare(a.ID, b.ID) }

// buildIndexEntry builds the indexed fields for the tickets of a run that wait with the same limit, key and priority. It counts all of ids,
// but lists only as many as one pass can admit.
func buildIndexEntry(t runformat.Ticket, key any, ids []string) bson.D {
	return bson.D{
		{Key: "limit", Value: t.Limit}, {Key: "priority", Value: t.Priority}, {Key: "key", Value: key}, {Key: "first", Value: ids[0]},
		{Key: "waiting", Value: ids[:min(len(ids), maxAdmissionsPerPass)]}, {Key: "count", Value: len(ids)},
	}
}
