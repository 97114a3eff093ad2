package main

import (
	"context"
	"flag"
	"time"
)

func statsCommand(*flag.FlagSet) action {
	return func(ctx context.Context, a *app, _ []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		s, err := store.stats(ctx)
		if err != nil {
			return err
		}
		if a.json {
			return a.printJSON(s)
		}
		s.print(a)
		return nil
	}
}

func (s stats) print(a *app) {
	for _, c := range s.counts {
		a.printf("%9d  %s\n", c.n, c.description)
		if c.listArgs != "" && c.n > 0 {
			a.printf("%9s    see mongostore %s\n", "", c.listArgs)
		}
	}
	if now := a.now(); s.oldestDue.After(now) {
		a.printf("%9s  until the next entry is due\n", formatDuration(s.oldestDue.Sub(now)))
	} else if !s.oldestDue.IsZero() && now.Sub(s.oldestDue) > time.Second {
		a.printf("%9s  since the oldest entry became due\n", formatDuration(now.Sub(s.oldestDue)))
	}
}
