package main

import (
	"cmp"
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// backlogHints holds the parts of a fix that depend on the store.
type backlogHints struct {
	command func(args string) string // app.queueCommand or app.outboxCommand
	worker  string                   // completes the advice "check that ...", which is printed if no worker is active
}

// suggest returns a command for the store in backquotes. The arguments in rest follow the flags that select the store.
func (h backlogHints) suggest(args string, rest ...string) string {
	return "`" + joinWords(append([]string{h.command(args)}, rest...)) + "`"
}

func checkExecutionBacklog(ctx context.Context, x *checkup) error {
	store, err := x.app.newExecutionBackend(ctx)
	if err != nil {
		return err
	}
	if x.useFlow {
		anyRun := func(context.Context) (workSplit, error) { return workSplit{}, nil }
		hints := backlogHints{x.queueCommand, "some process calls Engine.Run for this queue"}
		return x.checkBacklog(admin.SkipSleepingRuns(ctx), runBackend{executionBackend: store}, anyRun, hints)
	}
	byDefinition := func(ctx context.Context) (workSplit, error) { return x.splitByDefinition(ctx, store) }
	const worker = "some process runs a relay (Relay.Run), and that the relays' Definitions cover every definition"
	return x.checkBacklog(ctx, store, byDefinition, backlogHints{x.queueCommand, worker})
}

func checkOutboxBacklog(ctx context.Context, x *checkup) error {
	store, err := x.newOutboxBackend()
	if err != nil {
		return err
	}
	byHandler := func(ctx context.Context) (workSplit, error) { return x.splitByHandler(ctx, store) }
	worker := "some process runs a bus (Bus.Run) with the handlers shown by `" + x.outboxCommand("list") + " -status pending`"
	return x.checkBacklog(ctx, store, byHandler, backlogHints{x.outboxCommand, worker})
}

// checkBacklog reports overdue, long-running, dead-lettered and failing work, each with a suggested fix.
func (x *checkup) checkBacklog(ctx context.Context, store backend, readSplit workSplitReader, hints backlogHints) error {
	s, err := store.readStats(ctx)
	// A missing privilege counts as a problem here. With only a note, doctor would exit with 0 although it has not checked the work.
	if mongox.HasCode(err, mongox.CodeUnauthorized) {
		x.addFinding(severityBad, "cannot read the work of this store: "+x.toExitError(err).problem, readRoleAdvice+", or "+grantAdvice)
		return nil
	}
	if err != nil {
		return err
	}
	if overdue := x.now().Sub(s.oldestDueAt); !s.oldestDueAt.IsZero() && overdue >= admin.OverdueAfter {
		var split workSplit
		split, err = readSplit(ctx) // after an error, the overdue work is still reported
		x.reportOverdueWork(overdue, s.countByName("leased")+s.countByName("processing") > 0, split, hints)
	}
	if runs, isQueue := store.(runBackend); isQueue && s.countByName("failing") > 0 {
		err = x.reportFailingRuns(ctx, runs.executionBackend)
	}
	err = cmp.Or(err, x.reportLastingFailure(ctx, store, hints))
	x.reportCounts(s, hints)
	return err
}

// reportLastingFailure reports the oldest failure if it has lasted for x.failingAfter.
func (x *checkup) reportLastingFailure(ctx context.Context, store backend, hints backlogHints) error {
	f, err := store.OldestFailure(ctx)
	if err != nil || f.Since.IsZero() || x.now().Sub(f.Since) < x.failingAfter {
		return err
	}
	problem := "the handler of " + shellQuoteID(f.ID) + " has been failing for " + x.formatAge(f.Since)
	if f.Error != "" {
		problem += "; the error is: " + summarizeError(f.Error)
	}
	x.addFinding(severityBad, problem,
		"run "+hints.suggest("stuck")+" to list all failures; after a fix, "+hints.suggest("retry", "-all -yes")+" ends the backoffs")
	return nil
}

// reportCounts adds findings for long-running, dead-lettered, retrying and paused work.
func (x *checkup) reportCounts(s storeStats, hints backlogHints) {
	stuck := "run " + hints.suggest("stuck")
	interrupt := "take a goroutine dump of the process, then run " + hints.suggest("interrupt", "ID -yes")
	if n := s.countByName("long_running"); n > 0 && x.useFlow {
		x.addFinding(severityBad, pluralize(n, "run has", "runs have")+" been executing for longer than flow.Options.StuckAfter and may be hung",
			stuck+" to find the run, "+interrupt+", or restart the process if the step ignores its context. "+
				"Give the step a StepOptions.Timeout that it respects, or raise flow.Options.StuckAfter if it needs this long")
	} else if n > 0 {
		x.addFinding(severityBad, pluralize(n, "handler has", "handlers have")+" been running longer than StuckAfter and may be hung",
			stuck+" to find the entry, "+interrupt+", or restart the process if the handler ignores its context. "+
				"Give the handler a timeout that it respects, or raise StuckAfter if it needs this long")
	}
	if n := s.countByName("dead"); n > 0 {
		giveUp := hints.suggest("discard", "-cause TEXT")
		if x.useFlow {
			giveUp = hints.suggest("terminate", "RUN")
		}
		x.addFinding(severityBad, pluralize(n, "dead letter needs", "dead letters need")+" attention",
			"run "+hints.suggest("dead -causes")+" to list the causes, fix them, then run "+hints.suggest("requeue", "-cause TEXT -yes")+
				". If a cause cannot be fixed, use "+giveUp)
	}
	if n := s.countByName("backing_off"); n > 0 {
		x.addFinding(severityNote, pluralize(n, "delivery is", "deliveries are")+" failing and being retried",
			stuck+" to see the errors; after a fix, "+hints.suggest("retry", "-all -yes")+" ends the backoffs")
	}
	if n := s.countByName("retrying") - s.countByName("failing"); n > 0 {
		x.addFinding(severityNote, pluralize(n, "run is", "runs are")+" retrying, but not counted as failing", stuck+" to see the errors")
	}
	if n := s.countByName("paused"); n > 0 {
		singular := "execution is"
		plural := "executions are"
		advice := "run " + hints.suggest("list -paused") + " to find them, and " + hints.suggest("resume", "ID -yes") + " to end a pause"
		if x.useFlow {
			singular = "run is"
			plural = "runs are"
			advice += "; after a restore, first follow " + restoreProcedure
		}
		x.addFinding(severityNote, pluralize(n, singular, plural)+" paused", advice)
	}
}

func (s storeStats) countByName(name string) int64 {
	for _, c := range s.counts {
		if c.name == name {
			return c.value
		}
	}
	return 0
}

// checkEntriesInvisibleToRelays finds pending entries that no relay will deliver. Relays find work by an execution's due_at field. The
// Python library harel never writes that field, and a process with different Config.RelayKinds may omit it. The check reads only the oldest
// entries, because an entry that is never delivered eventually becomes one of the oldest.
func checkEntriesInvisibleToRelays(ctx context.Context, x *checkup) error {
	if x.settingsErr != nil {
		x.skipCheck("the application's settings could not be read", "see the check settings")
		return nil
	}
	exists := func(want bool) bson.D { return bson.D{{Key: "$exists", Value: want}} }
	overdue := bson.D{{Key: "$lt", Value: document.Seconds(x.now().Add(-admin.OverdueAfter))}}
	for _, kind := range []struct {
		field, indexedField string
		filter              any
	}{{"outbox", "outbox.seq", exists(true)}, {"spawns", "spawns.seq", exists(true)}, {"timers", "timer_at", overdue}} {
		if !x.settings.isDeliveredByRelays(kind.field) {
			continue
		}
		// The timer_at field records when an execution's earliest timer is due, but it may stay set after the
		// timers are cancelled. The filter must therefore also check that the timers field is not empty.
		nonEmpty := bson.D{{Key: "$nin", Value: bson.A{bson.D{}, bson.A{}, nil}}}
		invisible := bson.D{{Key: "due_at", Value: exists(false)}, {Key: kind.field, Value: nonEmpty}}
		id, err := x.findAmongOldest(ctx, bson.D{{Key: kind.indexedField, Value: kind.filter}}, kind.indexedField, invisible)
		if err != nil {
			return err
		}
		if id != "" {
			x.addFinding(severityBad, "no relay will deliver the "+kind.field+" of "+shellQuoteID(id)+", stored by the Python library harel or by a process with different Config.RelayKinds",
				"give all processes the same Config, then run "+x.repairAllCommand())
			return nil
		}
	}
	return nil
}

// findAmongOldest returns the ID of an execution that matches filter, or "". To stay cheap, it examines only
// 1,000 executions: those that match indexFilter and have the lowest values of sortField.
func (x *checkup) findAmongOldest(ctx context.Context, indexFilter bson.D, sortField string, filter bson.D) (id string, err error) {
	const maxScanned = 1000
	stage := func(name string, value any) bson.D { return bson.D{{Key: name, Value: value}} }
	cursor, err := x.database.Collection(x.names.executions).Aggregate(ctx, mongo.Pipeline{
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
