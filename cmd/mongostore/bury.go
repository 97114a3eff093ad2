package main

import (
	"context"
	"flag"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/admin"
)

const buriedByHand = "buried by hand"

var buryCmd = subcommand{
	name:         "bury",
	argsSynopsis: "ENTRY...",
	minArgs:      1,
	maxArgs:      -1,
	defineFlags:  buryCommand,
	changesData:  true,
	summary:      "dead-letter pending entries, which unblocks the entries behind them",
	help:         "  It does not stop a running handler; see interrupt.\n",
}

func buryCommand(flags *flag.FlagSet) commandFunc {
	cause := flags.String("cause", buriedByHand, "record `TEXT` as the cause, instead of \""+buriedByHand+"\" and the handler's last error")
	return func(ctx context.Context, a *app, ids []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		var found []pendingOrDeadEntry
		ids = uniqueIDs(ids)
		for _, id := range ids {
			var e pendingOrDeadEntry
			if e, err = store.findPendingEntry(ctx, id); err == nil {
				found = append(found, e)
			} else if !e.isFinishedDelivery() { // skip a finished delivery, because IDs piped from `list -outbox` may include some
				return store.explainMissingEntry(ctx, id, err)
			}
		}
		if len(found) == 0 {
			return err
		}
		if skipped := len(ids) - len(found); skipped > 0 {
			a.logf("skipping %s already completed or dead", pluralize(skipped, "delivery that is", "deliveries that are"))
		}
		sortInDeliveryOrder(found) // the outbox can bury only the first delivery of a key, so bury them in order
		if !a.useOutbox {
			slices.Reverse(found) // go from last to first; otherwise burying one entry would let a relay deliver the next selected one
		}
		set := &changeSet{app: a}
		for _, e := range found {
			if *cause != buriedByHand {
				e.Error = "" // a cause from the user replaces the last error
			}
			set.changes = append(set.changes, func(ctx context.Context) error {
				return store.moveToDeadLetters(ctx, e, admin.ManualCause(*cause, e.Error))
			})
		}
		return set.apply(ctx, plannedChange{singularNoun: "entry", pluralNoun: "entries", effectDescription: "be dead-lettered"})
	}
}

func (a *app) isNotFound(err error) bool { return a.toExitError(err).exitCode == exitNotFound }

func (x *executionBackend) explainMissingEntry(ctx context.Context, id string, notFound error) error {
	if !x.app.isNotFound(notFound) {
		return notFound
	}
	in, err := x.Inspect(ctx, id)
	if err != nil {
		return notFound
	}
	var have []string
	if pending := pendingEntries(in); len(pending) > 0 {
		have = append(have, "its pending entries are "+joinFirst(quotedEntryIDs(pending)))
	}
	if len(in.Dead) > 0 {
		have = append(have, "its dead letters are "+joinFirst(quotedEntryIDs(deadEntries(in))))
	}
	if len(have) == 0 {
		have = []string{"it has no pending entries or dead letters"}
	}
	return &exitError{exitNotFound, "expected the ID of an entry, not of " + x.app.nameItem(id), strings.Join(have, "; ")}
}

func (d *outboxBackend) explainMissingEntry(ctx context.Context, id string, notFound error) error {
	if !d.app.isNotFound(notFound) {
		return notFound
	}
	found, err := d.Named(ctx, id)
	if err != nil || len(found) == 0 || found[0].Message.ID != id {
		return notFound
	}
	return &exitError{exitNotFound, "expected the ID of a delivery, not of event " + shellQuoteID(id), "its deliveries are " + joinFirst(quotedEntryIDs(newEventDetails(found).Deliveries))}
}
