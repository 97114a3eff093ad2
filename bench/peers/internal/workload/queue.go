package workload

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

var _ jobs.Queue = (*engine)(nil)

// Fill commits one job at a time, because the commit time decides the order of delivery.
func (o *engine) Fill(ctx context.Context, backlog []jobs.SleepJob) error {
	for _, job := range backlog {
		if _, err := o.store.Commit(ctx, newWorkflow(), mongostore.Changes{Emits: []mongostore.Emit{{Event: job}}}); err != nil {
			return err
		}
	}
	return nil
}

func (o *engine) Work(ctx context.Context, handle func(jobs.SleepJob)) error {
	relay, err := o.newRelay(func(_ context.Context, e mongostore.OutboxEntry) error {
		var job jobs.SleepJob
		if err := e.Decode(&job); err != nil {
			return err
		}
		handle(job)
		return nil
	})
	if err != nil {
		return err
	}
	return relay.Run(ctx)
}

func (o *engine) CountUnfinished(ctx context.Context) (int, error) {
	n, err := o.db.Collection("executions").CountDocuments(ctx, bson.M{"outbox.0": bson.M{"$exists": true}})
	return int(n), err
}
