package main

import (
	"context"
	"fmt"
	"runtime/metrics"
	"strconv"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
)

// This file measures whether the cost of the schedules of cron.Register grows with their number.

const (
	idleSuffix   = "/idle"
	memorySuffix = "/memory"
)

// yesterday is the clock under which the schedules are set, so that they are all due for an engine with the system's clock.
type yesterday struct{}

func (yesterday) Now() time.Time { return time.Now().Add(-24 * time.Hour) }

func measureSchedules(ctx context.Context, t *testbed, _ []row) (samples, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Duration(t.size(60, 2))*time.Minute)
	defer cancel()
	got := samples{}
	for _, size := range []struct {
		name      string
		schedules int
	}{{"none", 0}, {"small", t.size(10_000, 5)}, {"large", t.size(100_000, 10)}} {
		db := t.newDatabase()
		if err := setSchedules(ctx, db, size.schedules); err != nil {
			return nil, err
		}
		err := withSchedules(ctx, db, nil, func(f *fleet, _ *cron.Schedules) error {
			return measureDueSchedules(ctx, f, got, size.name, size.schedules)
		})
		if err != nil {
			return nil, err
		}
		// Another engine waits for the next day, because an engine polls more often for a minute after a burst of work.
		err = withSchedules(ctx, db, nil, func(f *fleet, _ *cron.Schedules) error {
			f.launch(ctx)
			period := time.Duration(t.size(20_000, 1)) * time.Millisecond
			time.Sleep(period / 8) // past the engine's start, and between two polls
			before := f.commands.Load()
			time.Sleep(period)
			got.add(size.name+idleSuffix, float64(max(f.commands.Load()-before, int64(t.size(0, 1))))) // a smoke test may see no poll
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	return got, nil
}

// withSchedules calls use with an engine that is not yet running. clock may be nil.
func withSchedules(ctx context.Context, db *mongo.Database, clock mongostore.Clock, use func(*fleet, *cron.Schedules) error) error {
	config := fleetConfig{clock: clock, workflow: func(*flow.Context, int) error { return nil }}
	return withFleet(ctx, db, config, func(f *fleet) error {
		m := f.members[0]
		return use(f, cron.Register(m.engine, "daily", m.workflow, func(string, time.Time) (int, flow.StartOptions) {
			return 0, flow.StartOptions{}
		}))
	})
}

// setSchedules stores n daily schedules that have been due for an hour.
func setSchedules(ctx context.Context, db *mongo.Database, n int) error {
	due := time.Now().Add(-time.Hour).UTC()
	spec := cron.Spec{Cron: fmt.Sprintf("%d %d * * *", due.Minute(), due.Hour())}
	return withSchedules(ctx, db, yesterday{}, func(f *fleet, schedules *cron.Schedules) error {
		f.launch(ctx)
		err := harness.RunConcurrently(ctx, limitCallers, n, func(ctx context.Context, _, i int) error {
			return schedules.Set(ctx, strconv.Itoa(i), spec)
		})
		if err != nil {
			return err
		}
		return awaitSchedules(ctx, db, n, 0, func() {})
	})
}

func measureDueSchedules(ctx context.Context, f *fleet, got samples, name string, n int) error {
	heap := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	peak := uint64(0)
	began := time.Now()
	before := f.commands.Load()
	f.launch(ctx)
	err := awaitSchedules(ctx, f.db, n, n, func() {
		metrics.Read(heap)
		peak = max(peak, heap[0].Value.Uint64(), 1)
	})
	got.add(name, float64(n)/time.Since(began).Seconds())
	got.add(name+commandsSuffix, float64(f.commands.Load()-before)/float64(max(n, 1)))
	got.add(name+memorySuffix, float64(peak)/1e6)
	return err
}

// awaitSchedules calls sample twice a second, until exactly the given numbers of schedules wait and of runs have succeeded.
func awaitSchedules(ctx context.Context, db *mongo.Database, waiting, done int, sample func()) error {
	for ; ; time.Sleep(500 * time.Millisecond) {
		sample()
		if err := runsOf(db).FindOne(ctx, bson.M{"status": "RUNNING"}).Err(); err == nil { // cheaper than the counts
			continue
		}
		gotDone, err := runsOf(db).CountDocuments(ctx, bson.M{"status": "DONE"})
		if err != nil || int(gotDone) > done {
			return expectCount("runs", int(gotDone), done, err)
		}
		gotWaiting, err := runsOf(db).CountDocuments(ctx, bson.M{"status": "WAITING"})
		if err != nil || int(gotDone) == done && int(gotWaiting) == waiting {
			return err
		}
	}
}
