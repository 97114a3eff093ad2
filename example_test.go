package mongostore_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// Order is an execution: your own type, with the Header embedded by value.
type Order struct {
	mongostore.Header
	Total int      `json:"total"`
	Items []string `json:"items"`
}

// PaymentDue is an event between executions.
type PaymentDue struct {
	OrderID string `json:"order_id"`
	Cents   int    `json:"cents"`
}

// An execution is one document, so its state, events, timers and trace are committed atomically.
func Example() {
	ctx := context.Background()
	store, done := exampleStore(mongostore.Config{}) // see Connect
	defer done()

	order := Order{ID: "order-1", Status: "NEW", Total: 4200}
	_, err := store.Commit(ctx, &order, mongostore.Changes{
		Emits:  []mongostore.Emit{{TargetID: "bill-7", Event: PaymentDue{OrderID: "order-1", Cents: 4200}}},
		Timers: []mongostore.TimerOp{{Path: "Pay.Wait", FireAt: time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)}},
		Trace:  map[string]any{"entered": "Pay.Wait"},
	})
	check(err)

	var loaded Order
	check(store.Load(ctx, "order-1", &loaded))
	fmt.Println(loaded.Status, loaded.Total, "version", loaded.Version)

	whole, err := store.Inspect(ctx, "order-1") // the whole document, for operators and tests
	check(err)
	fmt.Printf("%s\n", whole.Data)
	fmt.Printf("pending event for %s: %s\n", whole.Outbox[0].TargetID, whole.Outbox[0].Event)
	fmt.Println("timer", whole.Timers[0].Path, whole.Timers[0].FireAt.Format(time.DateOnly))
	// Output:
	// NEW 4200 version 1
	// {"id":"order-1","definition_id":"","status":"NEW","version":1,"total":4200,"items":null}
	// pending event for bill-7: {"order_id":"order-1","cents":4200}
	// timer Pay.Wait 2030-01-01
}

