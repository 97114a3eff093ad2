package workflows

import (
	"context"
	"errors"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// Effects stands for the services that steps call. It is in the runs' database, so that a dump includes it.
type Effects struct{ steps, ledger *mongo.Collection }

// StepLog records all attempts of one step, by any process.
type StepLog struct {
	ID       string `bson:"_id"` // "<run> <step>"
	Kind     string
	Attempts []Attempt
	Failures int
	Repaired bool
	// LedgerEntries is the number of times that a Transaction was applied.
	LedgerEntries int `bson:"-"`
}

// Attempt is one call of a step's function.
type Attempt struct{ Process, IdempotencyKey string }

func newEffects(db *mongo.Database, prefix string) Effects {
	return Effects{db.Collection(prefix+"steps", options.Collection().SetWriteConcern(writeconcern.W1())), db.Collection(prefix + "ledger")}
}

// create keeps concurrent transactions from conflicting over the creation of the ledger.
func (e Effects) create(ctx context.Context) error {
	return e.ledger.Database().CreateCollection(ctx, e.ledger.Name())
}

// attempt records an attempt, performs it, and returns its number.
func (e Effects) attempt(ctx context.Context, process, run string, call Call) (int, error) {
	outside := context.Background() // an aborted transaction must not erase the record
	log := StepLog{ID: run + " " + call.Name}
	update := bson.M{"$set": bson.M{"kind": call.Kind}, "$push": bson.M{"attempts": Attempt{process, flow.IdempotencyKey(ctx)}}}
	upsert := options.FindOneAndUpdate().SetUpsert(true).SetReturnDocument(options.After)
	err := e.steps.FindOneAndUpdate(outside, bson.M{"_id": log.ID}, update, upsert).Decode(&log)
	switch {
	case err != nil:
		return 0, err
	case call.Kind == "transaction":
		_, err = e.ledger.InsertOne(ctx, bson.M{"step": log.ID})
		return len(log.Attempts), err
	case call.Kind == "flaky" && len(log.Attempts) == 1:
		err = errors.New("503 Service Unavailable")
	case call.Kind == "broken" && !log.Repaired:
		err = mongostore.Permanent(errors.New("402 Payment Required"))
	default:
		return len(log.Attempts), nil
	}
	_, countErr := e.steps.UpdateByID(outside, log.ID, bson.M{"$inc": bson.M{"failures": 1}})
	return 0, errors.Join(err, countErr)
}

// Repair lets further attempts of a Broken step succeed.
func (e Effects) Repair(ctx context.Context, run, step string) error {
	_, err := e.steps.UpdateByID(ctx, run+" "+step, bson.M{"$set": bson.M{"repaired": true}})
	return err
}

// Read returns the log of each step that has been attempted, by StepLog.ID.
func (e Effects) Read(ctx context.Context) (map[string]StepLog, error) {
	entries, ledgerErr := readAll[struct{ Step string }](ctx, e.ledger)
	logs, err := readAll[StepLog](ctx, e.steps)
	applied := map[string]int{}
	for _, entry := range entries {
		applied[entry.Step]++
	}
	byID := map[string]StepLog{}
	for _, log := range logs {
		log.LedgerEntries = applied[log.ID]
		byID[log.ID] = log
	}
	return byID, errors.Join(ledgerErr, err)
}

func readAll[T any](ctx context.Context, coll *mongo.Collection) (all []T, err error) {
	cursor, err := coll.Find(ctx, bson.D{})
	if err == nil {
		err = cursor.All(ctx, &all)
	}
	return all, err
}
