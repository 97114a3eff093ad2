package main

import (
	"context"
	"errors"
	"iter"
	"strconv"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

// outboxBackend implements backend for the store of package outbox.
type outboxBackend struct {
	*admin.Deliveries
	app  *app
	coll *mongo.Collection
}

func (d *outboxBackend) stats(ctx context.Context) (stats, error) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	s, err := d.Stats(ctx)
	return stats{oldestDue: s.OldestDue, counts: []statCount{
		{"pending", s.Pending, "pending deliveries (next for their handler and key)", "list -outbox -status pending"},
		{"due", s.Due, "due (can be claimed now)", ""},
		{"waiting", s.Waiting, "waiting behind an earlier delivery of their key", ""},
		{"processing", s.Processing, "being processed by a handler", ""},
		{"long_running", s.LongRunning, "long-running (the handler may be hung)", "stuck -outbox"},
		{"backing_off", s.BackingOff, "backing off until the next attempt", "stuck -outbox"},
		{"completed", s.Completed, "completed", "purge -outbox"},
		{"dead", s.Dead, "dead-lettered", "dead -outbox -causes"},
	}}, err
}

func entryFromDelivery(d outbox.Delivery) entry {
	return entry{
		ID: d.ID, Kind: "delivery", Handler: d.Handler, Type: d.Message.Type, Key: d.Message.Key, Status: d.Status,
		Attempts: d.Attempt, Error: d.LastError, FailingSince: d.StuckSince, DueAt: d.DueAt, LeasedUntil: d.Until,
		RunningSince: d.RunningSince,
	}
}

func (d *outboxBackend) columns() []string { return []string{"STATUS", "ATTEMPTS", "TYPE", "ID"} }

func (e entry) cells(*app) []string {
	const maxTypeWidth = 32
	return []string{e.Status, strconv.Itoa(e.Attempts), truncate(escapeLine(e.Type), maxTypeWidth), quoteID(e.ID)}
}

func (d *outboxBackend) rows(ctx context.Context, f listFilter) iter.Seq2[row, error] {
	return func(yield func(row, error) bool) {
		for e, err := range d.listEntries(ctx, f.outboxOptions()) {
			if !yield(e, err) {
				return
			}
		}
	}
}

func (d *outboxBackend) listEntries(ctx context.Context, opts outbox.ListOptions) iter.Seq2[entry, error] {
	return paginate(entryFromDelivery, func(cursor string) ([]outbox.Delivery, string, error) {
		opts.Cursor = cursor
		return unpackPage(d.List(ctx, opts))
	})
}

func unpackPage(page *outbox.Page, err error) ([]outbox.Delivery, string, error) {
	if err != nil {
		return nil, "", err
	}
	return page.Items, page.Next, nil
}

func (d *outboxBackend) stuckEntries(ctx context.Context) iter.Seq2[entry, error] {
	return paginate(entryFromDelivery, func(cursor string) ([]outbox.Delivery, string, error) {
		return unpackPage(d.Stuck(ctx, outbox.StuckOptions{Cursor: cursor}))
	})
}

func (d *outboxBackend) deadEntries(ctx context.Context, s deadLetterFilter) iter.Seq2[entry, error] {
	return s.filterByCause(d.listEntries(ctx, outbox.ListOptions{Status: "dead", Handler: s.handler}))
}

func (d *outboxBackend) findDead(ctx context.Context, id string) (entry, error) {
	e, err := d.findDelivery(ctx, id)
	if err == nil && e.Status != "dead" {
		err = notFoundError("dead letter", id, "dead -outbox")
	}
	return e, err
}

func (d *outboxBackend) findPending(ctx context.Context, id string) (entry, error) {
	e, err := d.findDelivery(ctx, id)
	if err == nil && (e.Status == "dead" || e.Status == "completed") {
		err = notFoundError("unfinished delivery", id, "stuck -outbox")
	}
	return e, err
}

func (d *outboxBackend) findDelivery(ctx context.Context, id string) (entry, error) {
	found, err := d.Delivery(ctx, id)
	switch {
	case err != nil:
		return entry{}, err
	case found == nil:
		return entry{}, notFoundError("delivery", id, "list -outbox")
	}
	return entryFromDelivery(*found), nil
}

func (d *outboxBackend) requeue(ctx context.Context, batch []entry) (int, error) {
	ids := make([]string, len(batch))
	for i, e := range batch {
		ids[i] = e.ID
	}
	return d.Requeue(ctx, ids...)
}

func (d *outboxBackend) bury(ctx context.Context, e entry, cause error) error {
	err := d.Bury(ctx, &outbox.Delivery{ID: e.ID}, cause)
	if errors.Is(err, mongostore.ErrLeaseLost) {
		return &failure{exitNotFound, "cannot bury " + quoteID(e.ID) + ", which is being processed or is waiting behind another delivery", "check with `mongostore show -outbox` and try again"}
	}
	return err
}

func (p purgeFilter) status() string {
	if p.dead {
		return "dead"
	}
	return "completed"
}

func (d *outboxBackend) countPurgeable(ctx context.Context, p purgeFilter) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	before := bson.D{{Key: "$lt", Value: p.before}}
	return d.coll.CountDocuments(ctx, bson.D{{Key: "status", Value: p.status()}, {Key: "finished_at", Value: before}})
}

func (d *outboxBackend) purge(ctx context.Context, p purgeFilter) (int64, error) {
	if p.dead {
		return d.Purge(ctx, outbox.PurgeOptions{DeadBefore: p.before})
	}
	return d.Purge(ctx, outbox.PurgeOptions{CompletedBefore: p.before})
}
