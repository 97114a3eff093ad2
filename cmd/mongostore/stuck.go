package main

import (
	"cmp"
	"context"
	"flag"
	"iter"
	"maps"
	"slices"
	"sync/atomic"
	"time"
)

func listStuckEntriesCommand(flags *flag.FlagSet) commandFunc {
	limit := addLimitFlag(flags)
	causes := addCausesFlag(flags)
	return func(ctx context.Context, a *app, _ []string) error {
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		const emptyMessage = "nothing is stuck"
		if *causes {
			return a.printCauseCounts(*limit, emptyMessage, labelRunningEntries(store.stuckEntries(ctx)), func(e pendingOrDeadEntry) time.Time { return e.FailingSince })
		}
		return printItems(a, *limit, emptyMessage, store.stuckEntries(ctx), func(e pendingOrDeadEntry) { e.print(a) })
	}
}

// labelRunningEntries sets a placeholder error text on entries whose handler is still running. Otherwise
// -causes, which groups by error text, would count them with entries whose process crashed and left no error.
func labelRunningEntries(entries iter.Seq2[pendingOrDeadEntry, error]) iter.Seq2[pendingOrDeadEntry, error] {
	return func(yield func(pendingOrDeadEntry, error) bool) {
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

func addCausesFlag(flags *flag.FlagSet) *bool {
	return flags.Bool("causes", false, "group by cause, most frequent first")
}

// errorCauseCount is the number of failing or dead-lettered entries that share an error text.
type errorCauseCount struct {
	Cause string    `json:"cause"`
	Count int       `json:"count"`
	Last  time.Time `json:"last,omitzero"` // when the most recent of these entries started failing or was dead-lettered; zero for outbox dead letters
}

// printCauseCounts prints each distinct error text, with the number of entries that have it and the time of
// their latest failure.
func (a *app) printCauseCounts(limit int, emptyMessage string, entries iter.Seq2[pendingOrDeadEntry, error], failedAt func(pendingOrDeadEntry) time.Time) error {
	byCause := map[string]*errorCauseCount{}
	var read atomic.Int64
	end := a.showProgress("entries read", &read)
	defer end()
	for e, err := range entries {
		if err != nil {
			return err
		}
		if byCause[e.Error] == nil {
			byCause[e.Error] = &errorCauseCount{Cause: e.Error}
		}
		c := byCause[e.Error]
		c.Count++
		if failedAt(e).After(c.Last) {
			c.Last = failedAt(e)
		}
		read.Add(1)
	}
	end()
	sorted := slices.SortedFunc(maps.Values(byCause), func(a, b *errorCauseCount) int {
		return cmp.Or(cmp.Compare(b.Count, a.Count), cmp.Compare(a.Cause, b.Cause))
	})
	if len(sorted) > 0 && !a.jsonOutput {
		a.printf("%7s  %4s  %s\n", "COUNT", "LAST", "CAUSE")
	}
	return printItems(a, limit, emptyMessage, func(yield func(*errorCauseCount, error) bool) {
		for _, c := range sorted {
			if !yield(c, nil) {
				return
			}
		}
	}, func(c *errorCauseCount) {
		a.printf("%7d  %4s  %s\n", c.Count, a.formatAge(c.Last), a.fitToTerminalWidth(c.Cause, 15))
	})
}