// A commit applies only to the version that was loaded. Of two concurrent writers, the second gets a
// ConflictError with both versions, and its value is unchanged.
func ExampleStore_Commit() {
	ctx := context.Background()
	store, done := exampleStore(mongostore.Config{})
	defer done()

	first := Order{ID: "order-1", Status: "NEW"}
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
		order := Order{ID: "order-1", Status: "NEW"}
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

	order := Order{ID: "order-1", Status: "NEW"}
	placed := mongostore.Emit{Event: map[string]string{"kind": "OrderPlaced"}}
	_, err := store.Commit(ctx, &order, mongostore.Changes{Emits: []mongostore.Emit{placed}})
	check(err)

	order.Status = "PAID"
	order.Total = 4200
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
			order := Order{ID: orderID, Status: "BOUGHT"}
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

// MongoDB limits a document to 16 MiB.
func Example_limits() {
	ctx := context.Background()
	store, done := exampleStore(mongostore.Config{})
	defer done()

	order := Order{ID: "order-1", Status: "OPEN"}
	_, err := store.Commit(ctx, &order, mongostore.Changes{})
	check(err)

	big := order // commit a copy, so that order stays usable
	big.Items = []string{strings.Repeat("x", 16<<20)}
	_, err = store.Commit(ctx, &big, mongostore.Changes{})
	fmt.Println("too large:", errors.Is(err, mongostore.ErrTooLarge))

	_, err = store.Commit(ctx, &order, mongostore.Changes{})
	fmt.Println("smaller commit:", err, order.Version)
	// Output:
	// too large: true
	// smaller commit: <nil> 2
}

// Update loads, applies a function and commits, and retries on a conflict. With an EventID, it skips an event
// that was already processed.
func ExampleStore_Update() {
	ctx := context.Background()
	store, done := exampleStore(mongostore.Config{})
	defer done()

	add := func(eventID string, cents int) (skipped bool) {
		var order Order // each goroutine needs its own value
		opts := mongostore.UpdateOptions{EventID: eventID, Create: true}
		res, err := store.Update(ctx, "order-1", &order, opts, func(ch *mongostore.Changes) error {
			order.Status = "OPEN" // this function may run again, so derive everything from order
			order.Total += cents
			return nil
		})
		check(err)
		return res.Deduplicated
	}

	var wg sync.WaitGroup
	for i := range 10 {
		wg.Go(func() { add(fmt.Sprint("evt-", i), 100) })
	}
	wg.Wait()
	fmt.Println("delivered again, skipped:", add("evt-3", 100))

	var order Order
	check(store.Load(ctx, "order-1", &order))
	fmt.Println("total", order.Total, "version", order.Version)
	// Output:
	// delivered again, skipped: true
	// total 1000 version 10
}

// Shipment is an execution with a dependency that cannot be stored.
type Shipment struct {
	mongostore.Header
	Items    []string `json:"items"`
	Position string   `json:"position"`

	locate func(item string) string
}

func (s *Shipment) pack(item string) {
	s.Items = append(s.Items, item)
	s.Position = s.locate(item)
}

// Update zeroes the fields that are not stored, so set dependencies at the start of the function.
func ExampleStore_Update_services() {
	ctx := context.Background()
	store, done := exampleStore(mongostore.Config{})
	defer done()

	locate := func(item string) string { return "shelf of " + item }
	var shipment Shipment
	for _, item := range []string{"tea", "cups"} {
		_, err := store.Update(ctx, "shipment-1", &shipment, mongostore.UpdateOptions{Create: true}, func(*mongostore.Changes) error {
			shipment.locate = locate
			shipment.pack(item)
			return nil
		})
		check(err)
	}
	fmt.Println(shipment.Items, shipment.Position)
	// Output: [tea cups] shelf of cups
}

// Agent is an execution that one worker at a time may work on.
type Agent struct {
	mongostore.Header
	Owner string    `json:"owner"`
	Until time.Time `json:"until"` // after this time another worker may take over
	Calls int       `json:"calls"`
}

// Exclusive work on an execution needs no lock: commit an owner and a deadline before starting. The
// compare-and-swap on the version lets only one worker win.
func Example_exclusiveWork() {
	ctx := context.Background()
	clock := &mongostoretest.Clock{}
	store, done := exampleStore(mongostore.Config{Clock: clock})
	defer done()

	take := func(worker string) (mine bool) {
		var agent Agent
		_, err := store.Update(ctx, "agent-1", &agent, mongostore.UpdateOptions{Create: true}, func(*mongostore.Changes) error {
			mine = !clock.Now().Before(agent.Until)
			if mine {
				agent.Owner = worker
				agent.Until = clock.Now().Add(time.Minute)
			}
			return nil
		})
		check(err)
		return mine
	}

	fmt.Println("anna:", take("anna"))
	fmt.Println("bert:", take("bert"))
	clock.Advance(time.Minute) // anna has crashed, and her deadline passes
	fmt.Println("bert:", take("bert"))
	// Output:
	// anna: true
	// bert: false
	// bert: true
}

// A relay delivers pending entries in order. An execution that handles its own entry acknowledges it in the
// same commit with Changes.Acks, so the entry takes effect once.
func Example_relay() {
	ctx := context.Background()
	clock := &mongostoretest.Clock{}
	store, done := exampleStore(mongostore.Config{Clock: clock})
	defer done()

	order := Order{ID: "order-1", Status: "PACKING"}
	_, err := store.Commit(ctx, &order, mongostore.Changes{
		Spawns: []mongostore.Spawn{{ChildID: "order-1/parcel", Input: Parcel{Items: []string{"tea"}}}},
		Emits:  []mongostore.Emit{{TargetID: "bill-7", Event: PaymentDue{OrderID: "order-1", Cents: 4200}}},
		Timers: []mongostore.TimerOp{{Path: "Pack.Late", FireAt: clock.Now().Add(time.Hour)}},
	})
	check(err)

	relay, err := store.NewRelay(mongostore.Handlers{
		Spawn: func(ctx context.Context, e mongostore.SpawnEntry) error {
			var child Parcel
			if err := e.Decode(&child); err != nil {
				return err
			}
			res, err := store.CreateChild(ctx, e, &child, mongostore.Changes{})
			fmt.Println("created", e.ChildID, "- already existed:", res.Deduplicated)
			return err
		},
		Outbox: func(_ context.Context, e mongostore.OutboxEntry) error {
			fmt.Println("delivered", e.EntryID(), "to", e.TargetID, "at attempt", e.Attempt)
			if e.Attempt == 1 {
				return mongostore.RetryAfter(time.Minute, errors.New("bill-7 is closed"))
			}
			return nil
		},
		Timer: func(ctx context.Context, t mongostore.Timer) error {
			var o Order
			_, err := store.Update(ctx, t.ExecutionID, &o, mongostore.UpdateOptions{EventID: t.EntryID()}, func(ch *mongostore.Changes) error {
				if o.Status == "PACKING" { // the status may have changed while the timer was in flight
					o.Status = "LATE"
				}
				ch.Acks = []mongostore.Entry{t}
				return nil
			})
			fmt.Println("fired", t.Path)
			return err
		},
	}, mongostore.RelayConfig{})
	check(err)

	for range 3 { // a service calls Run(ctx) instead
		n, err := relay.Drain(ctx)
		check(err)
		fmt.Println("delivered:", n)
		clock.Advance(30 * time.Minute)
	}
	// Output:
	// created order-1/parcel - already existed: false
	// delivered outbox:order-1:1 to bill-7 at attempt 1
	// delivered: 1
	// delivered outbox:order-1:1 to bill-7 at attempt 2
	// delivered: 1
	// fired Pack.Late
	// delivered: 1
}

// A timeout fires while the receiver of a charge is down, and its handler withdraws the charge.
func ExamplePassedEntries() {
	ctx := context.Background()
	clock := &mongostoretest.Clock{}
	store, done := exampleStore(mongostore.Config{Clock: clock})
	defer done()

	order := Order{ID: "order-1", Status: "PAYING"}
	_, err := store.Commit(ctx, &order, mongostore.Changes{
		Emits:  []mongostore.Emit{{TargetID: "bill-7", Event: PaymentDue{OrderID: "order-1", Cents: 4200}}},
		Timers: []mongostore.TimerOp{{Path: "Pay.Late", FireAt: clock.Now().Add(15 * time.Minute)}},
	})
	check(err)

	relay, err := store.NewRelay(mongostore.Handlers{
		Spawn: func(context.Context, mongostore.SpawnEntry) error { return nil },
		Outbox: func(_ context.Context, e mongostore.OutboxEntry) error {
			fmt.Println("failed to deliver", e.EntryID())
			return mongostore.RetryAfter(time.Hour, errors.New("bill-7 is down"))
		},
		Timer: func(ctx context.Context, t mongostore.Timer) error {
			var o Order
			passed := mongostore.PassedEntries(ctx)
			_, err := store.Update(ctx, t.ExecutionID, &o, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
				o.Status = "CANCELLED"
				ch.Acks = append([]mongostore.Entry{t}, passed...)
				return nil
			})
			fmt.Println("fired", t.Path, "- withdrawn:", len(passed))
			return err
		},
	}, mongostore.RelayConfig{TimersPassBackoff: true})
	check(err)

	for _, wait := range []time.Duration{0, 15 * time.Minute, 48 * time.Hour} {
		clock.Advance(wait)
		_, err := relay.Drain(ctx)
		check(err)
	}
	// Output:
	// failed to deliver outbox:order-1:1
	// fired Pay.Late - withdrawn: 1
}

