package main

import (
	"context"
	"errors"
	"flag"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

var deleteCmd = subcommand{
	name:         "delete",
	argsSynopsis: "ID...",
	minArgs:      1,
	maxArgs:      -1,
	defineFlags:  deleteCommand,
	changesData:  true,
	summary:      "delete executions permanently, with their undelivered entries",
	help:         "  Children are not deleted. A workflow run must have finished. See also erase.\n",
}

func deleteCommand(*flag.FlagSet) commandFunc {
	return func(ctx context.Context, a *app, ids []string) error {
		if a.useOutbox {
			return usageErrorf("delete cannot be used with -outbox, because a deleted event could be published again; use `mongostore bury -outbox`, then `mongostore discard -outbox`")
		}
		return a.changeExecutions(ctx, ids, "be deleted permanently", rejectEntryIDs(ids, (*executionBackend).planDelete))
	}
}

// rejectEntryIDs wraps plan so that it fails if the user passed the ID of an entry. Other subcommands take such an ID to mean the entry's
// execution, so `delete outbox:order-7:4` would otherwise delete all of order-7.
func rejectEntryIDs(ids []string, plan executionPlanner) executionPlanner {
	named := make(map[string]bool, len(ids))
	for _, id := range ids {
		named[id] = true
	}
	return func(x *executionBackend, in *mongostore.Inspection) (itemChange, error) {
		if !named[in.Summary.ID] {
			return nil, &exitError{exitUsage, "delete does not take the ID of an entry of " + x.app.nameItem(in.Summary.ID), "to remove one entry, use bury and then discard"}
		}
		return plan(x, in)
	}
}

func (x *executionBackend) planDelete(in *mongostore.Inspection) (itemChange, error) {
	a := x.app
	s := in.Summary
	name := a.nameItem(s.ID)
	pending := pendingEntries(in)
	dead := deadEntries(in)
	remove := func(ctx context.Context, id string) error { return x.Delete(ctx, id, s.Version) }
	conflict := cannotChange(name+" has changed meanwhile, and was not deleted", "run the command again")
	switch {
	case x.engine == nil:
	case s.Err != nil || runquery.ControlOf(x.engine).CheckSnapshot(s.ID, in.Data) != nil:
		// The engine cannot decode the run, so it can neither terminate nor delete it; delete the document through the store.
		a.logf("%s is damaged, so no parent is notified, and its checkpoints stay for up to a week after flow.Options.Retention has passed", name)
	case s.FinishedAt.IsZero():
		if wait := x.explainWait(in); wait != "" {
			a.logf("%s: %s", name, wait)
		}
		return nil, cannotChange(name+" is "+s.Status, "first use "+a.suggest("cancel", s.ID)+" or "+a.suggest("terminate", s.ID))
	case slices.ContainsFunc(slices.Concat(pending, dead), pendingOrDeadEntry.notifiesParent):
		return nil, cannotChange(name+" has yet to notify its parent", "see "+a.suggest("show", s.ID))
	case admin.HasChildrenToCancel(in):
		return nil, cannotChange(name+" has yet to cancel its children", "see "+a.suggest("show", s.ID))
	case len(runformat.Parse(in.Data).Tickets) > 0:
		// The run has a slot of a limit, or waits for one. Engine.Delete may return ErrConflict even if the run is not leased, because an
		// interrupted step may still be running.
		remove = x.engine.Delete
		conflict = cannotChange(name+" keeps a slot of a limit until its running steps have returned or their lease has expired",
			"run the command again later")
		if in.LeasedUntil.After(a.now()) {
			return nil, conflict
		}
	default:
		remove = x.engine.Delete
	}
	if s.FinishedAt.IsZero() {
		a.logf("%s has not finished", name)
	}
	if len(pending) > 0 {
		a.logf("%s has %s that will be lost: %s", name, pluralize(len(pending), "pending entry", "pending entries"), joinFirst(quotedEntryIDs(pending)))
	}
	if len(dead) > 0 {
		a.logf("%s has %s that will be lost: %s", name, pluralize(len(dead), "dead letter", "dead letters"), joinFirst(quotedEntryIDs(dead)))
	}
	return a.changeByID(func(ctx context.Context, id string) (bool, error) {
		err := remove(ctx, id)
		if errors.Is(err, mongostore.ErrConflict) && !errors.Is(err, mongostore.ErrNotFound) {
			return false, nil
		}
		return err == nil, err
	}, s.ID, conflict), nil
}

// notifiesParent reports whether an entry of a workflow run passes the run's result to its parent.
func (e pendingOrDeadEntry) notifiesParent() bool { return e.Kind == "event" && e.Target != "" }
