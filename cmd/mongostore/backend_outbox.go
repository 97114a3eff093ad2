package main

import (
	"context"
	"errors"
	"iter"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

type outboxBackend struct {
	*admin.Deliveries
	app            *app
	deliveriesColl *mongo.Collection
}

func (d *outboxBackend) readStats(ctx context.Context) (storeStats, error) {
	read := d.Backlog
	if d.app.countsCompleted {
		read = d.Stats
	}
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	s, err := read(ctx)
	return storeStats{oldestDueAt: s.OldestDue, counts: []namedStatistic{
		{"pending", s.Pending, "pending deliveries (next for their handler and key)", d.app.outboxCommand("list") + " -status pending"},
		{"due", s.Due, "due (can be claimed now)", ""},
		{"waiting", s.Waiting, "waiting behind an earlier delivery of their key", ""},
		{"processing", s.Processing, "being processed by a handler", d.app.outboxCommand("stats") + " -running"},
		{"long_running", s.LongRunning, "long-running (the handler may be hung)", d.app.outboxCommand("stuck")},
		{"backing_off", s.BackingOff, "backing off until the next attempt", d.app.outboxCommand("stuck")},
		{"handler_paused", s.Paused, "pending for a paused handler", d.app.outboxCommand("doctor")},
		{"completed", s.Completed, "completed", d.app.outboxCommand("purge")},
		{"dead", s.Dead, "dead-lettered", d.app.outboxCommand("dead") + " -causes"},
	}}, err
}

func entryFromDelivery(d outbox.Delivery) pendingOrDeadEntry {
	return pendingOrDeadEntry{
		ID: d.ID, Kind: "delivery", Handler: d.Handler, Type: d.Message.Type, Key: d.Message.Key, Status: d.Status,
		Attempts: d.Attempt, Error: d.LastError, FailingSince: d.StuckSince, DueAt: d.DueAt, LeasedUntil: d.Until,
		RunningSince: d.RunningSince, position: d.Sequence,
	}
}

func (d *outboxBackend) listEntries(ctx context.Context, opts outbox.ListOptions) iter.Seq2[pendingOrDeadEntry, error] {
	return entriesFromAllPages(entryFromDelivery, func(cursor string) ([]outbox.Delivery, string, error) {
		opts.Cursor = cursor
		return admin.UnpackPage(d.List(ctx, opts))
	})
}

func (d *outboxBackend) stuckEntries(ctx context.Context) iter.Seq2[pendingOrDeadEntry, error] {
	return entriesFromAllPages(entryFromDelivery, func(cursor string) ([]outbox.Delivery, string, error) {
		return admin.UnpackPage(d.Stuck(ctx, outbox.StuckOptions{Cursor: cursor}))
	})
}

func (d *outboxBackend) deadLetters(ctx context.Context, filter deadLetterFilter) iter.Seq2[pendingOrDeadEntry, error] {
	return filterByCause(d.listEntries(ctx, outbox.ListOptions{Status: "dead", Handler: filter.handlerName}), filter.causeSubstring)
}

func (d *outboxBackend) findDeadLetter(ctx context.Context, id string) (pendingOrDeadEntry, error) {
	e, err := d.findDelivery(ctx, id)
	if err == nil && e.Status != "dead" {
		err = notFoundError("dead letter", id, d.app.outboxCommand("dead"))
	}
	return e, err
}

func (d *outboxBackend) findPendingEntry(ctx context.Context, id string) (pendingOrDeadEntry, error) {
	e, err := d.findDelivery(ctx, id)
	if err == nil && e.isFinishedDelivery() {
		err = notFoundError("unfinished delivery", id, d.app.outboxCommand("stuck"))
	}
	return e, err
}

func (e pendingOrDeadEntry) isFinishedDelivery() bool {
	return e.Status == "dead" || e.Status == "completed"
}

func (d *outboxBackend) findDelivery(ctx context.Context, id string) (pendingOrDeadEntry, error) {
	found, err := d.Delivery(ctx, id)
	switch {
	case err != nil:
		return pendingOrDeadEntry{}, err
	case found == nil:
		return pendingOrDeadEntry{}, notFoundError("delivery", id, d.app.outboxCommand("list"))
	}
	return entryFromDelivery(*found), nil
}

func (d *outboxBackend) requeue(ctx context.Context, batch []pendingOrDeadEntry) (int, error) {
	return d.Requeue(ctx, idsOf(batch)...)
}

func idsOf(batch []pendingOrDeadEntry) (ids []string) {
	for _, e := range batch {
		ids = append(ids, e.ID)
	}
	return ids
}

func (d *outboxBackend) moveToDeadLetters(ctx context.Context, e pendingOrDeadEntry, cause error) error {
	err := d.Bury(ctx, &outbox.Delivery{ID: e.ID}, cause)
	if errors.Is(err, mongostore.ErrLeaseLost) {
		problem := "cannot bury " + shellQuoteID(e.ID) + ", which is being processed or is waiting behind another delivery"
		return &skipError{exitError{exitNotFound, problem, "check with `" + d.app.outboxCommand("show") + "` and try again"}}
	}
	return err
}

func (p purgeFilter) deliveryStatusToPurge() string {
	if p.selectsDeadDeliveries {
		return "dead"
	}
	return "completed"
}

func (d *outboxBackend) countPurgeable(ctx context.Context, filter purgeFilter) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	before := bson.D{{Key: "$lt", Value: filter.finishedBefore}}
	return d.deliveriesColl.CountDocuments(ctx, bson.D{{Key: "status", Value: filter.deliveryStatusToPurge()}, {Key: "finished_at", Value: before}})
}

func (d *outboxBackend) purge(ctx context.Context, filter purgeFilter) (int64, error) {
	if filter.selectsDeadDeliveries {
		return d.Purge(ctx, outbox.PurgeOptions{DeadBefore: filter.finishedBefore})
	}
	return d.Purge(ctx, outbox.PurgeOptions{CompletedBefore: filter.finishedBefore})
}
