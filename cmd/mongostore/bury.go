package main

import (
	"context"
	"errors"
	"flag"
	"sync/atomic"
)

func buryCommand(flags *flag.FlagSet) action {
	cause := flags.String("cause", "buried by hand", "record `TEXT` as the cause")
	return func(ctx context.Context, a *app, ids []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		var found []entry
		for _, id := range uniqueIDs(ids) {
			e, err := store.findPending(ctx, id)
			if err != nil {
				return err
			}
			found = append(found, e)
		}
		var done atomic.Int64
		return a.apply(ctx, change{
			verb: "bury", affected: int64(len(found)), singular: "entry", plural: "entries", effect: "be dead-lettered", progress: &done,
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
