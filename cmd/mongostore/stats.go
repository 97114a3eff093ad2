package main

import (
	"context"
	"flag"
	"time"
)

func statsCommand(*flag.FlagSet) commandFunc {
	return func(ctx context.Context, a *app, _ []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		s, err := store.readStats(ctx)
		if err != nil {
			return err
		}
		if a.jsonOutput {
			return a.printJSON(s)
		}
		s.print(a)
		return nil
	}
}

func (s storeStats) print(a *app) {
	for _, c := range s.counts {
		a.printf("%9d  %s\n", c.value, c.description)
		if c.suggestedCommandArgs != "" && c.value > 0 {
			a.printf("%9s    see mongostore %s\n", "", c.suggestedCommandArgs)
		}
	}
	if now := a.now(); s.oldestDueAt.After(now) {
		a.printf("%9s  until the next entry is due\n", formatDuration(s.oldestDueAt.Sub(now)))
	} else if !s.oldestDueAt.IsZero() && now.Sub(s.oldestDueAt) > time.Second {
		a.printf("%9s  since the oldest entry became due\n", formatDuration(now.Sub(s.oldestDueAt)))
	}
}