// Parcel is the child of an order.
type Parcel struct {
	mongostore.Header
	Items []string `json:"items"`
}

// Three sweeps find pending entries: spawns, events and due timers. Deliver each entry before acknowledging
// it. A crash in between causes a redelivery, so deduplicate by EntryID.
func Example_sweeps() {
	ctx := context.Background()
	clock := &mongostoretest.Clock{}
	store, done := exampleStore(mongostore.Config{Clock: clock})
	defer done()

	order := Order{ID: "order-1", Status: "PACKING"}
	_, err := store.Commit(ctx, &order, mongostore.Changes{
		Spawns: []mongostore.Spawn{{ChildID: "order-1/parcel", RootPath: "Pack", Input: Parcel{Items: []string{"tea", "cup"}}}},
		Emits:  []mongostore.Emit{{TargetID: "bill-7", Event: PaymentDue{OrderID: "order-1", Cents: 4200}}},
		Timers: []mongostore.TimerOp{{Path: "Pack.Late", FireAt: clock.Now().Add(time.Hour)}},
	})
	check(err)

	spawns, err := store.PendingSpawns(ctx, 0)
	check(err)
	for _, e := range spawns {
		var child Parcel
		check(e.Decode(&child))
		child.Status = "NEW"
		_, err := store.CreateChild(ctx, e, &child, mongostore.Changes{}) // idempotent
		check(err)
		check(store.AckSpawn(ctx, e))
		fmt.Println("created", child.ID, "of", child.ParentID, child.Items)
	}

	events, err := store.PendingOutbox(ctx, 0)
	check(err)
	for _, e := range events {
		var due PaymentDue
		check(e.Decode(&due))
		fmt.Println("deliver to", e.TargetID, "as", e.EntryID(), due.Cents) // deliver first, then acknowledge
		check(store.AckOutbox(ctx, e))
	}

	timers, err := store.DueTimers(ctx, clock.Advance(time.Hour), 0)
	check(err)
	for _, t := range timers {
		fmt.Println("timeout", t.ExecutionID, t.Path) // deliver it, then delete it
		check(store.DeleteTimer(ctx, t))
	}
	// Output:
	// created order-1/parcel of order-1 [tea cup]
	// deliver to bill-7 as outbox:order-1:1 4200
	// timeout order-1 Pack.Late
}

