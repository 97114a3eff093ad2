package main

import (
	"context"
	"flag"
	"slices"
	"sync/atomic"
)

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
			return &exitError{exitNotFound, "no dead letter matches", "run `mongostore dead` to list them"}
		}
		watch := "mongostore watch"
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
						" not requeued (malformed, or changed by another process)", "run `mongostore dead` to list the rest"}
				}
				return done.Load(), err
			},
		})
	}
}

// findDeadLetters returns the dead letters with the given IDs or, if ids is empty, those that match filter.
func findDeadLetters(ctx context.Context, store backend, ids []string, filter deadLetterFilter) (found []entry, err error) {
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

// uniqueIDs removes duplicates from ids and keeps their order. The order matters because outbox deliveries
// that share a key must be dead-lettered oldest first.
func uniqueIDs(ids []string) (all []string) {
	for _, id := range ids {
		if !slices.Contains(all, id) {
			all = append(all, id)
		}
	}
	return all
}

// requeueInBatches requeues 100 entries at a time. After each batch, it adds the number of requeued entries
// to done, for the progress display.
func requeueInBatches(ctx context.Context, store backend, all []entry, done *atomic.Int64) error {
	for batch := range slices.Chunk(all, 100) {
		n, err := store.requeue(ctx, batch)
		done.Add(int64(n))
		if err != nil {
			return err
		}
	}
	return nil
}
