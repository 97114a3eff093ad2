package main

import (
	"context"
	"time"
)

// maxRunningRows is the maximum number of rows that `stats -running` reads.
const maxRunningRows = 1000

func (x *executionBackend) inProgress(ctx context.Context) (all []pendingOrDeadEntry, complete bool, err error) {
	leased, complete, err := x.InProgress(ctx, maxRunningRows)
	for _, l := range leased {
		e := pendingOrDeadEntry{ID: l.Summary.ID, Kind: "execution", Execution: l.Summary.ID, Attempts: l.Attempt}
		if l.Entry != nil {
			e = newEntry(l.Entry, l.Attempt)
		}
		e.DueAt = time.Time{}
		e.ClaimedAt = l.Since
		e.LeasedUntil = l.Until
		e.PausedAt = l.Summary.PausedAt
		all = append(all, e)
	}
	return all, complete, err
}

func (d *outboxBackend) inProgress(ctx context.Context) (all []pendingOrDeadEntry, complete bool, err error) {
	deliveries, complete, err := d.InProgress(ctx, maxRunningRows)
	for _, delivery := range deliveries {
		e := entryFromDelivery(delivery)
		e.ClaimedAt = delivery.ClaimedAt
		all = append(all, e)
	}
	return all, complete, err
}

// printInProgress lists the leased work, oldest first.
func (a *app) printInProgress(ctx context.Context, store backend, limit int) error {
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	all, complete, err := store.inProgress(ctx)
	if err != nil {
		return err
	}
	emptyMessage := "nothing is in progress"
	if !complete {
		emptyMessage = "found nothing in progress"
		defer a.logf("the list may be incomplete, because only a part of the pending work was read; `%s` has the total", a.storeCommand("stats"))
	}
	return printItems(a, limit, emptyMessage, withoutErrors(all), func(e pendingOrDeadEntry) { e.print(a) })
}
