package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/outbox"
)

const (
	drainDeliveries         = 50_000
	drainKeyCount           = 1_000
	drainBaselineDeliveries = 600 // deliveries that the baseline completes per round
	drainRounds             = 4
)

// outboxDrainBenchmark compares batched Claim and Complete with an unbatched loop. Each round drains a fifth
// of the deliveries, so that the variants alternate. All rows share the baseline's database.
func outboxDrainBenchmark() benchmark {
	var rows []rowSpec
	for _, n := range []int{10, 50} {
		for _, w := range []int{2, 8} {
			r := rowSpec{name: fmt.Sprintf("outbox/drain/n=%d/w=%d", n, w), unit: "deliveries/s", better: higherIsBetter, ours: "ours", baseline: "raw loop",
				targetOn: map[string]float64{replicaset: map[int]float64{10: 2.5, 50: 5}[n]},
				note: fmt.Sprintf("50,000 deliveries over 1,000 keys, a fifth per round, claims of %d, %d goroutines, no handler; baseline: findOneAndUpdate and updateOne per delivery, unbatched and unordered, %d per round",
					n, w, drainBaselineDeliveries)}
			rows = append(rows, r)
		}
	}
	return benchmark{rows: rows, topologies: []string{replicaset}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		raw, err := openOutbox(ctx, t, "drain_raw")
		if err != nil {
			return err
		}
		defer raw.drop()
		total, keys, baselineCount := b.size(drainDeliveries, 500), b.size(drainKeyCount, 20), b.size(drainBaselineDeliveries, 20)
		if err := raw.insertDrainBacklog(ctx, total, total); err != nil { // one delivery per key, so all are claimable
			return err
		}
		for _, r := range rows {
			if err := measureOutboxDrain(ctx, b, t, raw, r, total, keys, baselineCount); err != nil {
				return fmt.Errorf("%s: %w", r.name, err)
			}
		}
		return nil
	}}
}

func measureOutboxDrain(ctx context.Context, b *benchRun, t *testbed, raw *outboxDB, r rowSpec, total, keys, baselineCount int) error {
	var n, w int
	if _, err := fmt.Sscanf(strings.ReplaceAll(r.name, "/", " "), "outbox drain n=%d w=%d", &n, &w); err != nil {
		return err
	}
	o, err := openOutbox(ctx, t, "drain")
	if err != nil {
		return err
	}
	defer o.drop()
	if err := o.insertDrainBacklog(ctx, total, keys); err != nil {
		return err
	}
	rounds := b.size(drainRounds, 1)
	var worked atomic.Int64
	want := int64(0)
	m := measurement{workers: 1, ops: 1, rounds: rounds, variants: []variant{
		rateVariant("ours", func(ctx context.Context) (int, error) {
			want += int64(total / (rounds + warmUpRounds))
			return sumConcurrently(w, func() (int, error) { return o.claimAndComplete(ctx, n, &worked, want) })
		}),
		rateVariant("raw loop", func(ctx context.Context) (int, error) {
			var left atomic.Int64
			left.Store(int64(baselineCount))
			return sumConcurrently(w, func() (int, error) { return raw.drainUnbatched(ctx, &left) })
		}),
	}}
	return b.measureRows(ctx, t, m, []rowSpec{r})
}

// insertDrainBacklog inserts n deliveries round-robin over the keys. The first delivery of each key is
// pending.
func (o *outboxDB) insertDrainBacklog(ctx context.Context, n, keys int) error {
	return o.insertDeliveries(ctx, n, true, func(k int) deliveryFixture {
		l := deliveryFixture{id: nthEventID(k), handler: outboxHandler, key: fmt.Sprintf("key-%d", k%keys), sequence: int64(k/keys + 1), status: "waiting",
			availableAt: outboxFirstDue.Add(time.Duration(k) * time.Millisecond)}
		if k < keys {
			l.status = "pending"
		}
		return l
	})
}

// rateVariant returns a variant whose value is the count returned by work, per second.
func rateVariant(name string, work func(ctx context.Context) (int, error)) variant {
	var rate float64
	return variant{name: name, value: func() float64 { return rate }, timedOp: func(ctx context.Context, _ int) (time.Duration, error) {
		start := time.Now()
		n, err := work(ctx)
		took := time.Since(start)
		rate = float64(n) / took.Seconds()
		return took, err
	}}
}

// sumConcurrently runs work in w goroutines and returns the sum of their counts.
func sumConcurrently(w int, work func() (int, error)) (int, error) {
	counts, errs := make([]int, w), make([]error, w)
	var wg sync.WaitGroup
	for i := range w {
		wg.Go(func() { counts[i], errs[i] = work() })
	}
	wg.Wait()
	sum := 0
	for _, n := range counts {
		sum += n
	}
	return sum, errors.Join(errs...)
}

// claimAndComplete claims and completes batches of n until the shared counter reaches want.
func (o *outboxDB) claimAndComplete(ctx context.Context, n int, worked *atomic.Int64, want int64) (count int, err error) {
	opts := outbox.ClaimOptions{Handlers: []string{outboxHandler}, Limit: n}
	for worked.Load() < want {
		ds, err := o.store.Claim(ctx, opts)
		if err != nil {
			return count, err
		}
		if err := o.store.Complete(ctx, ds...); err != nil {
			return count, err
		}
		worked.Add(int64(len(ds)))
		count += len(ds)
	}
	return count, nil
}

// drainUnbatched is the baseline: it claims and completes one delivery at a time, oldest first.
func (o *outboxDB) drainUnbatched(ctx context.Context, left *atomic.Int64) (count int, err error) {
	coll := o.t.rawCollection(o.name, "outbox_deliveries")
	for left.Add(-1) >= 0 {
		token, now := newID(), time.Now()
		doc, err := coll.FindOneAndUpdate(ctx, bson.D{{Key: "handler", Value: outboxHandler}, {Key: "due_at", Value: bson.D{{Key: "$lte", Value: now}}}},
			bson.D{
				{Key: "$set", Value: bson.D{{Key: "status", Value: "processing"}, {Key: "token", Value: token}, {Key: "due_at", Value: now.Add(30 * time.Second)}}},
				{Key: "$inc", Value: bson.D{{Key: "attempts", Value: int64(1)}}},
			},
			options.FindOneAndUpdate().SetSort(bson.D{{Key: "due_at", Value: 1}, {Key: "_id", Value: 1}}).SetProjection(bson.D{{Key: "event_id", Value: 1}})).Raw()
		if errors.Is(err, mongo.ErrNoDocuments) {
			return count, nil
		}
		if err != nil {
			return count, err
		}
		_, err = coll.UpdateOne(ctx, bson.D{{Key: "_id", Value: doc.Lookup("_id")}, {Key: "status", Value: "processing"}, {Key: "token", Value: token}},
			bson.D{
				{Key: "$set", Value: bson.D{{Key: "status", Value: "completed"}, {Key: "finished_at", Value: time.Now()}}},
				{Key: "$unset", Value: bson.D{{Key: "due_at", Value: ""}, {Key: "active_lane", Value: ""}}},
			})
		if err != nil {
			return count, err
		}
		count++
	}
	return count, nil
}
