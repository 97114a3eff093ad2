package main

import (
	"context"
	"flag"
	"fmt"
	"strings"
	"time"

	"github.com/execstore/mongostore/internal/wait"
)

func watchCommand(flags *flag.FlagSet) action {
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
			s, err := store.stats(ctx)
			switch {
			case ctx.Err() != nil:
				return nil
			case err != nil:
				a.logf("%s", toFailure(err)) // keep polling, because the server may recover
			default:
				if err := a.printSample(s, lines); err != nil {
					return err
				}
			}
			if !wait.For(ctx, *every) {
				return nil
			}
		}
	}
}

// printSample prints one line of counts, and repeats the header every 20 lines.
func (a *app) printSample(s stats, lines int) error {
	if a.json {
		s.at = a.now()
		return a.printJSON(s)
	}
	const headerInterval = 20 // fewer lines than a terminal has
	var head, counts strings.Builder
	for _, c := range s.counts {
		if c.name == "completed" || c.name == "long_running" {
			continue // omitted to fit 80 columns; these counts say the least about progress
		}
		fmt.Fprintf(&head, "  %7s", c.name)
		fmt.Fprintf(&counts, "  %*d", max(7, len(c.name)), c.n)
	}
	if lines%headerInterval == 0 {
		a.printf("%-8s%s  %6s\n", "TIME", strings.ToUpper(head.String()), "OLDEST")
	}
	oldest := "-"
	if overdue := a.now().Sub(s.oldestDue); !s.oldestDue.IsZero() && overdue >= 0 {
		oldest = formatDuration(overdue)
	}
	a.printf("%s%s  %6s\n", a.now().Format(time.TimeOnly), counts.String(), oldest)
	return nil
}
