package main

import (
	"context"
	"flag"
	"fmt"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/shellword"
)

var discardCmd = subcommand{
	name:             "discard",
	argsSynopsis:     "[ENTRY...]",
	maxArgs:          -1,
	defineFlags:      discardCommand,
	changesData:      true,
	assumesSoleStore: true,
	summary:          "remove dead letters permanently, selected by ID or by cause",
	help:             "  It refuses a dead letter that a workflow run needs in order to continue.\n",
}

func discardCommand(flags *flag.FlagSet) commandFunc {
	selection := addDeadLetterSelection(flags)
	return func(ctx context.Context, a *app, ids []string) error {
		store, found, err := selection.find(ctx, a, ids)
		if err != nil {
			return err
		}
		if runs, ok := store.(runBackend); ok {
			if err := runs.rejectNeededDeadLetters(ctx, found.letters); err != nil {
				return err
			}
		}
		var causes []string // -cause matches substrings, so it may select more than the user expects
		for _, c := range found.causes.sorted() {
			causes = append(causes, fmt.Sprintf("%s (%d)", shellword.Quote(truncate(c.Cause, 200)), c.Count))
		}
		a.logf("selected, by cause: %s", joinFirst(causes))
		c := a.changeDeadLetters(found.letters, store.discard, "not discarded (no longer dead-lettered)")
		c.effectDescription = "be discarded permanently, and never delivered"
		return a.applyChange(ctx, c)
	}
}

func (x *executionBackend) discard(ctx context.Context, batch []pendingOrDeadEntry) (int, error) {
	return x.Discard(ctx, storeEntriesOf(batch)...)
}

func (d *outboxBackend) discard(ctx context.Context, batch []pendingOrDeadEntry) (int, error) {
	return d.Discard(ctx, idsOf(batch)...)
}

// rejectNeededDeadLetters fails if a run would wait forever without one of the dead letters.
func (r runBackend) rejectNeededDeadLetters(ctx context.Context, letters []pendingOrDeadEntry) error {
	a := r.app
	for _, e := range letters {
		run, err := r.Inspect(ctx, e.Execution)
		if err != nil {
			return err
		}
		isThisEvent := func(d mongostore.DeadLetter) bool { return d.Entry.EntryID() == e.ID && admin.CancelsChildren(d.Entry) }
		// The event that cancels a terminated run's children may be discarded, because no run waits for it. Refusing would also keep the
		// terminated run from being deleted, which is impossible while the event exists.
		if slices.ContainsFunc(run.Dead, isThisEvent) {
			a.logf("without %s, children of %s may keep running; cancel them yourself", shellQuoteID(e.ID), a.nameItem(e.Execution))
			continue
		}
		problem := "cannot discard " + shellQuoteID(e.ID) + ", because "
		resume := "use " + a.suggest("resume", e.Execution)
		switch waiting, isParent, err := r.RunThatNeedsEntriesOf(ctx, run); {
		case err != nil:
			return err
		case isParent:
			return &exitError{exitProblemFound, problem + "the parent " + shellQuoteID(waiting) + " would never get the result", resume + " to deliver it, or terminate the parent first"}
		case waiting != "":
			return &exitError{exitProblemFound, problem + a.nameItem(waiting) + " would never continue", resume + " to retry it, or " + a.suggest("terminate", waiting) + " to end it"}
		}
	}
	return nil
}
