package mongostoretest

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// This file inspects the limits of a flow.Engine. The limits are executions in a separate store. A limit's timer becomes due when a ticket
// has changed, or when its rate allows further starts.

// limitedQueue holds the two stores of a queue that has limits: that of its runs, and that of its limits.
type limitedQueue struct {
	runs   *mongostore.Store
	limits *admin.Executions
}

// limitedQueuesOf returns the queues of the engines among relays that have limits. It sends one command per engine. An engine stores its
// limits in its first Drain, so an earlier call may miss them.
func limitedQueuesOf(ctx context.Context, relays []Relay) (queues []limitedQueue, _ error) {
	for _, relay := range relays {
		engine, ok := relay.(*flow.Engine)
		if !ok {
			continue
		}
		set, err := limits.Open(engine.Store())
		if err != nil { // the queue's name is too long to have limits
			continue
		}
		if exists, err := set.Exists(ctx); err != nil {
			return nil, err
		} else if exists {
			queues = append(queues, limitedQueue{engine.Store(), admin.ForStore(set.Store())})
		}
	}
	return queues, nil
}

// waitingTickets returns, by run, the number of tickets that wait for a slot. It leaves out paused runs.
func waitingTickets(ctx context.Context, runs *mongostore.Store) (map[string]int, error) {
	docs, err := admin.FlowSupportOf(runs).Find(ctx, document.Query{
		Filter: bson.D{
			{Key: indexes.OldestTickets.PartialField, Value: rawbson.Op("$exists", true)},
			{Key: "paused_at", Value: rawbson.Op("$exists", false)},
		},
		Fields: indexes.Ascending("tickets.count", "tickets.others.count"),
	})
	byRun := make(map[string]int, len(docs))
	for _, doc := range docs {
		for _, entry := range append(rawbson.ArrayValues(doc.Lookup("tickets", "others")), doc.Lookup("tickets")) {
			count, _ := rawbson.WholeNumber(rawbson.Field(entry, "count"))
			byRun[rawbson.String(doc.Lookup("_id"))] += int(count)
		}
	}
	return byRun, err
}

// describeRunsThatWaitForSlots describes the runs with a waiting ticket, apart from those that are listed already.
func describeRunsThatWaitForSlots(ctx context.Context, engine *flow.Engine, listed []admin.Pending) (lines []string) {
	waiting, err := waitingTickets(ctx, engine.Store())
	if err != nil {
		return []string{"cannot read the runs that wait for slots: " + err.Error()}
	}
	for _, run := range listed[:min(len(listed), maxItemsInFailureOutput)] {
		delete(waiting, run.ID)
	}
	for i, id := range slices.Sorted(maps.Keys(waiting)) {
		if i == maxItemsInFailureOutput {
			return append(lines, fmt.Sprintf("and %d more waiting for a slot", len(waiting)-i))
		}
		text := "run " + id + " waits for a slot"
		if run, err := engine.Describe(ctx, id); err == nil {
			text = formatRun(run)
		}
		lines = append(lines, strings.ReplaceAll(text, "\n", "\n  "))
	}
	return lines
}

// describeLimitTimers returns a line for each limit that has a timer, with the time at which the limit next tries to admit tickets.
func describeLimitTimers(ctx context.Context, relays []Relay) (lines []string) {
	queues, err := limitedQueuesOf(ctx, relays)
	for i := 0; err == nil && i < len(queues); i++ {
		var timers []admin.Pending
		timers, err = queues[i].limits.Pending(ctx)
		for _, limit := range timers {
			lines = append(lines, fmt.Sprintf("limit %q next looks for free slots at %s", limit.ID, formatTime(limit.Next)))
		}
	}
	if err != nil {
		return append(lines, "cannot read the limits: "+err.Error())
	}
	return lines
}

// isLimitsCollection reports whether the named collection holds the limits of a queue. The suffix includes the underscores around "limits".
// Otherwise the runs of a queue or a Config.Prefix whose name ends in "limits" would match too.
func isLimitsCollection(name string) bool {
	return strings.HasSuffix(name, "_"+runformat.LimitsPrefix+"executions")
}

// onlySchedulesLimit reports whether m changes only the timers or the lease of a limit. An engine sends such writes in the background and
// in each Drain, so their number and order vary. If they counted as writes, a fault at "the n-th write" would hit a different write in each
// run of a test.
func onlySchedulesLimit(m *proxy.Message) bool {
	return m.Command != "insert" && isLimitsCollection(collectionOf(m)) &&
		!slices.ContainsFunc(rawbson.ArrayValues(m.Request.Lookup("updates")), setsSnapshot)
}

func setsSnapshot(statement bson.RawValue) bool {
	update := rawbson.Field(statement, "u")
	return slices.ContainsFunc(append(rawbson.ArrayValues(update), update), func(stage bson.RawValue) bool {
		return !rawbson.Field(rawbson.Field(stage, "$set"), "data").IsZero()
	})
}
