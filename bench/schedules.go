package main

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
)

// This file measures schedules of cron.Register that are all due together. Each starts a run without steps.

// yesterday is the clock under which the schedules are set, so that they are all due for an engine with the system's clock.
type yesterday struct{}

func (yesterday) Now() time.Time { return time.Now().Add(-24 * time.Hour) }

// measureSchedules ends when every run has succeeded and every schedule waits again.
func measureSchedules(ctx context.Context, t *testbed) (samples, error) {
	n := t.size(10_000, 10)
	db := t.newDatabase()
	if err := setSchedules(ctx, db, n); err != nil {
		return nil, err
	}
	got := samples{}
	return got, withSchedules(ctx, db, nil, func(f *flowFixture, _ *cron.Schedules) error {
		began := time.Now()
		f.commands.Store(0)
		f.launch(ctx)
		err := awaitSchedules(ctx, db, n, n)
		got.add("speed", float64(n)/time.Since(began).Seconds())
		got.add("commands", float64(f.commands.Load())/float64(n))
		return err
	})
}

// withSchedules calls use with an engine that is not yet running. clock may be nil.
func withSchedules(ctx context.Context, db *mongo.Database, clock mongostore.Clock, use func(*flowFixture, *cron.Schedules) error) error {
	config := flowConfig{clock: clock, workflow: func(*flow.Context, int) error { return nil }}
	return withFlow(ctx, db, config, func(f *flowFixture) error {
		return use(f, cron.Register(f.engine, "daily", f.workflow, func(string, time.Time) (int, flow.StartOptions) {
			return 0, flow.StartOptions{}
		}))
	})
}

// setSchedules stores n daily schedules that have been due for an hour.
func setSchedules(ctx context.Context, db *mongo.Database, n int) error {
	due := time.Now().Add(-time.Hour).UTC()
	spec := cron.Spec{Cron: fmt.Sprintf("%d %d * * *", due.Minute(), due.Hour())}
	return withSchedules(ctx, db, yesterday{}, func(f *flowFixture, schedules *cron.Schedules) error {
		f.launch(ctx)
		err := harness.RunConcurrently(ctx, limitCallers, n, func(ctx context.Context, _, i int) error {
			return schedules.Set(ctx, strconv.Itoa(i), spec)
		})
		if err != nil {
			return err
		}
		return awaitSchedules(ctx, db, n, 0)
	})
}

// awaitSchedules polls until exactly the given numbers of schedules wait and of runs have succeeded.
func awaitSchedules(ctx context.Context, db *mongo.Database, waiting, done int) error {
	for ; ; time.Sleep(500 * time.Millisecond) {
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