// An execution that handles its own timer removes it in the same commit.
func ExampleChanges_acks() {
	ctx := context.Background()
	clock := &mongostoretest.Clock{}
	store, done := exampleStore(mongostore.Config{Clock: clock})
	defer done()

	order := Order{ID: "order-1", Status: "WAITING"}
	_, err := store.Commit(ctx, &order, mongostore.Changes{
		Timers: []mongostore.TimerOp{{Path: "Pay.Wait", FireAt: clock.Now().Add(time.Minute)}},
	})
	check(err)

	due, err := store.DueTimers(ctx, clock.Advance(time.Hour), 0)
	check(err)
	for _, t := range due {
		_, err := store.Update(ctx, t.ExecutionID, &order, mongostore.UpdateOptions{EventID: t.EntryID()}, func(ch *mongostore.Changes) error {
			if order.Status == "WAITING" { // the status may have changed since the sweep
				order.Status = "EXPIRED"
			}
			ch.Acks = append(ch.Acks, t)
			return nil
		})
		check(err)
	}

	left, err := store.DueTimers(ctx, clock.Now(), 0)
	check(err)
	fmt.Println(order.Status, "timers left:", len(left))
	// Output: EXPIRED timers left: 0
}

// List filters on the server and pages with a cursor.
func ExampleStore_List() {
	ctx := context.Background()
	store, done := exampleStore(mongostore.Config{})
	defer done()
	for i := range 5 {
		order := Order{ID: fmt.Sprint("order-", i), DefinitionID: "order", Status: "PAID"}
		if i == 2 {
			order.Status = "CANCELLED"
		}
		_, err := store.Commit(ctx, &order, mongostore.Changes{})
		check(err)
	}

	opts := mongostore.ListOptions{DefinitionID: "order", Statuses: []string{"PAID"}, Limit: 3}
	for {
		page, err := store.List(ctx, opts)
		check(err)
		for _, row := range page.Items {
			fmt.Print(row.ID, " ")
		}
		fmt.Println("| more:", page.Next != "")
		opts.Cursor = page.Next
		if page.Next == "" {
			break
		}
	}
	// Output:
	// order-0 order-1 order-3 | more: true
	// order-4 | more: false
}

