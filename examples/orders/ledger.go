package main

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"
)

// These are the kinds of ledger postings.
const (
	postingPayment = "payment"
	postingRefund  = "refund"
)

// Ledger simulates an external system, which a commit cannot write atomically. Events reach it at least once,
// and it records each only once, because a posting's ID is the outbox entry's ID. A real external system
// needs such an idempotency key too, or its effects can happen twice.
type Ledger struct{ postings *mongo.Collection }

// Posting is one line of the ledger.
type Posting struct {
	ID       string `bson:"_id"` // the outbox entry's ID
	Kind     string `bson:"kind"`
	Account  string `bson:"account"`
	Order    string `bson:"order"`
	Amount   int64  `bson:"amount"`   // cents
	Attempts int    `bson:"attempts"` // number of deliveries; above 1 if a worker was killed before the ack
}

func newLedger(db *mongo.Database) *Ledger {
	journaled := true
	safe := &writeconcern.WriteConcern{W: writeconcern.WCMajority, Journal: &journaled}
	return &Ledger{db.Collection("ledger", options.Collection().SetWriteConcern(safe))}
}

// Record inserts the posting for ev under id, unless it exists, and counts the attempt. It reports whether
// the posting was inserted.
func (l *Ledger) Record(ctx context.Context, id string, ev Event) (first bool, err error) {
	res, err := l.postings.UpdateOne(ctx,
		bson.D{{Key: "_id", Value: id}},
		bson.D{
			{Key: "$setOnInsert", Value: bson.D{
				{Key: "kind", Value: ev.Name}, {Key: "account", Value: ev.From},
				{Key: "order", Value: ev.Order}, {Key: "amount", Value: ev.Amount},
			}},
			{Key: "$inc", Value: bson.D{{Key: "attempts", Value: 1}}},
		},
		options.UpdateOne().SetUpsert(true))
	return err == nil && res.UpsertedCount == 1, err
}

// Postings reads the whole ledger.
func (l *Ledger) Postings(ctx context.Context) ([]Posting, error) {
	cur, err := l.postings.Find(ctx, bson.D{})
	if err != nil {
		return nil, err
	}
	var all []Posting
	err = cur.All(ctx, &all)
	return all, err
}
