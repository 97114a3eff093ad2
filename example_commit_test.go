package mongostore_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// A commit applies only to the version that was loaded. Of two concurrent writers, the second gets a
// ConflictError with both versions, and its value is unchanged.
func ExampleStore_Commit() {
	ctx := context.Background()
	store, done := exampleStore(mongostore.Config{})
	defer done()

	first := Order{Header: mongostore.Header{ID: "order-1", Status: "NEW"}}
	res, err := store.Commit(ctx, &first, mongostore.Changes{Processed: "evt-1"})
	check(err)
	fmt.Println("version", res.Version)

	var other Order // another worker loads the same version
	check(store.Load(ctx, "order-1", &other))

	first.Status = "PAID"
	_, err = store.Commit(ctx, &first, mongostore.Changes{Processed: "evt-2"})
	check(err)

	other.Status = "CANCELLED"
	_, err = store.Commit(ctx, &other, mongostore.Changes{Processed: "evt-3"})
	var conflict *mongostore.ConflictError
	fmt.Println(errors.Is(err, mongostore.ErrConflict), errors.As(err, &conflict))
	fmt.Println("expected", conflict.Expected, "found", conflict.Actual, "in memory", other.Version)
	// Output:
	// version 1
	// true true
	// expected 1 found 2 in memory 1
}

// ErrExists lets a caller start an execution idempotently.
func ExampleStore_Commit_exists() {
	ctx := context.Background()
	store, done := exampleStore(mongostore.Config{})
	defer done()

	for range 2 {
		order := Order{Header: mongostore.Header{ID: "order-1", Status: "NEW"}}
		switch _, err := store.Commit(ctx, &order, mongostore.Changes{}); {
		case errors.Is(err, mongostore.ErrExists):
			fmt.Println("already started")
		case err != nil:
			fmt.Println("failed:", err)
		default:
			fmt.Println("started")
		}
	}
	// Output:
	// started
	// already started
}

// If Commit cannot determine in time whether a write was applied, it returns ErrUnknownOutcome, and repeating
// the call resolves it. Here a proxy drops every reply for a while.
func Example_unknownOutcome() {
	ctx := context.Background()
	store, proxy, done := exampleProxy(mongostore.Config{OutcomeTimeout: 200 * time.Millisecond})
	defer done()

	order := Order{Header: mongostore.Header{ID: "order-1", Status: "NEW"}}
	placed := mongostore.Emit{Event: map[string]string{"kind": "OrderPlaced"}}
	_, err := store.Commit(ctx, &order, mongostore.Changes{Emits: []mongostore.Emit{placed}})
	check(err)

	order.Status, order.Total = "PAID", 4200
	changes := mongostore.Changes{Emits: []mongostore.Emit{{TargetID: "bill-7", Event: PaymentDue{OrderID: "order-1"}}}}

	short, cancel := context.WithCancel(ctx)
	proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "update" {
			cancel() // the write is applied, and the caller stops waiting
		}
		if short.Err() != nil {
			return mongotest.Drop
		}
		return mongotest.Pass
	})
	_, err = store.Commit(short, &order, changes)
	cancel()
	fmt.Println("unknown:", errors.Is(err, mongostore.ErrUnknownOutcome), "in memory", order.Version)

	proxy.OnReply(nil) // replies arrive again
	res, err := store.Commit(ctx, &order, changes)
	fmt.Println("again:", err, "version", res.Version, "in memory", order.Version)

	whole, err := store.Inspect(ctx, "order-1")
	check(err)
	fmt.Println("stored: version", whole.Summary.Version, "events", len(whole.Outbox))
	// Output:
	// unknown: true in memory 1
	// again: <nil> version 2 in memory 2
	// stored: version 2 events 2
}

// On a replica set, a commit can join the caller's transaction. Load inside the callback, which may run
// again, and discard the value after an abort. The inner ctx deliberately shadows the outer one, which would
// write outside the transaction.
func Example_transactions() {
	ctx := context.Background()
	store, client, done := exampleReplicaSet()
	defer done()
	stock := client.Database("example_shop").Collection("stock")
	defer func() { check(stock.Drop(ctx)) }()
	_, err := stock.InsertOne(ctx, bson.D{{Key: "_id", Value: "tea"}, {Key: "left", Value: 1}})
	check(err)

	errSoldOut := errors.New("sold out")
	buy := func(ctx context.Context, orderID string) error {
		sess, err := client.StartSession()
		if err != nil {
			return err
		}
		defer sess.EndSession(ctx)
		_, err = sess.WithTransaction(ctx, func(ctx context.Context) (any, error) {
			res, err := stock.UpdateOne(ctx,
				bson.D{{Key: "_id", Value: "tea"}, {Key: "left", Value: bson.D{{Key: "$gt", Value: 0}}}},
				bson.D{{Key: "$inc", Value: bson.D{{Key: "left", Value: -1}}}})
			if err != nil {
				return nil, err
			}
			order := Order{Header: mongostore.Header{ID: orderID, Status: "BOUGHT"}}
			if _, err := store.Commit(ctx, &order, mongostore.Changes{}); err != nil {
				return nil, err
			}
			if res.ModifiedCount == 0 {
				return nil, errSoldOut // aborts both writes
			}
			return nil, nil
		})
		return err
	}

	fmt.Println("order-1:", buy(ctx, "order-1"))
	fmt.Println("order-2:", buy(ctx, "order-2"))
	for row, err := range store.All(ctx, mongostore.ListOptions{}) {
		check(err)
		fmt.Println("stored:", row.ID, row.Status)
	}
	// Output:
	// order-1: <nil>
	// order-2: sold out
	// stored: order-1 BOUGHT
}

// An execution keeps only the latest ProcessedMax event IDs, and MongoDB limits a document to 16 MiB.
func Example_limits() {
	ctx := context.Background()
	store, done := exampleStore(mongostore.Config{ProcessedMax: 2})
	defer done()

	order := Order{Header: mongostore.Header{ID: "order-1", Status: "OPEN"}}
	for _, event := range []string{"evt-1", "evt-2", "evt-3"} {
		_, err := store.Commit(ctx, &order, mongostore.Changes{Processed: event})
		check(err)
	}
	for _, event := range []string{"evt-1", "evt-2", "evt-3"} {
		seen, err := store.IsProcessed(ctx, "order-1", event)
		check(err)
		fmt.Println(event, "known:", seen)
	}

	big := order // commit a copy, so that order stays usable
	big.Items = []string{strings.Repeat("x", 16<<20)}
	_, err := store.Commit(ctx, &big, mongostore.Changes{})
	fmt.Println("too large:", errors.Is(err, mongostore.ErrTooLarge))

	_, err = store.Commit(ctx, &order, mongostore.Changes{})
	fmt.Println("smaller commit:", err, order.Version)
	// Output:
	// evt-1 known: false
	// evt-2 known: true
	// evt-3 known: true
	// too large: true
	// smaller commit: <nil> 4
}
