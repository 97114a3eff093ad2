package main

import (
	"context"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/flow"
)

// This file measures whether an admission costs more when a limit has more keys. Each user has a key, and has had one start.

const (
	// admissionInterval is long, so that the counts include the sweeps, as in a limit with little traffic.
	admissionInterval = 1500 * time.Millisecond
	// admissionTimeout detects a wait even on a slow machine, because no start expires for a day.
	admissionTimeout = 30 * time.Second
	// executedUsers is the number of users whose runs the engine executes, which must be enough to split the limit. The others are copies.
	executedUsers = 1_010
	startsPerDay  = 100
)

func measureManyKeys(ctx context.Context, t *testbed) (samples, error) {
	got := samples{}
	config := flowConfig{
		limit:       flow.Limit{PerKey: flow.Quota{Rate: startsPerDay, Per: 24 * time.Hour}},
		workflow:    func(*flow.Context, int) error { return nil },
		countsBytes: true,
	}
	return got, withFlow(ctx, t.newDatabase(), config, func(f *flowFixture) error {
		l := &growingLimit{flowFixture: f}
		if err := l.executeFirstUsers(ctx); err != nil {
			return err
		}
		if t.short { // one size reaches all the code
			err := l.measureAt(ctx, got, "large", executedUsers+100, 2)
			got["small"+commandsSuffix] = got["large"+commandsSuffix]
			got["small"+trafficSuffix] = got["large"+trafficSuffix]
			return err
		}
		const runs = 17 // a split limit moves this many keys to records at once
		l.interval = admissionInterval
		if err := l.measureAt(ctx, got, "small", 10_000, runs); err != nil {
			return err
		}
		return l.measureAt(ctx, got, "large", 1_000_000, runs)
	})
}

// growingLimit is a limit whose keys are added in stages, with its engine.
type growingLimit struct {
	*flowFixture
	users    int
	interval time.Duration // between the starts of measured runs
	record   bson.Raw      // the record of one user, as the engine wrote it
}

func userKey(user int) string { return fmt.Sprintf("user-%07d", user) }

func ticketOf(key string) flow.Ticket { return flow.Ticket{Limit: limitName, Key: key} }

func (l *growingLimit) records() *mongo.Collection { return l.db.Collection("flow__limits_executions") }

// recordsFrom selects the records of the given user and all later ones.
func recordsFrom(user int) bson.M {
	return bson.M{"_id.key": bson.M{"$gte": userKey(user), "$regex": `^user-\d+$`}}
}

// executeFirstUsers launches the engine, and returns once it has split the limit. A run's ID is its key.
func (l *growingLimit) executeFirstUsers(ctx context.Context) error {
	err := harness.RunConcurrently(ctx, limitCallers, executedUsers, func(ctx context.Context, _, user int) error {
		return l.start(ctx, userKey(user), 0, ticketOf(userKey(user)))
	})
	if err != nil {
		return err
	}
	l.launch(ctx)
	if err := l.waitUntilIdle(ctx); err != nil {
		return err
	}
	if err := l.causePasses(ctx); err != nil {
		return err
	}
	l.users = executedUsers
	if l.record, err = l.records().FindOne(ctx, recordsFrom(0)).Raw(); err != nil {
		return fmt.Errorf("find a record after the runs of %d users: %w", executedUsers, err)
	}
	return nil
}

// waitUntilIdle returns when each run has finished.
func (l *growingLimit) waitUntilIdle(ctx context.Context) error {
	isActive := bson.M{"$or": bson.A{bson.M{"tickets.limit": limitName}, bson.M{"status": bson.M{"$ne": "DONE"}}}}
	for {
		active, err := runsOf(l.db).CountDocuments(ctx, isActive)
		if err != nil || active == 0 {
			return err
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// causePasses executes a few runs of another key, so that passes have seen all earlier runs and have acted on them.
func (l *growingLimit) causePasses(ctx context.Context) (err error) {
	for i := 0; i < 3 && err == nil; i++ {
		err = l.executeWithoutWait(ctx, otherKey.Key)
	}
	return err
}

func (l *growingLimit) executeWithoutWait(ctx context.Context, key string) error {
	ctx, cancel := context.WithTimeout(ctx, admissionTimeout)
	defer cancel()
	if err := l.execute(ctx, ticketOf(key)); err != nil {
		return fmt.Errorf("execute a run of key %q, which has quota left: %w", key, err)
	}
	return nil
}

// growTo inserts copies of l.record.
func (l *growingLimit) growTo(ctx context.Context, users int) error {
	first := l.users
	l.users = users
	model := template{l.record, l.record.Lookup("_id", "key").StringValue()}
	return insertAll(ctx, l.records(), users-first, func(k int) any { return model.withID(userKey(first + k)) })
}

// measureAt grows the limit, and adds the cost of a run to the series with the given name.
func (l *growingLimit) measureAt(ctx context.Context, got samples, name string, users, runs int) error {
	if err := l.growTo(ctx, users); err != nil {
		return err
	}
	// The last user is a copy, so these runs use up its quota only if the engine counts the copies.
	last := ticketOf(userKey(users - 1))
	err := harness.RunConcurrently(ctx, limitCallers, startsPerDay-1, func(ctx context.Context, _, _ int) error {
		return l.start(ctx, sample.NewID(), 0, last)
	})
	if err != nil {
		return err
	}
	if err := l.waitUntilIdle(ctx); err != nil {
		return err
	}
	time.Sleep(l.interval) // the passes for those runs must not count
	err = l.recordCost(ctx, got, name, runs, func() error { return l.executeOnSchedule(ctx, runs) })
	if err != nil {
		return err
	}
	return l.checkUsage(ctx, last)
}

// executeOnSchedule alternates between known and new keys, spread over all records.
func (l *growingLimit) executeOnSchedule(ctx context.Context, runs int) error {
	next := time.Now()
	for i := range runs {
		key := userKey(i * l.users / runs)
		if i%2 == 1 {
			key += "-new"
		}
		if err := l.executeWithoutWait(ctx, key); err != nil {
			return err
		}
		next = next.Add(l.interval)
		time.Sleep(time.Until(next))
	}
	return nil
}

// checkUsage returns an error unless a run with the ticket waits while later runs finish, and the sweeps have kept the copies.
func (l *growingLimit) checkUsage(ctx context.Context, usedUp flow.Ticket) error {
	id := sample.NewID()
	if err := l.start(ctx, id, 0, usedUp); err != nil {
		return err
	}
	if err := l.causePasses(ctx); err != nil {
		return err
	}
	if err := runsOf(l.db).FindOneAndDelete(ctx, bson.M{"_id": id, "tickets.limit": limitName}).Err(); err != nil {
		return fmt.Errorf("find the waiting run of key %q, whose quota is used up: %w", usedUp.Key, err)
	}
	kept, err := l.records().CountDocuments(ctx, recordsFrom(executedUsers))
	if copies := l.users - executedUsers; err == nil && int(kept) < copies {
		return fmt.Errorf("only %d of %d copied records remain", kept, copies)
	}
	return err
}
