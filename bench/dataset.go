package main

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/bench/internal/workload"
)

// dataset is a database that holds executions of one shape.
type dataset struct {
	db    *mongo.Database
	store library
	size  int
}

// newDataset inserts executions as the given revision writes them. Timers all have the same fire time. The
// due times of events are 1 ms apart, as if the events came from separate commits.
func (t *testbed) newDataset(ctx context.Context, revision string, shape sample.Shape, size int) (d *dataset, err error) {
	d = &dataset{db: t.newDatabase(), size: size}
	if d.store, err = revisions[revision](ctx, d.db, 0); err != nil {
		return nil, err
	}
	model, err := newTemplate(ctx, d.db, d.store, shape)
	if err != nil {
		return nil, err
	}
	return d, insertAll(ctx, executionsOf(d.db), size, func(k int) any {
		if shape.Event {
			return model.withEarlierDueTime(size - k)
		}
		return model.withID(sample.NewID())
	})
}

// current returns the store of a dataset that was created for the current revision.
func (d *dataset) current() *workload.Store { return d.store.(*workload.Store) }

// checkDrained returns an error unless each execution had one delivery and has no entry left.
func (d *dataset) checkDrained(ctx context.Context, deliveries int) error {
	left, err := executionsOf(d.db).CountDocuments(ctx, bson.M{"$or": bson.A{
		bson.M{"outbox.0": bson.M{"$exists": true}},
		bson.M{"timers": bson.M{"$gt": bson.M{}}},
	}})
	return expectCount("deliveries", deliveries, d.size, expectCount("executions with pending entries", int(left), 0, err))
}
