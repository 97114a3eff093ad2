package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/flow"
)

// This file measures whether an admission costs more when a limit has more keys or holders.

const (
	// admissionInterval is long, so that the counts include the sweeps, as in a limit with little traffic.
	admissionInterval = 1500 * time.Millisecond
	// admissionTimeout detects a wait even on a slow machine, because no start expires and no holder wakes for a day.
	admissionTimeout = 30 * time.Second
)

// sizeCase describes a limit in which each user has a key, and one start or one slot.
type sizeCase struct {
	limit        flow.Limit
	input        int // of the users' runs; with holderInput, they sleep
	executed     int // users whose runs the engine executes, which must be enough to split the limit; the others are copies
	small, large int // numbers of users
}

func ratedKeysCase() sizeCase {
	return sizeCase{limit: flow.Limit{PerKey: flow.Quota{Rate: 100, Per: 24 * time.Hour}}, executed: 1_010, small: 10_000, large: 1_000_000}
}

func holdersCase(large, totalConcurrency int) sizeCase {
	limit := flow.Limit{Total: flow.Quota{Concurrency: totalConcurrency}, PerKey: flow.Quota{Concurrency: 2}}
	return sizeCase{limit: limit, input: holderInput, executed: 110, small: 200, large: large}
}

func (c sizeCase) benchmark(prefix string) benchmark {
	return benchmark{run: withDeadline(c.measure), rows: []row{
		newRow(prefix+"/commands", "commands", "large"+commandsSuffix, "small"+commandsSuffix),
		newRow(prefix+"/bytes", "bytes", "large"+trafficSuffix, "small"+trafficSuffix),
	}}
}

func (c sizeCase) measure(ctx context.Context, t *testbed) (samples, error) {
	got := samples{}
	config := fleetConfig{limit: c.limit, countsBytes: true, workflow: func(fc *flow.Context, input int) error {
		if input == holderInput {
			return flow.Sleep(fc, "hold", 24*time.Hour)
		}
		return nil
	}}
	return got, withFleet(ctx, t.newDatabase(), config, func(f *fleet) error {
		l := &growingLimit{sizeCase: c, fleet: f}
		if err := l.executeFirstUsers(ctx); err != nil {
			return err
		}
		if t.short { // one size reaches all the code
			err := l.measureAt(ctx, got, "large", c.executed+100, 2)
			got["small"+commandsSuffix] = got["large"+commandsSuffix]
			got["small"+trafficSuffix] = got["large"+trafficSuffix]
			return err
		}
		const runs = 17 // a split limit moves this many keys to records at once
		l.interval = admissionInterval
		if err := l.measureAt(ctx, got, "small", c.small, runs); err != nil {
			return err
		}
		return l.measureAt(ctx, got, "large", c.large, runs)
	})
}

