package main

import (
	"context"
	"flag"
	"fmt"
	"strings"
	"time"

	"github.com/execstore/mongostore/internal/wait"
)

func watch(flags *flag.FlagSet) action {
	every := flags.Duration("every", 2*time.Second, "the `TIME` between two lines")
	return func(ctx context.Context, a *app, _ []string) error {
		if *every < 100*time.Millisecond {
			return usage("-every is 100ms or more")
		}
		k, err := a.open(ctx)
		switch {
		case ctx.Err() != nil:
			return nil // it was stopped, as it is meant to be
		case err != nil:
			return err
		}
		for lines := 0; ; lines++ {
			s, err := k.stats(ctx)
			switch {
			case ctx.Err() != nil:
				return nil
			case err != nil:
				a.note("%s", explain(err)) // a server that comes back is watched on
			default:
				if err := a.tick(s, lines); err != nil {
					return err
				}
			}
			if !wait.For(ctx, *every) {
				return nil
			}
		}
	}
}

// tick writes a line of counts, and now and then what they are.
func (a *app) tick(s stats, lines int) error {
	if a.json {
		s.at = a.now()
		return a.printJSON(s)
	}
	const screen = 20 // lines, less than a terminal has
	var head, counts strings.Builder
	for _, c := range s.counts {
		if c.name == "completed" || c.name == "long_running" {
			continue // a line has 80 columns, and these say least about progress
		}
		fmt.Fprintf(&head, "  %7s", c.name)
		fmt.Fprintf(&counts, "  %*d", max(7, len(c.name)), c.n)
	}
	if lines%screen == 0 {
		a.printf("%-8s%s  %6s\n", "TIME", strings.ToUpper(head.String()), "OLDEST")
	}
	oldest := "-"
	if late := a.now().Sub(s.oldestDue); !s.oldestDue.IsZero() && late >= 0 {
		oldest = age(late)
	}
	a.printf("%s%s  %6s\n", a.now().Format(time.TimeOnly), counts.String(), oldest)
	return nil
}
