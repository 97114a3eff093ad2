package main

import (
	"context"
	"errors"
	"flag"
	"strings"
	"sync/atomic"
)

const buriedByHand = "buried by hand"

func buryCommand(flags *flag.FlagSet) commandFunc {
	cause := flags.String("cause", buriedByHand, "record `TEXT` as the cause, instead of \""+buriedByHand+"\" and the handler's last error")
	return func(ctx context.Context, a *app, ids []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		var found []pendingOrDeadEntry
		for _, id := range uniqueIDs(ids) {
			e, err := store.findPendingEntry(ctx, id)
			if err != nil {
				return store.explainMissingEntry(ctx, id, err)
			}
			found = append(found, e)
		}
		var done atomic.Int64
		return a.applyChange(ctx, plannedChange{
			commandName: "bury", affectedCount: int64(len(found)), singularNoun: "entry", pluralNoun: "entries", effectDescription: "be dead-lettered", doneCount: &done,
			perform: func(ctx context.Context) (int64, error) {
				for _, e := range found {
					if err := store.moveToDeadLetters(ctx, e, errors.New(burialCause(*cause, e.Error))); err != nil {
						return done.Load(), err
					}
					done.Add(1)
				}
				return done.Load(), nil
			},
		})
	}
}

// burialCause returns the cause to record. By default, both "by hand" and the last error select the dead letter.
func burialCause(given, lastError string) string {
	switch {
	case given != buriedByHand || lastError == "":
		return given
	case strings.HasPrefix(lastError, buriedByHand): // requeued, and not attempted since
		return lastError
	}
	return buriedByHand + ": " + lastError
}

func isNotFound(err error) bool { return toExitError(err).exitCode == exitNotFound }

func (x *executionBackend) explainMissingEntry(ctx context.Context, id string, notFound error) error {
	if !isNotFound(notFound) {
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
	if !isNotFound(notFound) {
		return notFound
	}
	found, err := d.Named(ctx, id)
	if err != nil || len(found) == 0 || found[0].Message.ID != id {
		return notFound
	}
	return &exitError{exitNotFound, "expected the ID of a delivery, not of event " + shellQuoteID(id), "its deliveries are " + joinFirst(quotedEntryIDs(newEventDetails(found).Deliveries))}
}
