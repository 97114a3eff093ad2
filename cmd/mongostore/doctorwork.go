package main

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
)

// What doctor finds about the work: whether somebody does it.

// late is for how long work may be due before something is wrong: relays look every few seconds.
const late = time.Minute

func lookAtWork(ctx context.Context, x *examination) error {
	if !x.hasExecutions() {
		return nil
	}
	k, err := x.app.executions(ctx)
	if err != nil {
		return err
	}
	return x.lookAtStats(ctx, k, "", "a relay (Relay.Run) runs in some process, and that its Definitions leave out none")
}

func lookAtOutboxWork(ctx context.Context, x *examination) error {
	if !x.hasOutbox() {
		return nil
	}
	k, err := x.deliveries()
	if err != nil {
		return err
	}
	return x.lookAtStats(ctx, k, " -outbox", "a process runs the bus (Bus.Run), and has the handlers that `mongostore list -outbox -status pending` names")
}

// lookAtStats judges the counts of a store. The flag is what its commands need, and running who has to run.
func (x *examination) lookAtStats(ctx context.Context, k keeper, flag, running string) error {
	s, err := k.stats(ctx)
	if err != nil {
		return err
	}
	held := s.count("leased") + s.count("processing")
	waits := x.now().Sub(s.oldestDue)
	switch {
	case s.oldestDue.IsZero() || waits < late:
	case held == 0:
		x.found(isWrong, "work has been due for "+age(waits)+", and nobody does it", "see that "+running)
	default:
		x.found(isWrong, "work has been due for "+age(waits)+", though some is done", "see by `mongostore watch"+flag+"` whether it gets less; if not, run more workers or processes")
	}
	if n := s.count("long_running"); n > 0 {
		x.found(isWrong, number(n, "handler has", "handlers have")+" been running for longer than StuckAfter, and may hang",
			"see `mongostore stuck"+flag+"` for which; take a goroutine dump of the process, then restart it. "+
				"Give the handler a timeout that it obeys, or raise StuckAfter if it needs this long")
	}
	if n := s.count("dead"); n > 0 {
		x.found(isWrong, number(n, "dead letter waits", "dead letters wait")+" for somebody", "see `mongostore dead -causes"+flag+"`, mend the cause, then have them delivered again by `mongostore requeue"+flag+" -cause TEXT -yes`")
	}
	if n := s.count("backing_off"); n > 0 {
		x.found(isMinor, number(n, "delivery fails and is", "deliveries fail and are")+" tried again", "see `mongostore stuck"+flag+"` for the errors")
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

// lookAtForgotten looks for what no relay will ever see: a process with other Config.RelayKinds has stored
// it, or harel. What others have done since stands behind it, so the oldest are enough.
func lookAtForgotten(ctx context.Context, x *examination) error {
	if !x.hasExecutions() {
		return nil
	}
	exists := func(is bool) bson.D { return bson.D{{Key: "$exists", Value: is}} }
	overdue := bson.D{{Key: "$lt", Value: document.Seconds(x.now().Add(-late))}}
	for _, kind := range []struct {
		field, by string
		filter    any
	}{{"outbox", "outbox.seq", exists(true)}, {"spawns", "spawns.seq", exists(true)}, {"timers", "timer_at", overdue}} {
		if !x.settings.relays(kind.field) {
			continue
		}
		some := bson.D{{Key: "$nin", Value: bson.A{bson.D{}, bson.A{}, nil}}} // of cancelled timers the time may be left
		id, err := x.firstOf(ctx, bson.D{{Key: kind.by, Value: kind.filter}}, kind.by, bson.D{{Key: "due_at", Value: exists(false)}, {Key: kind.field, Value: some}})
		if err != nil {
			return err
		}
		if id != "" {
			x.found(isWrong, "no relay will see the "+kind.field+" of "+word(id)+", because a process with other Config.RelayKinds, or harel, has stored it",
				"give all processes the same Config, then call Store.Adopt once")
			return nil
		}
	}
	return nil
}

// firstOf gives the first execution that is so, of the first thousand that an index finds; empty: none is.
func (x *examination) firstOf(ctx context.Context, found bson.D, by string, so bson.D) (id string, err error) {
	const most = 1000
	stage := func(name string, value any) bson.D { return bson.D{{Key: name, Value: value}} }
	cursor, err := x.database.Collection(x.prefix+"executions").Aggregate(ctx, mongo.Pipeline{
		stage("$match", found), stage("$sort", bson.D{{Key: by, Value: 1}}), stage("$limit", most),
		stage("$match", so), stage("$limit", 1), stage("$project", bson.D{{Key: "_id", Value: 1}}),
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