// Ticket is an execution that can be listed by assignee.
type Ticket struct {
	mongostore.Header
	Assignee string `json:"assignee"`
}

// ExecutionLabels makes a Ticket a mongostore.Labeled.
func (k *Ticket) ExecutionLabels() map[string]string {
	if k.Assignee == "" {
		return nil
	}
	return map[string]string{"assignee": k.Assignee}
}

// One call finds the tickets assigned to a user, without loading any execution.
func ExampleLabeled() {
	ctx := context.Background()
	store, done := exampleStore(mongostore.Config{})
	defer done()
	for id, who := range map[string]string{"ticket-1": "bob", "ticket-2": "eve", "ticket-3": "bob", "ticket-4": ""} {
		ticket := Ticket{ID: id, Status: "WAITING", Assignee: who}
		_, err := store.Commit(ctx, &ticket, mongostore.Changes{})
		check(err)
	}
	page, err := store.List(ctx, mongostore.ListOptions{Statuses: []string{"WAITING"}, Labels: map[string]string{"assignee": "bob"}})
	check(err)
	for _, row := range page.Items {
		fmt.Println(row.ID, row.Labels())
	}
	// Output:
	// ticket-1 map[assignee:bob]
	// ticket-3 map[assignee:bob]
}

// All iterates over all pages of a listing.
func ExampleStore_All() {
	ctx := context.Background()
	store, done := exampleStore(mongostore.Config{})
	defer done()
	for _, id := range []string{"a", "b", "c"} {
		_, err := store.Commit(ctx, &Order{ID: id, Status: "NEW"}, mongostore.Changes{})
		check(err)
	}
	for row, err := range store.All(ctx, mongostore.ListOptions{}) {
		check(err) // a damaged document is a row with Err, not an error
		fmt.Println(row.ID, row.Status, row.Version)
	}
	// Output:
	// a NEW 1
	// b NEW 1
	// c NEW 1
}

// Delete executions that finished more than a week ago, except children whose parent may still read their
// result.
func ExampleStore_Purge() {
	ctx := context.Background()
	clock := &mongostoretest.Clock{}
	store, done := exampleStore(mongostore.Config{Clock: clock})
	defer done()
	for _, header := range []mongostore.Header{
		{ID: "order-1", Status: "DONE"},
		{ID: "order-1/payment", ParentID: "order-1", Status: "DONE"},
		{ID: "order-2", Status: "OPEN"},
		{ID: "order-2/payment", ParentID: "order-2", Status: "FAILED"},
	} {
		_, err := store.Commit(ctx, &Order{Header: header}, mongostore.Changes{})
		check(err)
	}

	now := clock.Advance(8 * 24 * time.Hour)
	n, err := store.Purge(ctx, mongostore.PurgeOptions{FinishedBefore: now.AddDate(0, 0, -7)})
	check(err)
	fmt.Println("deleted:", n)
	for row, err := range store.All(ctx, mongostore.ListOptions{}) {
		check(err)
		fmt.Println("kept:", row.ID)
	}
	// Output:
	// deleted: 2
	// kept: order-2
	// kept: order-2/payment
}

