package main

import (
	"context"
	"flag"
	"strconv"
	"strings"
	"time"
)

type purgeFilter struct {
	finishedBefore        time.Time
	selectsDeadDeliveries bool // delete dead outbox deliveries instead of completed ones

	keepWhileParentRuns bool // keep finished children whose parent is still running
}

func purgeCommand(flags *flag.FlagSet) commandFunc {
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
		p := purgeFilter{finishedBefore: a.now().Add(-age), selectsDeadDeliveries: *dead, keepWhileParentRuns: *keepChildren}
		n, err := store.countPurgeable(ctx, p)
		if err != nil {
			return err
		}
		singular, plural, collection := "finished execution", "finished executions", a.collectionPrefix+"executions"
		if a.useOutbox {
			singular, plural, collection = p.deliveryStatusToPurge()+" delivery", p.deliveryStatusToPurge()+" deliveries", a.outboxPrefix+"deliveries"
		} else if a.useFlow {
			singular, plural = "finished run", "finished runs"
		}
		a.deleteCounter.collectionName = collection
		return a.applyChange(ctx, plannedChange{
			commandName: "purge", affectedCount: n, singularNoun: singular, pluralNoun: plural, effectDescription: "be deleted permanently", doneCount: &a.deleteCounter.deletedCount,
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
