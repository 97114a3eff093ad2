package main

import (
	"context"
	"errors"
	"flag"
	"fmt"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

func discardCommand(flags *flag.FlagSet) commandFunc {
	selection := addDeadLetterSelection(flags, "discard")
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
			causes = append(causes, fmt.Sprintf("%q (%d)", truncate(c.Cause, 200), c.Count))
		}
		a.logf("selected, by cause: %s", joinFirst(causes))
		c := a.changeDeadLetters("discard", found.letters, store.discard, "not discarded (no longer dead-lettered)")
		c.effectDescription = "be discarded permanently, and never delivered"
		return a.applyChange(ctx, c)
	}
}

func (x *executionBackend) discard(ctx context.Context, batch []pendingOrDeadEntry) (int, error) {
	entries := make([]mongostore.Entry, len(batch))
	for i, e := range batch {
		entries[i] = e.storeEntry
	}
	return x.Discard(ctx, entries...)
}

func (d *outboxBackend) discard(ctx context.Context, batch []pendingOrDeadEntry) (int, error) {
	ids := make([]string, len(batch))
	for i, e := range batch {
		ids[i] = e.ID
	}
	return d.Discard(ctx, ids...)
}

// rejectNeededDeadLetters fails if a run would wait forever without one of the dead letters. Only its event or
// timer wakes an unfinished run, and only a child's event gives the parent its result.
func (r runBackend) rejectNeededDeadLetters(ctx context.Context, letters []pendingOrDeadEntry) error {
	a := r.app
	for _, e := range letters {
		run, err := r.Inspect(ctx, e.Execution)
		if err != nil {
			return err
		}
		problem, resume := "cannot discard "+shellQuoteID(e.ID)+", because ", "use "+a.suggest("resume", e.Execution)
		if run.Summary.FinishedAt.IsZero() {
			return &exitError{exitProblemFound, problem + a.nameItem(e.Execution) + " would never continue", resume + " to retry it, or " + a.suggest("terminate", e.Execution) + " to end it"}
		}
		if !e.notifiesParent() {
			continue
		}
		switch waits, err := r.hasUnfinishedParent(ctx, run); {
		case err != nil:
			return err
		case waits:
			return &exitError{exitProblemFound, problem + "the parent " + shellQuoteID(e.Target) + " would never get the result", resume + " to deliver it, or terminate the parent first"}
		}
	}
	return nil
}

func (r runBackend) hasUnfinishedParent(ctx context.Context, child *mongostore.Inspection) (bool, error) {
	engine, err := flow.New(r.app.executionStore, flow.Options{Queue: parseRunSnapshot(child.Data).Parent.Queue})
	if err != nil {
		return false, err
	}
	parent, err := engine.Store().Inspect(ctx, child.Summary.ParentID)
	if errors.Is(err, mongostore.ErrNotFound) {
		return false, nil
	}
	return err == nil && parent.Summary.FinishedAt.IsZero(), err
}
