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

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/runformat"
)

// This file issues the IDs of tickets, and builds the top-level copy of a run's tickets.

// ticketIDCounter orders the tickets of one millisecond.
var ticketIDCounter atomic.Uint64

const ticketIDTimeDigits = 12

// NewTicketID returns an ID that sorts after those that this process has issued up to the same time.
func NewTicketID(now time.Time) string {
	return fmt.Sprintf("%0*x%010x%08x", ticketIDTimeDigits, max(now.UnixMilli(), 0), ticketIDCounter.Add(1)%(1<<40), rand.Uint32())
}

// IssuedAt returns the time of a ticket's ID, or zero if the ID is malformed.
func IssuedAt(id string) time.Time {
	millis, err := strconv.ParseInt(id[:min(len(id), ticketIDTimeDigits)], 16, 64)
	if err != nil {
		return time.Time{}
	}
	return time.UnixMilli(millis).UTC()
}

// Field returns the top-level field that holds a copy of a run's tickets; see docs/storage-format.md#the-run.
func Field(tickets []runformat.IssuedTicket) document.Tickets {
	states, held, waiting := bson.D{}, []string{}, map[runformat.Ticket][]string{}
	var oldestFirst []runformat.Ticket
	for _, t := range slices.SortedFunc(slices.Values(tickets), compareOldestFirst) {
		states = append(states, bson.E{Key: strings.ReplaceAll(t.ID, "\x00", ""), Value: t.State}) // a damaged ID must still encode
		if !t.IsWaiting() {
			held = append(held, t.Limit)
		} else if waiting[t.Ticket] = append(waiting[t.Ticket], t.ID); len(waiting[t.Ticket]) == 1 {
			oldestFirst = append(oldestFirst, t.Ticket)
		}
	}
	field := rawbson.Op("states", states)
	if slices.Sort(held); len(held) > 0 {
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
			others = append(others, buildIndexEntry(t, bson.A{t.Key}, waiting[t])) // selection.conditions needs the array
		}
	}
	if others != nil {
		field = append(field, bson.E{Key: "others", Value: others})
	}
	return document.Tickets(rawbson.MustMarshal(field))
}

func compareOldestFirst(a, b runformat.IssuedTicket) int { return strings.Compare(a.ID, b.ID) }

// buildIndexEntry describes the tickets with which a run waits for one limit, key and priority. It lists as many as one pass can admit.
func buildIndexEntry(t runformat.Ticket, key any, ids []string) bson.D {
	return bson.D{
		{Key: "limit", Value: t.Limit}, {Key: "priority", Value: t.Priority}, {Key: "key", Value: key}, {Key: "first", Value: ids[0]},
		{Key: "waiting", Value: ids[:min(len(ids), maxAdmissionsPerPass)]}, {Key: "count", Value: len(ids)},
	}
}
