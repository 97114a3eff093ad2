package main

import (
	"context"
	"flag"
	"iter"
	"time"
)

func stuckCommand(flags *flag.FlagSet) commandFunc {
	limit := addLimitFlag(flags)
	causes := addCausesFlag(flags)
	return func(ctx context.Context, a *app, _ []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		const emptyMessage = "nothing is stuck"
		if *causes {
			return a.printCauseCounts(*limit, emptyMessage, labelLongRunning(store.stuckEntries(ctx)), func(e entry) time.Time { return e.FailingSince })
		}
		return printItems(a, *limit, emptyMessage, store.stuckEntries(ctx), func(e entry) { e.print(a) })
	}
}

// labelLongRunning sets the error text "(the handler is still running)" on long-running entries that have no
// error. The -causes flag groups entries by error text. Without the label, these entries would be grouped
// with entries whose process crashed, which also have no error text.
func labelLongRunning(entries iter.Seq2[entry, error]) iter.Seq2[entry, error] {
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
