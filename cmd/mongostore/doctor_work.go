package main

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
)

// overdueAfter is how long work may be due before doctor reports a problem. Relays poll every few seconds.
const overdueAfter = time.Minute

func checkExecutionWork(ctx context.Context, x *doctorRun) error {
	if !x.hasExecutions() {
		return nil
	}
	store, err := x.app.newExecutionBackend(ctx)
	if err != nil {
		return err
	}
	return x.checkStats(ctx, store, "", "some process runs a relay (Relay.Run), and that the relays' Definitions cover every definition")
}

func checkOutboxWork(ctx context.Context, x *doctorRun) error {
	if !x.hasOutbox() {
		return nil
	}
	store, err := x.newOutboxBackend()
	if err != nil {
		return err
	}
	return x.checkStats(ctx, store, " -outbox", "some process runs a bus (Bus.Run) with the handlers shown by `mongostore list -outbox -status pending`")
}

// checkStats reports overdue, long-running, dead-lettered and failing work. storeFlag is added to the
// suggested commands, and workerHint completes "check that ..." when no worker is active.
func (x *doctorRun) checkStats(ctx context.Context, store backend, storeFlag, workerHint string) error {
	s, err := store.stats(ctx)
	if err != nil {
		return err
	}
	inFlight := s.count("leased") + s.count("processing")
	overdue := x.now().Sub(s.oldestDue)
	switch {
	case s.oldestDue.IsZero() || overdue < overdueAfter:
	case inFlight == 0:
		x.report(levelBad, "work has been due for "+formatDuration(overdue)+" and is not being processed", "check that "+workerHint)
	default:
		x.report(levelBad, "work has been due for "+formatDuration(overdue)+" although workers are active", "run `mongostore watch"+storeFlag+"`; if the backlog does not shrink, add workers or processes")
	}
	if n := s.count("long_running"); n > 0 {
		x.report(levelBad, pluralize(n, "handler has", "handlers have")+" been running longer than StuckAfter and may be hung",
			"run `mongostore stuck"+storeFlag+"` to find the entry, take a goroutine dump of the process, then restart it. "+
				"Give the handler a timeout that it respects, or raise StuckAfter if it needs this long")
	}
	if n := s.count("dead"); n > 0 {
		x.report(levelBad, pluralize(n, "dead letter needs", "dead letters need")+" attention", "run `mongostore dead -causes"+storeFlag+"` to list the causes, fix them, then run `mongostore requeue"+storeFlag+" -cause TEXT -yes`")
	}
	if n := s.count("backing_off"); n > 0 {
		x.report(levelNote, pluralize(n, "delivery is", "deliveries are")+" failing and being retried", "run `mongostore stuck"+storeFlag+"` to see the errors")
	}
	return nil
}

func (s stats) count(name string) int64 {
	for _, c := range s.counts {
		if c.name == name {
			return c.n
		}
	}
	return 0
}

// checkUnscheduled finds entries that no relay will claim, because harel or a process with different
// Config.RelayKinds stored them without due_at. They stay undelivered, so reading the oldest suffices.
func checkUnscheduled(ctx context.Context, x *doctorRun) error {
	if !x.hasExecutions() {
		return nil
	}
	exists := func(want bool) bson.D { return bson.D{{Key: "$exists", Value: want}} }
	overdue := bson.D{{Key: "$lt", Value: document.Seconds(x.now().Add(-overdueAfter))}}
	for _, kind := range []struct {
		field, indexedField string
		filter              any
	}{{"outbox", "outbox.seq", exists(true)}, {"spawns", "spawns.seq", exists(true)}, {"timers", "timer_at", overdue}} {
		if !x.settings.isRelayed(kind.field) {
			continue
		}
		nonEmpty := bson.D{{Key: "$nin", Value: bson.A{bson.D{}, bson.A{}, nil}}} // timer_at may remain after the timers were cancelled
		id, err := x.findAmongOldest(ctx, bson.D{{Key: kind.indexedField, Value: kind.filter}}, kind.indexedField, bson.D{{Key: "due_at", Value: exists(false)}, {Key: kind.field, Value: nonEmpty}})
		if err != nil {
			return err
		}
		if id != "" {
			x.report(levelBad, "no relay will deliver the "+kind.field+" of "+quoteID(id)+", stored by harel or by a process with different Config.RelayKinds",
				"give all processes the same Config, then call Store.Adopt once")
			return nil
		}
	}
	return nil
}

// findAmongOldest returns the ID of the first execution that matches filter among the first 1,000 that match
// indexFilter in sortField order, or "" if there is none.
func (x *doctorRun) findAmongOldest(ctx context.Context, indexFilter bson.D, sortField string, filter bson.D) (id string, err error) {
	const maxScanned = 1000
	stage := func(name string, value any) bson.D { return bson.D{{Key: name, Value: value}} }
	cursor, err := x.database.Collection(x.prefix+"executions").Aggregate(ctx, mongo.Pipeline{
		stage("$match", indexFilter), stage("$sort", bson.D{{Key: sortField, Value: 1}}), stage("$limit", maxScanned),
		stage("$match", filter), stage("$limit", 1), stage("$project", bson.D{{Key: "_id", Value: 1}}),
	})
	if err != nil {
		return "", err
	}
	docs, err := rawbson.ReadAll(ctx, cursor)
	if len(docs) > 0 {
		id, _ = docs[0].Lookup("_id").StringValueOK()
	}
	return id, err
}
