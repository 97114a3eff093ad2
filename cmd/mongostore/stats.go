package main

import (
	"context"
	"flag"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
)

var statsCmd = subcommand{
	name:        "stats",
	defineFlags: statsCommand,
	summary:     "count pending, failing and dead-lettered entries",
}

func statsCommand(flags *flag.FlagSet) commandFunc {
	running := flags.Bool("running", false, "list the work in progress with its age, oldest first")
	limit := addLimitFlag(flags)
	return func(ctx context.Context, a *app, _ []string) error {
		a.countsCompleted = true
		if !*running && (a.line.isSet("limit") || a.line.isSet("ids")) {
			return usageErrorf("-limit and -ids require -running")
		}
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		defer a.noteOmittedQueues(ctx)
		if *running {
			return a.printInProgress(ctx, store, *limit)
		}
		s, err := store.readStats(ctx)
		if err != nil {
			return err
		}
		if a.jsonOutput {
			return a.printJSON(s)
		}
		s.print(a)
		a.noteLimits(ctx, store)
		return nil
	}
}

func (s storeStats) print(a *app) {
	for _, c := range s.counts {
		a.printf("%9d  %s\n", c.value, c.description)
		if c.suggestedCommand != "" && c.value > 0 {
			a.printf("%9s    see %s\n", "", c.suggestedCommand)
		}
	}
	if now := a.now(); s.oldestDueAt.After(now) {
		a.printf("%9s  until the next entry is due\n", formatDuration(s.oldestDueAt.Sub(now)))
	} else if !s.oldestDueAt.IsZero() && now.Sub(s.oldestDueAt) > time.Second {
		a.printf("%9s  since the oldest entry became due\n", formatDuration(now.Sub(s.oldestDueAt)))
	}
}

var watchCmd = subcommand{
	name:        "watch",
	defineFlags: watchCommand,
	summary:     "print counts periodically to follow a backlog",
	help: `
  PENDING      have pending entries, including timers that fire later
  DUE          can be delivered now; OLDEST is the longest time overdue
  LEASED       are being delivered; PROCESSING with -outbox
  BACKING_OFF  failed and are waiting for the next attempt
  WAITING      with -outbox: queued behind an earlier event of the same key
  DEAD         dead letters
  RETRYING     with -flow: runs with a failing step, or blocked by a bug
  PAUSED       are not delivered until they are resumed; see list -paused

  Everything is delivered when PENDING and DEAD (with -outbox also PROCESSING)
  are 0. Runs that wait for a limit are not counted; see limits.
`,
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
		a.countsCompleted = a.jsonOutput
		for lines := 0; ; lines++ {
			s, err := store.readStats(ctx)
			switch {
			case ctx.Err() != nil:
				return nil
			case err != nil:
				a.logf("%s", a.toExitError(err)) // keep polling, because the server may recover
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

// countsWithoutColumn lists the counts that watch leaves out of its table, so that a line fits into 80 columns.
var countsWithoutColumn = []string{"completed", "handler_paused", "long_running", "failing", "blocked", "stopped_schedules"}

// printStatsLine prints one line of counts, and repeats the header every 20 lines.
func (a *app) printStatsLine(s storeStats, lineIndex int) error {
	if a.jsonOutput {
		s.sampledAt = a.now()
		return a.printJSON(s)
	}
	const headerInterval = 20 // fewer than a terminal's 24 lines, so a header is always visible
	minWidth := 7
	if a.useFlow {
		minWidth = 5 // makes space for RETRYING in 80 columns
	}
	var head, line strings.Builder // scripts depend on the order of the columns
	addColumn := func(name string, minWidth int, value any) {
		fmt.Fprintf(&head, "  %*s", minWidth, strings.ToUpper(name))
		fmt.Fprintf(&line, "  %*v", max(minWidth, len(name)), value)
	}
	for _, c := range s.counts {
		if !slices.Contains(countsWithoutColumn, c.name) && c.name != "paused" { // paused comes last
			addColumn(c.name, minWidth, c.value)
		}
	}
	oldest := "-"
	if overdue := a.now().Sub(s.oldestDueAt); !s.oldestDueAt.IsZero() && overdue >= 0 {
		oldest = formatDuration(overdue)
	}
	addColumn("oldest", 7, strings.ReplaceAll(oldest, " ", "")) // scripts split the line at spaces
	if !a.useOutbox {
		addColumn("paused", 0, s.countByName("paused"))
	}
	if lineIndex%headerInterval == 0 {
		a.printf("%-8s%s\n", "TIME", head.String())
	}
	a.printf("%s%s\n", a.now().Format(time.TimeOnly), line.String())
	return nil
}
