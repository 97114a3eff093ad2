package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/indexes"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/notify"
)

// What doctor finds about the collections, and about what processes have left of their settings.

// lookAtDatabase sees which of the two stores are here.
func lookAtDatabase(ctx context.Context, x *examination) error {
	found, err := x.database.ListCollectionSpecifications(ctx, bson.D{})
	if err != nil {
		x.over = !mongox.IsRejection(err) // later checks would take the collections for absent, and pass
		return err
	}
	x.collections = map[string]*mongo.CollectionSpecification{}
	for i := range found {
		x.collections[found[i].Name] = &found[i]
	}
	if x.hasExecutions() && !x.outbox || x.hasOutbox() {
		return nil
	}
	x.over = true
	name := x.prefix + "executions"
	if x.outbox {
		name = x.outboxPrefix + "deliveries"
	}
	return x.nothingHere(ctx, name)
}

// hasExecutions is also true where that cannot be known.
func (x *examination) hasExecutions() bool {
	return x.collections == nil || x.collections[x.prefix+"executions"] != nil
}

func (x *examination) hasOutbox() bool { return x.collections[x.outboxPrefix+"deliveries"] != nil }

// needed are the collections that programs use.
func (x *examination) needed() (names []string) {
	if x.hasExecutions() {
		names = append(names, x.prefix+"executions", x.prefix+"counters")
	}
	if x.hasOutbox() {
		names = append(names, x.outboxPrefix+"deliveries", x.outboxPrefix+"events", x.outboxPrefix+"keys")
	}
	return names
}

func lookAtExecutions(ctx context.Context, x *examination) error {
	if x.collections == nil || !x.hasExecutions() {
		return nil
	}
	return x.lookAtCollections(ctx, x.prefix, "executions", indexes.Executions, "counters")
}

func lookAtOutbox(ctx context.Context, x *examination) error {
	if !x.hasOutbox() {
		return nil
	}
	standalone, err := mongox.IsStandalone(ctx, x.client)
	if err != nil {
		return err
	}
	if standalone {
		x.found(isWrong, "the outbox needs a replica set, and the server is a standalone", "make it a replica set; one member is enough")
		return nil
	}
	return x.lookAtCollections(ctx, x.outboxPrefix, "deliveries", indexes.Deliveries, "events", "keys")
}

// lookAtCollections compares those of a store with what Setup makes.
func (x *examination) lookAtCollections(ctx context.Context, prefix, indexed string, specs []indexes.Spec, others ...string) error {
	for _, name := range append(others, indexed) {
		if spec := x.collections[prefix+name]; spec != nil && indexes.HasCollation(spec.Options) {
			x.found(isWrong, x.db+"."+prefix+name+" has a collation, by which two ids may be one",
				"copy its documents into a collection without one, while the programs are stopped")
		}
	}
	state, err := indexes.Look(ctx, x.database.Collection(prefix+indexed), specs)
	if err != nil {
		return err
	}
	const setUp = "call Store.Setup when the program starts, or once from a job"
	switch {
	case len(state.Missing) == len(specs):
		x.found(isWrong, "Store.Setup was never called for "+x.db+"."+prefix+indexed+", so claims and listings read all of it", setUp)
	case len(state.Missing) > 0:
		x.found(isWrong, x.db+"."+prefix+indexed+" lacks the index "+strings.Join(state.Missing, ", ")+", and reads all of it in its place", setUp)
	}
	for _, wrong := range state.Wrong {
		index := strings.TrimPrefix(wrong.Name, prefix+indexed+".")
		x.found(isWrong, "the index "+wrong.Error()+", so Store.Setup fails", fmt.Sprintf("db.getCollection(%q).dropIndex(%q), then call Store.Setup", prefix+indexed, index))
	}
	if spec := x.collections[prefix+notify.Collection]; spec == nil {
		x.found(isMinor, "there is no collection "+x.db+"."+prefix+notify.Collection+", so processes cannot wake each other, and look every second", setUp)
	} else if capped, _ := spec.Options.Lookup("capped").BooleanOK(); !capped {
		x.found(isMinor, x.db+"."+prefix+notify.Collection+" is not capped, so processes cannot wake each other, and look every second", "drop it, and call Store.Setup")
	}
	return nil
}

// lookAtSettings tells of processes that differ where all must agree, and of commits that may be lost.
func lookAtSettings(ctx context.Context, x *examination) (err error) {
	if !x.hasExecutions() {
		return nil
	}
	x.settings, err = readSettings(ctx, x.database.Collection(x.prefix+"counters"))
	if x.settings == nil {
		return err
	}
	switch n, what := x.settings.changes(x.now().Add(-24 * time.Hour)); {
	case n == 1: // as a new release does
		x.found(isMinor, "the Config of the processes has changed within a day: "+what, "see that all of them have the new one")
	case n > 1:
		x.found(isWrong, "processes that were set up within a day had different settings, by turns: "+what,
			"give all processes the same Config, restart them, and call Store.Adopt once")
	}
	standalone, err := mongox.IsStandalone(ctx, x.client)
	if err == nil && !standalone && x.settings.mayLose() {
		x.found(isMinor, "the write concern of the programs is weaker than majority, so a failover can lose commits that were acknowledged",
			"leave Config.WriteConcern nil, in all processes at the same time")
	}
	return err
}

func (s *settings) mayLose() bool {
	return s.WriteConcern.W != nil && s.WriteConcern.W != "majority"
}

// lookAtProcessClocks compares the clocks of processes by what they have rung: each ring has the time of its
// process, and the collection the order in which they came.
func lookAtProcessClocks(ctx context.Context, x *examination) error {
	for _, prefix := range []string{x.prefix, x.outboxPrefix} {
		if x.collections[prefix+notify.Collection] == nil {
			continue
		}
		cursor, err := x.database.Collection(prefix+notify.Collection).Find(ctx, bson.D{}, options.Find().SetProjection(bson.D{{Key: "_id", Value: 1}}))
		if err != nil {
			return err
		}
		var rings []struct {
			ID bson.ObjectID `bson:"_id"`
		}
		if err := cursor.All(ctx, &rings); err != nil {
			return err
		}
		var latest time.Time
		var apart time.Duration
		for _, r := range rings {
			at := r.ID.Timestamp()
			if x.now().Sub(at) > time.Hour {
				continue // the clocks may have been set since
			}
			if at.After(latest) {
				latest = at
			}
			apart = max(apart, latest.Sub(at))
		}
		if apart > clocksApart {
			x.found(isWrong, fmt.Sprintf("the clocks of two processes were %s apart within the last hour", apart),
				"let NTP set the clocks of all machines: relays go by them, and two may work on one execution at once")
			return nil
		}
	}
	return nil
}
