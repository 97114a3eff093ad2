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

// checkDatabaseHasStore lists the collections, and skips the remaining checks if the database holds no store.
func checkDatabaseHasStore(ctx context.Context, x *doctorRun) error {
	found, err := x.database.ListCollectionSpecifications(ctx, bson.D{})
	if err != nil {
		x.skipRemainingChecks = !mongox.IsRejection(err) // if only listing is forbidden, the other checks can still run
		return err
	}
	x.collections = map[string]*mongo.CollectionSpecification{}
	for i := range found {
		x.collections[found[i].Name] = &found[i]
	}
	if x.hasExecutionsCollection() && !x.useOutbox || x.hasOutbox() {
		x.notePrefixWithoutStore()
		return nil
	}
	x.skipRemainingChecks = true
	name := x.collectionPrefix + "executions"
	if x.useOutbox {
		name = x.outboxPrefix + "deliveries"
	}
	return x.missingCollectionError(ctx, name)
}

// notePrefixWithoutStore reports a prefix that selects nothing. The checks of a missing store pass, because an
// application may use only the other store.
func (x *doctorRun) notePrefixWithoutStore() {
	const problem = " does not exist, so that store was not checked"
	if x.configPrefix != "" && !x.hasExecutionsCollection() {
		x.addFinding(severityNote, x.collectionPrefix+"executions"+problem, "check -prefix and MONGOSTORE_PREFIX")
	}
	if x.outboxPrefix != "outbox_" && !x.useFlow && !x.hasOutbox() {
		x.addFinding(severityNote, x.outboxPrefix+"deliveries"+problem, "check -outbox-prefix and MONGOSTORE_OUTBOX_PREFIX")
	}
}

// hasExecutionsCollection reports whether the executions collection exists, or may exist because the
// collections could not be listed.
func (x *doctorRun) hasExecutionsCollection() bool {
	return x.collections == nil || x.collections[x.collectionPrefix+"executions"] != nil
}

// hasOutbox reports whether there is an outbox to check. A queue is checked on its own.
func (x *doctorRun) hasOutbox() bool {
	return !x.useFlow && x.collections[x.outboxPrefix+"deliveries"] != nil
}

// requiredCollections returns the collections on which an application needs privileges.
func (x *doctorRun) requiredCollections() (names []string) {
	if x.hasExecutionsCollection() {
		names = append(names, x.collectionPrefix+"executions", x.collectionPrefix+"counters")
	}
	if x.useFlow {
		names = append(names, x.collectionPrefix+"checkpoints")
	}
	if x.hasOutbox() {
		names = append(names, x.outboxPrefix+"deliveries", x.outboxPrefix+"events", x.outboxPrefix+"keys")
	}
	return names
}

func checkExecutionSetup(ctx context.Context, x *doctorRun) error {
	if x.collections == nil || !x.hasExecutionsCollection() {
		return nil
	}
	others := []string{"counters"}
	if x.useFlow {
		others = append(others, "checkpoints")
	}
	return x.checkIndexesAndCollectionOptions(ctx, x.collectionPrefix, "executions", indexes.Executions, others...)
}

func checkOutboxSetup(ctx context.Context, x *doctorRun) error {
	if !x.hasOutbox() {
		return nil
	}
	standalone, err := mongox.IsStandalone(ctx, x.client)
	if err != nil {
		return err
	}
	if standalone {
		x.addFinding(severityBad, "the outbox requires a replica set, but the server is a standalone", "convert it to a replica set; one member is enough")
		return nil
	}
	return x.checkIndexesAndCollectionOptions(ctx, x.outboxPrefix, "deliveries", indexes.Deliveries, "events", "keys")
}

// checkIndexesAndCollectionOptions reports problems with one store's collections: missing or wrong indexes, an unusable
// notification collection, or a collation (which can make different IDs compare as equal).
func (x *doctorRun) checkIndexesAndCollectionOptions(ctx context.Context, prefix, indexedCollection string, wantIndexes []indexes.Spec, otherCollections ...string) error {
	for _, name := range append(otherCollections, indexedCollection) {
		if spec := x.collections[prefix+name]; spec != nil && indexes.HasCollation(spec.Options) {
			x.addFinding(severityBad, x.dbName+"."+prefix+name+" has a collation, so different IDs may compare as equal",
				"stop the application and copy the documents into a collection without a collation")
		}
	}
	state, err := indexes.Inspect(ctx, x.database.Collection(prefix+indexedCollection), wantIndexes)
	if err != nil {
		return err
	}
	setup := x.setupCommandFor(indexedCollection == "deliveries", "")
	callSetup := "run " + setup
	switch {
	case len(state.Missing) == len(wantIndexes):
		x.addFinding(severityBad, "Setup was never called for "+x.dbName+"."+prefix+indexedCollection+", so claims and listings scan the collection", callSetup)
	case len(state.Missing) > 0:
		x.addFinding(severityBad, x.dbName+"."+prefix+indexedCollection+" is missing index "+strings.Join(state.Missing, ", ")+", so some queries scan the collection", callSetup)
	}
	for _, wrong := range state.Mismatches {
		x.addFinding(severityBad, "the index "+wrong.Error()+", so Setup fails", dropIndexAdvice(prefix+indexedCollection, wrong)+", then run "+setup)
	}
	if spec := x.collections[prefix+notify.Collection]; spec == nil {
		x.addFinding(severityNote, "collection "+x.dbName+"."+prefix+notify.Collection+" does not exist, so processes cannot notify each other and poll every second", callSetup)
	} else if capped, _ := spec.Options.Lookup("capped").BooleanOK(); !capped {
		x.addFinding(severityNote, x.dbName+"."+prefix+notify.Collection+" is not capped, so processes cannot notify each other and poll every second", callSetup)
	}
	return nil
}