// A custom retention rule: delete executions that finished over a month ago and have no pending entries.
// Unlike this loop, Purge also considers dead letters and children.
func ExampleStore_Delete() {
	ctx := context.Background()
	clock := &mongostoretest.Clock{}
	store, done := exampleStore(mongostore.Config{Clock: clock})
	defer done()
	for id, status := range map[string]string{"order-1": "DONE", "order-2": "DONE", "order-3": "OPEN"} {
		var ch mongostore.Changes
		if id == "order-2" { // this order has an undelivered event
			ch.Emits = []mongostore.Emit{{TargetID: "bill-7", Event: PaymentDue{OrderID: id}}}
		}
		_, err := store.Commit(ctx, &Order{ID: id, Status: status}, ch)
		check(err)
	}

	month := mongostore.ListOptions{FinishedBefore: clock.Advance(31*24*time.Hour).AddDate(0, 0, -30)}
	for row, err := range store.All(ctx, month) {
		check(err)
		whole, err := store.Inspect(ctx, row.ID)
		if errors.Is(err, mongostore.ErrNotFound) {
			continue
		}
		check(err)
		if len(whole.Outbox)+len(whole.Spawns)+len(whole.Timers) > 0 {
			fmt.Println("kept:", row.ID)
			continue
		}
		err = store.Delete(ctx, row.ID, row.Version)
		if errors.Is(err, mongostore.ErrConflict) {
			continue // another writer has changed the execution
		}
		check(err)
		fmt.Println("deleted:", row.ID)
	}
	// Output:
	// deleted: order-1
	// kept: order-2
}

// exampleStore returns a Store on a fresh database. A real program calls mongostore.Connect, or
// mongostore.New with an existing client.
func exampleStore(cfg mongostore.Config) (store *mongostore.Store, done func()) {
	tb, done := mongotest.NewExampleTB()
	store, _ = newExampleStore(tb, mongotest.Standalone(tb), cfg)
	return store, done
}

// exampleReplicaSet is like exampleStore, but supports transactions and also returns the client.
func exampleReplicaSet() (store *mongostore.Store, client *mongo.Client, done func()) {
	tb, done := mongotest.NewExampleTB()
	store, client = newExampleStore(tb, mongotest.ReplicaSet(tb), mongostore.Config{})
	return store, client, done
}

func newExampleStore(tb testing.TB, server *mongotest.Server, cfg mongostore.Config) (*mongostore.Store, *mongo.Client) {
	client, database := server.Database(tb)
	cfg.Database = database
	store, err := mongostore.New(client, cfg)
	check(err)
	check(store.Setup(context.Background()))
	return store, client
}

// exampleProxy is like exampleStore, but connects through a proxy that can drop replies.
func exampleProxy(cfg mongostore.Config) (store *mongostore.Store, proxy *mongotest.Proxy, done func()) {
	tb, done := mongotest.NewExampleTB()
	server := mongotest.Standalone(tb)
	_, cfg.Database = server.Database(tb)
	proxy = mongotest.NewProxy(tb, server.Addr(tb))
	store, err := mongostore.New(mongotest.Connect(tb, proxy.URI()), cfg)
	check(err)
	return store, proxy, done
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

// This example shards the executions of a store that is connected to the routers of a sharded cluster.
func ExampleStore_Shard() {
	ctx := context.Background()
	cfg := mongostore.Config{Database: "orders", SeqBlock: 1000}
	store, err := mongostore.Connect(ctx, "mongodb://router1:27017,router2:27017", cfg)
	check(err)
	defer func() { check(store.Close(ctx)) }()

	check(store.Shard(ctx, mongostore.ShardOptions{}))
}

// This example gives each of four shards a quarter of the executions, whose IDs are random lowercase UUIDs.
func ExampleStore_Shard_ranges() {
	ctx := context.Background()
	cfg := mongostore.Config{Database: "orders", SeqBlock: 1000}
	store, err := mongostore.Connect(ctx, "mongodb://router1:27017,router2:27017", cfg)
	check(err)
	defer func() { check(store.Close(ctx)) }()

	check(store.Shard(ctx, mongostore.ShardOptions{SplitAt: []string{"4", "8", "c"}}))
}
