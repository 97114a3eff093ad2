package main

import (
	"context"
	"errors"
	"maps"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

const sweepLimit = 100

// query prepares a call whose cost must not depend on the size of the collection.
type query struct {
	name      string
	smallSize int
	prepare   func(ctx context.Context, d *dataset) (operation, error)
}

// measureQueryScaling runs each query on the million due timers and on a small dataset of the same shape.
func measureQueryScaling(ctx context.Context, t *testbed, _ []row) (samples, error) {
	large, err := t.millionTimers(ctx)
	if err != nil {
		return nil, err
	}
	all := samples{}
	usual := t.size(10_000, 1_000)
	for _, q := range []query{{"claim", 100, prepareClaim}, {"timers", usual, prepareDueTimers}, {"list", usual, prepareList}, {"outbox", usual, preparePendingOutbox}} {
		small, err := t.newDataset(ctx, "", smallTimer, q.smallSize)
		if err != nil {
			return nil, err
		}
		onSmall, smallErr := q.prepare(ctx, small)
		onLarge, largeErr := q.prepare(ctx, large)
		if err := errors.Join(smallErr, largeErr); err != nil {
			return nil, err
		}
		onSmall.name = q.name + " small"
		onLarge.name = q.name + " large"
		got, err := t.alternate(ctx, 11, latencies(t.size(10, 2), onSmall, onLarge))
		if err != nil {
			return nil, err
		}
		maps.Copy(all, got)
	}
	_, err = executionsOf(large.db).DeleteMany(ctx, bson.M{"outbox.0": bson.M{"$exists": true}}) // leave only the timers
	return all, err
}

func prepareClaim(_ context.Context, d *dataset) (operation, error) {
	const limit = 10
	store := d.current().Library
	var leases []*mongostore.Lease
	return operation{
		call: func(ctx context.Context, _ int) (err error) {
			leases, err = store.Claim(ctx, mongostore.ClaimOptions{Limit: limit})
			return expectCount("leases", len(leases), limit, err)
		},
		afterCall: func(ctx context.Context) (err error) {
			for _, lease := range leases {
				err = errors.Join(err, store.Release(ctx, lease))
			}
			return err
		},
	}, nil
}

func prepareDueTimers(_ context.Context, d *dataset) (operation, error) {
	return operation{call: func(ctx context.Context, _ int) error {
		timers, err := d.current().Library.DueTimers(ctx, time.Now(), sweepLimit)
		return expectCount("timers", len(timers), sweepLimit, err)
	}}, nil
}

// prepareList pages through the collection to get the cursor at 90 %.
func prepareList(ctx context.Context, d *dataset) (operation, error) {
	const pageSize = 50
	store := d.current().Library
	cursor := ""
	for listed := 0; listed < d.size/10*9; {
		page, err := store.List(ctx, mongostore.ListOptions{Limit: d.size / 100, Cursor: cursor})
		if err != nil {
			return operation{}, err
		}
		cursor = page.Next
		listed += len(page.Items)
	}
	return operation{call: func(ctx context.Context, _ int) error {
		page, err := store.List(ctx, mongostore.ListOptions{Limit: pageSize, Cursor: cursor})
		if err != nil {
			return err
		}
		return expectCount("executions", len(page.Items), pageSize, nil)
	}}, nil
}

// preparePendingOutbox adds executions with an event to the dataset.
func preparePendingOutbox(ctx context.Context, d *dataset) (operation, error) {
	for _, id := range newIDs(sweepLimit) {
		if err := d.store.Create(ctx, id, smallEvent); err != nil {
			return operation{}, err
		}
	}
	return operation{call: func(ctx context.Context, _ int) error {
		events, err := d.current().Library.PendingOutbox(ctx, sweepLimit)
		return expectCount("events", len(events), sweepLimit, err)
	}}, nil
}
