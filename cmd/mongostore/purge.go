package main

import (
	"context"
	"flag"
	"strconv"
	"strings"
	"time"
)

// purgeFilter selects the documents that the purge subcommand deletes.
type purgeFilter struct {
	before time.Time
	dead   bool // delete dead outbox deliveries instead of completed ones

	keepChildren bool // keep finished children whose parent is still running
}

func purgeCommand(flags *flag.FlagSet) action {
	older := flags.String("older", "", "delete items finished more than `AGE` ago, such as 30d or 12h")
	dead := flags.Bool("dead", false, "with -outbox: delete dead deliveries instead of completed ones")
	keepChildren := flags.Bool("keep-while-parent-runs", false, "keep a child until its parent has finished")
	return func(ctx context.Context, a *app, _ []string) error {
		age, err := parseAge(*older)
		if err != nil {
			return err
		}
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		p := purgeFilter{before: a.now().Add(-age), dead: *dead, keepChildren: *keepChildren}
		n, err := store.countPurgeable(ctx, p)
		if err != nil {
			return err
		}
		singular, plural, collection := "finished execution", "finished executions", a.prefix+"executions"
		if a.outbox {
			singular, plural, collection = p.status()+" delivery", p.status()+" deliveries", a.outboxPrefix+"deliveries"
		}
		a.deleteCounter.collection = collection
		return a.apply(ctx, change{
			verb: "purge", affected: n, singular: singular, plural: plural, effect: "be deleted permanently", progress: &a.deleteCounter.deleted,
			perform: func(ctx context.Context) (int64, error) { return store.purge(ctx, p) },
		})
	}
}

// parseAge parses a non-negative Go duration or a number of days, such as "30d".
func parseAge(text string) (time.Duration, error) {
	if text == "" {
		return 0, usageErrorf("purge requires -older AGE, such as -older 30d")
	}
	days, isDays := strings.CutSuffix(text, "d")
	if n, err := strconv.Atoi(days); isDays && err == nil && n >= 0 && n <= 36_500 {
		return time.Duration(n) * 24 * time.Hour, nil
	}
	d, err := time.ParseDuration(text)
	if err != nil || d < 0 {
		return 0, usageErrorf("-older must be an age such as 30d or 12h")
	}
	return d, nil
}
