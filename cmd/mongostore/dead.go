package main

import (
	"context"
	"errors"
	"flag"
	"iter"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

type deadLetterFilter struct{ causeSubstring, executionID, handlerName string }

func (s *deadLetterFilter) addFlags(flags *flag.FlagSet) {
	flags.StringVar(&s.causeSubstring, "cause", "", "only dead letters whose cause contains `TEXT`")
	flags.StringVar(&s.executionID, "execution", "", "only dead letters of execution `ID`")
	flags.StringVar(&s.handlerName, "handler", "", "with -outbox: only dead letters of handler `NAME`")
}

// filterByCause yields the entries whose error text contains the value of the -cause flag. The value may be
// pasted from the command's output, so it may contain escapes or end in "...".
func (s deadLetterFilter) filterByCause(all iter.Seq2[pendingOrDeadEntry, error]) iter.Seq2[pendingOrDeadEntry, error] {
	text := strings.TrimSuffix(s.causeSubstring, "...")
	return func(yield func(pendingOrDeadEntry, error) bool) {
		for e, err := range all {
			if err == nil && !strings.Contains(e.Error, text) && !strings.Contains(escapeLine(e.Error), text) {
				continue
			}
			if !yield(e, err) {
				return
			}
		}
	}
}

func listDeadLettersCommand(flags *flag.FlagSet) commandFunc {
	var filter deadLetterFilter
	filter.addFlags(flags)
	limit := addLimitFlag(flags)
	causes := addCausesFlag(flags)
	return func(ctx context.Context, a *app, _ []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		emptyMessage := "no dead letters"
		if filter != (deadLetterFilter{}) {
			emptyMessage = "no dead letter matches"
		}
		letters := store.deadLetters(ctx, filter)
		if *causes {
			return a.printCauseCounts(*limit, emptyMessage, letters, func(e pendingOrDeadEntry) time.Time { return e.BuriedAt })
		}
		return printItems(a, *limit, emptyMessage, letters, func(e pendingOrDeadEntry) { e.print(a) })
	}
}

func buryCommand(flags *flag.FlagSet) commandFunc {
	cause := flags.String("cause", "buried by hand", "record `TEXT` as the cause")
	return func(ctx context.Context, a *app, ids []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		var found []pendingOrDeadEntry
		for _, id := range uniqueIDs(ids) {
			e, err := store.findPendingEntry(ctx, id)
			if err != nil {
				return err
			}
			found = append(found, e)
		}
		var done atomic.Int64
		return a.applyChange(ctx, plannedChange{
			commandName: "bury", affectedCount: int64(len(found)), singularNoun: "entry", pluralNoun: "entries", effectDescription: "be dead-lettered", doneCount: &done,
			perform: func(ctx context.Context) (int64, error) {
				for _, e := range found {
					if err := store.moveToDeadLetters(ctx, e, errors.New(*cause)); err != nil {
						return done.Load(), err
					}
					done.Add(1)
				}
				return done.Load(), nil
			},
		})
	}
}

func requeueCommand(flags *flag.FlagSet) commandFunc {
	var filter deadLetterFilter
	filter.addFlags(flags)
	all := flags.Bool("all", false, "requeue all dead letters")
	return func(ctx context.Context, a *app, ids []string) error {
		if (len(ids) > 0) == (filter != deadLetterFilter{} || *all) {
			return usageErrorf("requeue requires exactly one of: entry IDs, or a selection such as -cause TEXT or -all; run `mongostore dead` to list dead letters")
		}
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		found, err := findDeadLetters(ctx, store, ids, filter)
		if err != nil {
			return err
		}
		if len(found) == 0 {
			return &exitError{exitNotFound, "no dead letter matches", "run `mongostore " + a.withQueue("dead") + "` to list them"}
		}
		watch := a.withQueue("mongostore watch")
		if a.useOutbox {
			watch += " -outbox"
		}
		var done atomic.Int64
		return a.applyChange(ctx, plannedChange{
			commandName: "requeue", affectedCount: int64(len(found)), singularNoun: "dead letter", pluralNoun: "dead letters", effectDescription: "be requeued, with the attempt count reset", doneCount: &done,
			successHint: "Run `" + watch + "` to confirm that PENDING falls and DEAD does not rise.\n",
			perform: func(ctx context.Context) (int64, error) {
				err := requeueInBatches(ctx, store, found, &done)
				if remaining := int64(len(found)) - done.Load(); err == nil && remaining > 0 {
					err = &exitError{exitProblemFound, pluralize(remaining, "dead letter was", "dead letters were") +
						" not requeued (malformed, or changed by another process)", "run `mongostore " + a.withQueue("dead") + "` to list the rest"}
				}
				return done.Load(), err
			},
		})
	}
}

// findDeadLetters returns the dead letters with the given IDs or, if ids is empty, those that match filter.
func findDeadLetters(ctx context.Context, store backend, ids []string, filter deadLetterFilter) (found []pendingOrDeadEntry, err error) {
	for _, id := range uniqueIDs(ids) {
		e, err := store.findDeadLetter(ctx, id)
		if err != nil {
			return nil, err
		}
		found = append(found, e.withoutPayload())
	}
	if len(ids) > 0 {
		return found, nil
	}
	for e, err := range store.deadLetters(ctx, filter) {
		if err != nil {
			return nil, err
		}
		found = append(found, e.withoutPayload())
	}
	return found, nil
}

// uniqueIDs removes duplicates from ids and keeps their order. Outbox deliveries with the same key form a
// queue, and must be dead-lettered front to back: removing the head makes the next delivery the head.
func uniqueIDs(ids []string) (all []string) {
	for _, id := range ids {
		if !slices.Contains(all, id) {
			all = append(all, id)
		}
	}
	return all
}

// requeueInBatches requeues 100 entries at a time, and updates the progress counter after each batch.
func requeueInBatches(ctx context.Context, store backend, all []pendingOrDeadEntry, done *atomic.Int64) error {
	for batch := range slices.Chunk(all, 100) {
		n, err := store.requeue(ctx, batch)
		done.Add(int64(n))
		if err != nil {
			return err
		}
	}
	return nil
}
