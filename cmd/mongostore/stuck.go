package main

import (
	"context"
	"flag"
	"iter"
	"time"
)

func listStuck(flags *flag.FlagSet) action {
	limit := limitFlag(flags)
	causes := causesFlag(flags)
	return func(ctx context.Context, a *app, _ []string) error {
		k, err := a.open(ctx)
		if err != nil {
			return err
		}
		const none = "nothing is stuck"
		if *causes {
			return a.listCauses(*limit, none, runningAsCause(k.stuckEntries(ctx)), func(e entry) time.Time { return e.FailingSince })
		}
		return each(a, *limit, none, k.stuckEntries(ctx), func(e entry) { e.print(a) })
	}
}

// runningAsCause gives long-running attempts without an error a cause, to count them apart from crashes.
func runningAsCause(entries iter.Seq2[entry, error]) iter.Seq2[entry, error] {
	return func(yield func(entry, error) bool) {
		for e, err := range entries {
			if e.Error == "" && !e.RunningSince.IsZero() {
				e.Error, e.FailingSince = "(the handler is still running)", e.RunningSince
			}
			if !yield(e, err) {
				return
			}
		}
	}
}
