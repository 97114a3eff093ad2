package main

import (
	"context"
	"errors"
	"maps"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/internal/sample"
)

// query prepares a call whose cost must not depend on the size of the collection.
type query struct {
	name      string
	smallSize int
	prepare   func(ctx context.Context, d *dataset) (operation, error)
}

// measureQueryScaling runs each query on a million small executions with a due timer, and on fewer of the same shape.
func measureQueryScaling(ctx context.Context, t *testbed, _ []row) (samples, error) {
	shape := sample.Shape{Small: true, DueTimer: true}
	large, err := t.newDataset(ctx, "", shape, t.size(1_000_000, 2_000))
	if err != nil {
		return nil, err
	}
	all := samples{}
	for _, q := range []query{{"claim", 100, prepareClaim}, {"list", t.size(10_000, 1_000), prepareList}} {
		small, err := t.newDataset(ctx, "", shape, q.smallSize)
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
		got, err := t.alternate(ctx, latencyRounds, latencies(t.size(10, 2), onSmall, onLarge))
		if err != nil {
			return nil, err
		}
		maps.Copy(all, got)
	}
	return all, nil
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