// setupCommandFor returns the quoted command that sets up the outbox, or else the selected queue or execution store.
func (x *doctorRun) setupCommandFor(isOutbox bool, flags string) string {
	if isOutbox {
		return "`mongostore " + x.withOutbox("setup") + flags + " -yes`"
	}
	return "`mongostore " + x.withQueue("setup") + flags + " -yes`"
}

func (x *doctorRun) repairAllCommand() string {
	return "`mongostore " + x.withQueue("repair") + " -all -yes`"
}

// dropIndexAdvice leaves it to the operator to drop a conflicting index, because something else may need it.
func dropIndexAdvice(collection string, wrong *indexes.MismatchError) string {
	return fmt.Sprintf("db.getCollection(%q).dropIndex(%q)", collection, strings.TrimPrefix(wrong.Name, collection+"."))
}

// checkApplicationSettings reports conflicting settings between processes, and an unsafe write concern.
func checkApplicationSettings(ctx context.Context, x *doctorRun) (err error) {
	if !x.hasExecutionsCollection() {
		return nil
	}
	x.settings, err = readSettings(ctx, x.database.Collection(x.collectionPrefix+"counters"))
	if x.settings == nil {
		return err
	}
	switch n, difference := x.settings.countChangesSince(x.now().Add(-24 * time.Hour)); {
	case n == 1: // one change of Config within 24 hours is normal after a deploy
		x.addFinding(severityNote, "the application's Config changed in the last 24 hours: "+difference, "make sure that all processes use the new Config")
	case n > 1:
		x.addFinding(severityBad, "processes started in the last 24 hours use conflicting settings: "+difference,
			"give all processes the same Config, restart them, and run "+x.repairAllCommand())
	}
	standalone, err := mongox.IsStandalone(ctx, x.client)
	if err == nil && !standalone && x.settings.canLoseCommitsOnFailover() {
		x.addFinding(severityNote, "the application's write concern is weaker than majority, so a failover can lose acknowledged commits",
			"set Config.WriteConcern to nil in all processes at the same time")
	}
	return err
}

func (s *storedSettings) canLoseCommitsOnFailover() bool {
	return s.WriteConcern.W != nil && s.WriteConcern.W != "majority"
}

// checkClockSkewBetweenProcesses detects clock skew between the application's processes. The processes wake each other by
// inserting notifications into a capped collection, which keeps them in order of arrival. Each notification's
// ObjectID holds the sender's time. If that time goes backwards between notifications, the clocks differ.
func checkClockSkewBetweenProcesses(ctx context.Context, x *doctorRun) error {
	for _, prefix := range []string{x.collectionPrefix, x.outboxPrefix} {
		if x.collections[prefix+notify.Collection] == nil {
			continue
		}
		cursor, err := x.database.Collection(prefix+notify.Collection).Find(ctx, bson.D{}, options.Find().SetProjection(bson.D{{Key: "_id", Value: 1}}))
		if err != nil {
			return err
		}
		var notifications []struct {
			ID bson.ObjectID `bson:"_id"`
		}
		if err := cursor.All(ctx, &notifications); err != nil {
			return err
		}
		var latest time.Time
		var skew time.Duration
		for _, r := range notifications {
			at := r.ID.Timestamp()
			if x.now().Sub(at) > time.Hour {
				continue // skip old notifications: the clocks may have been corrected since
			}
			if at.After(latest) {
				latest = at
			}
			skew = max(skew, latest.Sub(at))
		}
		if skew > maxClockSkew {
			reportProcessClockSkew(x, skew)
			return nil
		}
	}
	return nil
}

func reportProcessClockSkew(x *doctorRun, skew time.Duration) {
	severity, what := severityBad, fmt.Sprintf("the clocks of two processes were %s apart within the last hour", skew)
	if x.isRouter { // a router holds notifications while the primary shard is away, and then stores them in any order
		severity, what = severityNote, what+", or a shard outage delayed their notifications"
	}
	x.addFinding(severity, what, clockSkewAdvice)
}
