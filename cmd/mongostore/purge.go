package main

import (
	"context"
	"flag"
	"strconv"
	"strings"
	"time"
)

// purging says what to delete.
type purging struct {
	before time.Time
	dead   bool // dead letters of the outbox, in place of what is completed

	keepChildren bool // of parents that are still running
}

func purge(flags *flag.FlagSet) action {
	older := flags.String("older", "", "what was finished more than this `AGE` ago, such as 30d or 12h")
	dead := flags.Bool("dead", false, "with -outbox: dead letters, in place of what is completed")
	keepChildren := flags.Bool("keep-while-parent-runs", false, "keep a child until its parent has finished")
	return func(ctx context.Context, a *app, _ []string) error {
		age, err := readAge(*older)
		if err != nil {
			return err
		}
		k, err := a.open(ctx)
		if err != nil {
			return err
		}
		p := purging{before: a.now().Add(-age), dead: *dead, keepChildren: *keepChildren}
		n, err := k.finished(ctx, p)
		if err != nil {
			return err
		}
		one, many, from := "finished execution", "finished executions", a.prefix+"executions"
		if a.outbox {
			one, many, from = p.status()+" delivery", p.status()+" deliveries", a.outboxPrefix+"deliveries"
		}
		a.deleted.from = from
		return a.apply(ctx, change{
			verb: "purge", found: n, one: one, many: many, become: "be deleted for ever", done: &a.deleted.n,
			do: func(ctx context.Context) (int64, error) { return k.purge(ctx, p) },
		})
	}
}

// readAge reads a duration, also in days.
func readAge(text string) (time.Duration, error) {
	if text == "" {
		return 0, usage("purge wants -older AGE, such as -older 30d")
	}
	days, isDays := strings.CutSuffix(text, "d")
	if n, err := strconv.Atoi(days); isDays && err == nil && n >= 0 && n <= 36_500 {
		return time.Duration(n) * 24 * time.Hour, nil
	}
	d, err := time.ParseDuration(text)
	if err != nil || d < 0 {
		return 0, usage("-older is an age such as 30d or 12h")
	}
	return d, nil
}
