package main

import (
	"context"
	"errors"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
)

// backlog is a set of executions with one due entry each, which can be restored before every run.
type backlog struct {
	testbed  *testbed
	database string
	size     int
	document func(k int) bson.Raw
}

// eventBacklog returns a backlog with one event per execution. Due times are 1 ms apart, as if the events
// came from separate commits.
func eventBacklog(ctx context.Context, t *testbed, db string, store *mongostore.Store, size int) (backlog, error) {
	m, err := newDocTemplate(ctx, executionsW1(t, db), store, newOrder(newID(), 0), mongostore.Changes{Emits: fullChanges().Emits})
	if err != nil {
		return backlog{}, err
	}
	due, ok := m.raw.Lookup("due_at").DoubleOK()
	if !ok {
		return backlog{}, errors.New("an execution with an event has no due_at")
	}
	m.timeOffsets = findOffsets(m.raw, encodeDouble(due))
	return backlog{t, db, size, func(k int) bson.Raw { return m.withIDAndTime(nthID(k), due-float64(size-k)/1000) }}, nil
}

// timerBacklog returns a backlog with one timer per execution. All timers have the same fire time, so relays
// cannot divide the backlog by due time.
func timerBacklog(ctx context.Context, t *testbed, db string, store *mongostore.Store, size int) (backlog, error) {
	timer := mongostore.Changes{Timers: []mongostore.TimerOp{{Path: timerPath, FireAt: farFuture}}}
	m, err := newDocTemplate(ctx, executionsW1(t, db), store, newOrder(newID(), 0), timer)
	return backlog{t, db, size, func(k int) bson.Raw { return m.withIDAndTime(nthID(k), float64(pastTime.Unix())) }}, err
}

// reset replaces the executions in the database with the backlog. The writes wait for a majority, so that
// relays see the whole backlog and do not pay for the flush.
func (b backlog) reset(ctx context.Context) error {
	coll := b.testbed.rawCollection(b.database, "executions")
	if err := b.clear(ctx, coll); err != nil {
		return err
	}
	return insertAll(ctx, coll, b.size, func(k int) (bson.Raw, error) { return b.document(k), nil })
}

// clear drops the collection, so that the old versions of one run's documents do not slow the next
// run. For the backlog of a smoke run, deleting is much faster than creating the indexes again.
func (b backlog) clear(ctx context.Context, coll *mongo.Collection) error {
	const smokeSize = 100
	if b.size <= smokeSize {
		_, err := coll.DeleteMany(ctx, bson.D{})
		return err
	}
	if err := coll.Drop(ctx); err != nil {
		return err
	}
	_, err := b.testbed.openStore(ctx, b.database, mongostore.Config{})
	return err
}

// checkDrained returns an error unless each execution had one delivery and no execution is still due.
func (b backlog) checkDrained(ctx context.Context, deliveries int) error {
	due, err := executionsW1(b.testbed, b.database).CountDocuments(ctx, bson.M{"due_at": bson.M{"$exists": true}})
	if err == nil && (deliveries != b.size || due != 0) {
		return fmt.Errorf("%d deliveries for %d executions, of which %d are still due", deliveries, b.size, due)
	}
	return err
}
