package main

import (
	"context"
	"errors"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
)

// backlog is a set of executions with one due entry each, which can be stored again and again.
type backlog struct {
	target   *target
	database string
	size     int
	document func(k int) bson.Raw
}

// eventBacklog has one event in each execution. They became due a millisecond apart, as they
// would by separate commits.
func eventBacklog(ctx context.Context, t *target, db string, store *mongostore.Store, size int) (backlog, error) {
	m, err := mouldOf(ctx, fastCollection(t, db), store, newOrder(newID(), 0), mongostore.Changes{Emits: fullChanges().Emits})
	if err != nil {
		return backlog{}, err
	}
	due, ok := m.raw.Lookup("due_at").DoubleOK()
	if !ok {
		return backlog{}, errors.New("an execution with an event has no due_at")
	}
	m.times = positions(m.raw, double(due))
	return backlog{t, db, size, func(k int) bson.Raw { return m.pourAt(idOf(k), due-float64(size-k)/1000) }}, nil
}

// timerBacklog has one timer in each execution, all with the same fire time. Relays cannot divide
// such a backlog by due time.
func timerBacklog(ctx context.Context, t *target, db string, store *mongostore.Store, size int) (backlog, error) {
	timer := mongostore.Changes{Timers: []mongostore.TimerOp{{Path: timerPath, FireAt: fireAt}}}
	m, err := mouldOf(ctx, fastCollection(t, db), store, newOrder(newID(), 0), timer)
	return backlog{t, db, size, func(k int) bson.Raw { return m.pourAt(idOf(k), float64(past.Unix())) }}, err
}

// reset replaces the executions in the database with the backlog. It waits for a majority, so that
// relays see all of it and do not pay for its flush.
func (b backlog) reset(ctx context.Context) error {
	coll := b.target.raw(b.database, "executions")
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
	_, err := b.target.store(ctx, b.database, mongostore.Config{})
	return err
}

// checkDrained fails unless there was one delivery for each execution and none is still due.
func (b backlog) checkDrained(ctx context.Context, deliveries int) error {
	due, err := fastCollection(b.target, b.database).CountDocuments(ctx, bson.M{"due_at": bson.M{"$exists": true}})
	if err == nil && (deliveries != b.size || due != 0) {
		return fmt.Errorf("%d deliveries for %d executions, of which %d are still due", deliveries, b.size, due)
	}
	return err
}
