package main

import (
	"context"
	"flag"
	"time"

	"github.com/execstore/mongostore/internal/admin"
)

type purgeFilter struct {
	finishedBefore        time.Time
	selectsDeadDeliveries bool // delete dead outbox deliveries instead of completed ones
}

var purgeCmd = subcommand{
	name:             "purge",
	defineFlags:      purgeCommand,
	changesData:      true,
	assumesSoleStore: true,
	summary:          "delete old finished executions or outbox deliveries",
	extraArgsHint:    "quote the age or write it as one word, such as -older 90d",
	help: "  Executions with dead letters are kept until you requeue or discard those.\n" +
		"  Without -flow, a child is kept until its parent has finished.\n",
}

func purgeCommand(flags *flag.FlagSet) commandFunc {
	older := flags.String("older", "", "delete items finished more than `AGE` ago, such as 30d, 12h or 2w, or before a date in UTC, such as 2026-01-31")
	dead := flags.Bool("dead", false, "with -outbox: delete dead deliveries instead of completed ones")
	return func(ctx context.Context, a *app, _ []string) error {
		if *older == "" {
			return usageErrorf("purge requires -older AGE, such as -older 30d")
		}
		now := a.now()
		cutoff, err := parseCutoff(*older, now)
		if err != nil {
			return usageErrorf("-older %s", err)
		}
		a.skipsDisputedStatuses = true
		store, err := a.openBackend(ctx)
		if err != nil {
			return err
		}
		p := purgeFilter{finishedBefore: cutoff, selectsDeadDeliveries: *dead}
		n, err := store.countPurgeable(ctx, p)
		if x, ok := store.(*executionBackend); ok && err == nil && n == 0 && a.changesConfirmed { // otherwise Purge does it
			err = admin.FlowSupportOf(x.Store).DeleteOrphanedIDs(ctx)
		}
		if err != nil {
			return err
		}
		singular, plural := a.itemNouns()
		state := "finished "
		if a.useOutbox {
			state = p.deliveryStatusToPurge() + " "
		}
		singular = state + singular
		plural = state + plural
		age := now.Sub(cutoff)
		if age > time.Second {
			age = age.Truncate(time.Second) // if -older is a date, the age would otherwise be printed with nanoseconds
		}
		a.logf("selecting %s older than %s (finished before %s)", plural, spellDuration(age), formatTime(cutoff))
		a.deleteCounter.collectionName = a.selectedCollection()
		return a.reportSkippedStatuses(a.applyChange(ctx, plannedChange{
			affectedCount: n, singularNoun: singular, pluralNoun: plural, effectDescription: "be deleted permanently", cutoff: cutoff.UTC(),
			doneCount: &a.deleteCounter.deletedCount, perform: func(ctx context.Context) (int64, error) { return store.purge(ctx, p) },
		}))
	}
}