// growingLimit is the limit of a sizeCase, with its engine.
type growingLimit struct {
	sizeCase
	*fleet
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
	err := harness.RunConcurrently(ctx, limitCallers, l.executed, func(ctx context.Context, _, user int) error {
		return l.members[0].start(ctx, userKey(user), l.input, ticketOf(userKey(user)))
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
	l.users = l.executed
	if l.record, err = l.records().FindOne(ctx, recordsFrom(0)).Raw(); err != nil {
		return fmt.Errorf("find a record after the runs of %d users: %w", l.executed, err)
	}
	return nil
}

// waitUntilIdle returns when each run has finished or sleeps.
func (l *growingLimit) waitUntilIdle(ctx context.Context) error {
	isActive := bson.M{"$or": bson.A{bson.M{"tickets.limit": limitName}, bson.M{"status": bson.M{"$nin": bson.A{"DONE", "WAITING"}}}}}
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
	if err := l.members[0].execute(ctx, ticketOf(key)); err != nil {
		return fmt.Errorf("execute a run of key %q, which has quota left: %w", key, err)
	}
	return nil
}

// growTo inserts copies of l.record. It copies a holder's run first, because a sweep deletes a holder that has none.
func (l *growingLimit) growTo(ctx context.Context, users int) error {
	first := l.users
	key := l.record.Lookup("_id", "key").StringValue()
	ticket, isHolder := l.record.Lookup("_id", "ticket").StringValueOK()
	insertCopies := func(coll *mongo.Collection, document bson.Raw) error {
		return insertAll(ctx, coll, users-first, func(k int) any {
			copied := template{document, key}.withID(userKey(first + k))
			if isHolder {
				return withTicketNumber(copied, ticket, first+k)
			}
			return copied
		})
	}
	if isHolder {
		run, err := runsOf(l.db).FindOne(ctx, bson.M{"_id": key}).Raw()
		if err != nil {
			return err
		}
		if err := insertCopies(runsOf(l.db), run); err != nil {
			return err
		}
	}
	l.users = users
	return insertCopies(l.records(), l.record)
}

// measureAt grows the limit, and adds the cost of a run to the series with the given name.
func (l *growingLimit) measureAt(ctx context.Context, got samples, name string, users, runs int) error {
	if err := l.growTo(ctx, users); err != nil {
		return err
	}
	// The last user is a copy, so these runs use up its quota only if the engine counts the copies.
	last := ticketOf(userKey(users - 1))
	quota := max(l.limit.PerKey.Rate, l.limit.PerKey.Concurrency)
	err := harness.RunConcurrently(ctx, limitCallers, quota-1, func(ctx context.Context, _, _ int) error {
		return l.members[0].start(ctx, sample.NewID(), l.input, last)
	})
	if err != nil {
		return err
	}
	if err := l.waitUntilIdle(ctx); err != nil {
		return err
	}
	time.Sleep(l.interval) // the passes for those runs must not count
	var took []float64
	err = l.recordCost(ctx, got, name, runs, func() (err error) {
		took, err = l.executeOnSchedule(ctx, runs)
		return err
	})
	if err != nil {
		return err
	}
	fmt.Printf("  a run beside %d users: median %.0f µs, slowest %.0f µs; examined %.0f documents and %.0f index keys\n",
		users, harness.Median(took), slices.Max(took), got[name+documentsSuffix][0], got[name+keysSuffix][0])
	return l.checkUsage(ctx, last)
}

// executeOnSchedule alternates between known and new keys, spread over all records. It returns the µs from each Start to its result.
func (l *growingLimit) executeOnSchedule(ctx context.Context, runs int) (took []float64, _ error) {
	next := time.Now()
	for i := range runs {
		key := userKey(i * l.users / runs)
		start := time.Now()
		if i%2 == 1 {
			key += "-new"
		}
		if err := l.executeWithoutWait(ctx, key); err != nil {
			return nil, err
		}
		took = append(took, harness.Micros(time.Since(start)))
		next = next.Add(l.interval)
		time.Sleep(time.Until(next))
	}
	return took, nil
}

// checkUsage returns an error unless a run with the ticket waits while later runs finish, and the sweeps have kept the copies.
func (l *growingLimit) checkUsage(ctx context.Context, usedUp flow.Ticket) error {
	id := sample.NewID()
	if err := l.members[0].start(ctx, id, 0, usedUp); err != nil {
		return err
	}
	if err := l.causePasses(ctx); err != nil {
		return err
	}
	if err := runsOf(l.db).FindOneAndDelete(ctx, bson.M{"_id": id, "tickets.limit": limitName}).Err(); err != nil {
		return fmt.Errorf("find the waiting run of key %q, whose quota is used up: %w", usedUp.Key, err)
	}
	kept, err := l.records().CountDocuments(ctx, recordsFrom(l.executed))
	if copies := l.users - l.executed; err == nil && int(kept) < copies {
		return fmt.Errorf("only %d of %d copied records remain", kept, copies)
	}
	return err
}
