package main

import (
	"context"
	"flag"
	"iter"
	"time"
)

var stuckCmd = subcommand{
	name:                  "stuck",
	defineFlags:           listStuckEntriesCommand,
	triesQueuesIfNotFound: true,
	summary:               "list failing and long-running entries with their last error",
	extraArgsHint:         "to inspect one execution, use `mongostore show ID`",
	help: `  With -flow, it also lists the failing runs: those that are blocked, or have a
  step that has been failing for StuckAfter. Other retrying runs come last.
`,
}

func listStuckEntriesCommand(flags *flag.FlagSet) commandFunc {
	limit := addLimitFlag(flags)
	causes := addCausesFlag(flags)
	return func(ctx context.Context, a *app, _ []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		defer a.noteLimits(ctx, store)
		defer a.noteOmittedQueues(ctx)
		const emptyMessage = "nothing is stuck"
		if *causes {
			return a.printCauseCounts(*limit, emptyMessage, labelRunningEntries(store.stuckEntries(ctx)), func(e pendingOrDeadEntry) time.Time { return e.FailingSince })
		}
		return printItems(a, *limit, emptyMessage, store.stuckEntries(ctx), a.newStuckPrinter())
	}
}

// newStuckPrinter returns a function that prints entries, with a heading before the runs that do not count as failing yet.
func (a *app) newStuckPrinter() func(pendingOrDeadEntry) {
	separator := ""
	hasHeading := false
	return func(e pendingOrDeadEntry) {
		if e.Failing != nil && !*e.Failing && !hasHeading {
			a.printf("%sretrying, but not counted as failing:\n", separator)
			hasHeading = true
		}
		e.print(a)
		separator = "\n"
	}
}

// labelRunningEntries sets a placeholder error text on entries whose handler is still running. Otherwise
// -causes, which groups by error text, would count them with entries whose process crashed and left no error.
func labelRunningEntries(entries iter.Seq2[pendingOrDeadEntry, error]) iter.Seq2[pendingOrDeadEntry, error] {
	return func(yield func(pendingOrDeadEntry, error) bool) {
		for e, err := range entries {
			if e.Error == "" && !e.RunningSince.IsZero() {
				e.Error = "(the handler is still running)"
				e.FailingSince = e.RunningSince
			}
			if !yield(e, err) {
				return
			}
		}
	}
}
