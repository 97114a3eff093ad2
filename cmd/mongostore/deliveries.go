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

// deliveries is the store of package outbox as a keeper.
type deliveries struct {
	*admin.Deliveries
	app  *app
	coll *mongo.Collection
}

func (d *deliveries) stats(ctx context.Context) (stats, error) {
	ctx, cancel := context.WithTimeout(ctx, readFor)
	defer cancel()
	s, err := d.Stats(ctx)
	return stats{oldestDue: s.OldestDue, counts: []count{
		{"pending", s.Pending, "deliveries are next for their handler and key", "list -outbox -status pending"},
		{"due", s.Due, "are due: a process with the handler can take them now", ""},
		{"waiting", s.Waiting, "wait behind another one of their key", ""},
		{"processing", s.Processing, "are held by a handler", ""},
		{"long_running", s.LongRunning, "of those have a long-running handler, which may hang", "stuck -outbox"},
		{"backing_off", s.BackingOff, "were tried, and wait for the next try", "stuck -outbox"},
		{"completed", s.Completed, "are done", "purge -outbox"},
		{"dead", s.Dead, "were given up", "dead -outbox -causes"},
	}}, err
}

func entryOfDelivery(d outbox.Delivery) entry {
	return entry{
		ID: d.ID, Kind: "delivery", Handler: d.Handler, Type: d.Message.Type, Key: d.Message.Key, Status: d.Status,
		Attempts: d.Attempt, Error: d.LastError, FailingSince: d.StuckSince, DueAt: d.DueAt, LeasedUntil: d.Until,
		RunningSince: d.RunningSince,
	}
}

func (d *deliveries) columns() []string { return []string{"STATUS", "TRIES", "TYPE", "ID"} }

func (e entry) cells(*app) []string {
	const most = 32
	return []string{e.Status, strconv.Itoa(e.Attempts), cut(line(e.Type), most), word(e.ID)}
}

func (d *deliveries) rows(ctx context.Context, f filter) iter.Seq2[row, error] {
	return func(yield func(row, error) bool) {
		for e, err := range d.listed(ctx, f.ofOutbox()) {
			if !yield(e, err) {
				return
			}
		}
	}
}

func (d *deliveries) listed(ctx context.Context, opts outbox.ListOptions) iter.Seq2[entry, error] {
	return paged(entryOfDelivery, func(cursor string) ([]outbox.Delivery, string, error) {
		opts.Cursor = cursor
		return pageOf(d.List(ctx, opts))
	})
}

func pageOf(page *outbox.Page, err error) ([]outbox.Delivery, string, error) {
	if err != nil {
		return nil, "", err
	}
	return page.Items, page.Next, nil
}

func (d *deliveries) stuckEntries(ctx context.Context) iter.Seq2[entry, error] {
	return paged(entryOfDelivery, func(cursor string) ([]outbox.Delivery, string, error) {
		return pageOf(d.Stuck(ctx, outbox.StuckOptions{Cursor: cursor}))
	})
}

func (d *deliveries) deadEntries(ctx context.Context, s selection) iter.Seq2[entry, error] {
	return s.of(d.listed(ctx, outbox.ListOptions{Status: "dead", Handler: s.handler}))
}

func (d *deliveries) deadEntry(ctx context.Context, id string) (entry, error) {
	e, err := d.one(ctx, id)
	if err == nil && e.Status != "dead" {
		err = missing("dead letter", id, "dead -outbox")
	}
	return e, err
}

func (d *deliveries) owedEntry(ctx context.Context, id string) (entry, error) {
	e, err := d.one(ctx, id)
	if err == nil && (e.Status == "dead" || e.Status == "completed") {
		err = missing("unfinished delivery", id, "stuck -outbox")
	}
	return e, err
}

func (d *deliveries) one(ctx context.Context, id string) (entry, error) {
	found, err := d.Delivery(ctx, id)
	switch {
	case err != nil:
		return entry{}, err
	case found == nil:
		return entry{}, missing("delivery", id, "list -outbox")
	}
	return entryOfDelivery(*found), nil
}

func (d *deliveries) requeue(ctx context.Context, some []entry) (int, error) {
	ids := make([]string, len(some))
	for i, e := range some {
		ids[i] = e.ID
	}
	return d.Requeue(ctx, ids...)
}

func (d *deliveries) bury(ctx context.Context, e entry, cause error) error {
	err := d.Bury(ctx, &outbox.Delivery{ID: e.ID}, cause)
	if errors.Is(err, mongostore.ErrLeaseLost) {
		return &failure{exitMissing, word(e.ID) + " is held by a handler now, or waits behind another delivery", "see `mongostore show -outbox`, and try again"}
	}
	return err
}

func (p purging) status() string {
	if p.dead {
		return "dead"
	}
	return "completed"
}

func (d *deliveries) finished(ctx context.Context, p purging) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, readFor)
	defer cancel()
	before := bson.D{{Key: "$lt", Value: p.before}}
	return d.coll.CountDocuments(ctx, bson.D{{Key: "status", Value: p.status()}, {Key: "finished_at", Value: before}})
}

func (d *deliveries) purge(ctx context.Context, p purging) (int64, error) {
	if p.dead {
		return d.Purge(ctx, outbox.PurgeOptions{DeadBefore: p.before})
	}
	return d.Purge(ctx, outbox.PurgeOptions{CompletedBefore: p.before})
}
