package main

import (
	"context"
	"crypto/rand"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/connstring"

	"github.com/execstore/mongostore"
)

// mongostoreQueue runs mongostore with default settings. A job is an execution with one event.
type mongostoreQueue struct {
	db    *mongo.Database
	store *mongostore.Store
}

func openMongostoreQueue(ctx context.Context, uri string) (queue, error) {
	parsed, err := connstring.ParseAndValidate(uri)
	if err != nil {
		return nil, err
	}
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return nil, err
	}
	store, err := mongostore.New(client, mongostore.Config{Database: parsed.Database})
	if err != nil {
		return nil, err
	}
	return &mongostoreQueue{client.Database(parsed.Database), store}, store.Setup(ctx)
}

func (q *mongostoreQueue) close() { _ = q.db.Client().Disconnect(context.Background()) }

// fill commits one job at a time, because the commit time decides the order of delivery.
func (q *mongostoreQueue) fill(ctx context.Context, jobs []sleepJob) error {
	for _, job := range jobs {
		execution := &struct{ mongostore.Header }{mongostore.Header{ID: rand.Text(), DefinitionID: "ship", Status: "RUNNING"}}
		if _, err := q.store.Commit(ctx, execution, mongostore.Changes{Emits: []mongostore.Emit{{Event: job}}}); err != nil {
			return err
		}
	}
	return nil
}

func (q *mongostoreQueue) work(ctx context.Context, handle func(sleepJob)) error {
	relay, err := q.store.NewRelay(mongostore.Handlers{
		Outbox: func(_ context.Context, e mongostore.OutboxEntry) error {
			var job sleepJob
			if err := e.Decode(&job); err != nil {
				return err
			}
			handle(job)
			return nil
		},
		// The default Config requires spawn and timer handlers, although no job uses them.
		Spawn: func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer: func(context.Context, mongostore.Timer) error { return nil },
	}, mongostore.RelayConfig{Workers: workersPerProcess})
	if err != nil {
		return err
	}
	return relay.Run(ctx)
}

func (q *mongostoreQueue) countUnfinished(ctx context.Context) (int, error) {
	n, err := q.db.Collection("executions").CountDocuments(ctx, bson.M{"outbox.0": bson.M{"$exists": true}})
	return int(n), err
}
