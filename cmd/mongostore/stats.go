package main

import (
	"context"
	"flag"
	"fmt"
	"strings"
	"time"

	"github.com/execstore/mongostore/internal/wait"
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

func watchCommand(flags *flag.FlagSet) commandFunc {
	every := flags.Duration("every", 2*time.Second, "`TIME` between samples (default 2s)")
	return func(ctx context.Context, a *app, _ []string) error {
		if *every < 100*time.Millisecond {
			return usageErrorf("-every must be at least 100ms")
		}
		store, err := a.openBackend(ctx)
		switch {
		case ctx.Err() != nil:
			return nil // an interrupt is the normal way to end watch
		case err != nil:
			return err
		}
		for lines := 0; ; lines++ {
			s, err := store.readStats(ctx)
			switch {
			case ctx.Err() != nil:
				return nil
			case err != nil:
				a.logf("%s", toExitError(err)) // keep polling, because the server may recover
			default:
				if err := a.printStatsLine(s, lines); err != nil {
					return err
				}
			}
			if !wait.For(ctx, *every) {
				return nil
			}
		}
	}
}

// printStatsLine prints one line of counts, and repeats the header every 20 lines.
func (a *app) printStatsLine(s storeStats, lineIndex int) error {
	if a.jsonOutput {
		s.sampledAt = a.now()
		return a.printJSON(s)
	}
	const headerInterval = 20 // fewer than a terminal's 24 lines, so a header is always visible
	var head, counts strings.Builder
	for _, c := range s.counts {
		if c.name == "completed" || c.name == "long_running" {
			continue // omit the two least useful counts, so that the line fits in 80 columns
		}
		fmt.Fprintf(&head, "  %7s", c.name)
		fmt.Fprintf(&counts, "  %*d", max(7, len(c.name)), c.value)
	}
	if lineIndex%headerInterval == 0 {
		a.printf("%-8s%s  %6s\n", "TIME", strings.ToUpper(head.String()), "OLDEST")
	}
	oldest := "-"
	if overdue := a.now().Sub(s.oldestDueAt); !s.oldestDueAt.IsZero() && overdue >= 0 {
		oldest = formatDuration(overdue)
	}
	a.printf("%s%s  %6s\n", a.now().Format(time.TimeOnly), counts.String(), oldest)
	return nil
}
