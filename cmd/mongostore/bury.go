package main

import (
	"context"
	"errors"
	"flag"
	"sync/atomic"
)

func buryCommand(flags *flag.FlagSet) commandFunc {
	cause := flags.String("cause", "buried by hand", "record `TEXT` as the cause")
	return func(ctx context.Context, a *app, ids []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		var found []entry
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
					if err := store.bury(ctx, e, errors.New(*cause)); err != nil {
						return done.Load(), err
					}
					done.Add(1)
				}
				return done.Load(), nil
			},
		})
	}
}
