// Package workload holds the library calls that can be measured at two revisions. scripts/build-bench
// compiles a copy of it against BENCH_BASE, so it may use only the public API that both revisions have.
package workload

import (
	"context"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/bench/internal/sample"
)

// Order is the application's execution type.
type Order struct {
	mongostore.Header
	sample.State
}

// NewOrder returns an order of about 1 KB that has not been committed.
func NewOrder(id string) *Order {
	return &Order{mongostore.Header{ID: id, DefinitionID: "orders.v1", Status: "RUNNING", ActivePath: timerPath}, sample.Order}
}

const timerPath = "Fulfil.Pay"

var (
	oneEvent    = []mongostore.Emit{{TargetID: "billing-7", Event: sample.Event}}
	fullChanges = mongostore.Changes{
		Emits:  oneEvent,
		Spawns: []mongostore.Spawn{{ChildID: sample.NewID(), RootPath: "Fulfil.Ship", Input: sample.ChildInput}},
		Timers: []mongostore.TimerOp{{Path: timerPath, FireAt: sample.Future}},
		Trace:  sample.TraceStep,
	}
)

// Store runs the workloads on one database.
type Store struct {
	Library *mongostore.Store
	db      *mongo.Database
}

// Open returns a Store with the default Config except for seqBlock, after running Setup.
func Open(ctx context.Context, db *mongo.Database, seqBlock int) (*Store, error) {
	store, err := mongostore.New(db.Client(), mongostore.Config{Database: db.Name(), SeqBlock: seqBlock})
	if err != nil {
		return nil, err
	}
	return &Store{store, db}, store.Setup(ctx)
}

// Create commits a new execution.
func (s *Store) Create(ctx context.Context, id string, shape sample.Shape) error {
	order := NewOrder(id)
	changes := mongostore.Changes{}
	if shape.Small {
		order.State = sample.State{}
	}
	if shape.Event {
		changes.Emits = oneEvent
	}
	if shape.DueTimer {
		changes.Timers = []mongostore.TimerOp{{Path: timerPath, FireAt: sample.Past}}
	}
	_, err := s.Library.Commit(ctx, order, changes)
	return err
}

// NewCommitter creates an execution, and returns a function that makes a full or a snapshot-only commit of it.
func (s *Store) NewCommitter(ctx context.Context, full bool) (func(context.Context) error, error) {
	order := NewOrder(sample.NewID())
	_, err := s.Library.Commit(ctx, order, mongostore.Changes{})
	return func(ctx context.Context) error {
		var changes mongostore.Changes
		if full {
			changes = fullChanges
			changes.Processed = sample.NewID()
		}
		order.Total++
		_, err := s.Library.Commit(ctx, order, changes)
		return err
	}, err
}

// Load loads an execution.
func (s *Store) Load(ctx context.Context, id string) error {
	var order Order
	if err := s.Library.Load(ctx, id, &order); err != nil {
		return err
	}
	return order.Check(id)
}

// Check returns an error unless o holds the complete execution id.
func (o *Order) Check(id string) error {
	if o.ID != id || o.Notes != sample.Order.Notes {
		return fmt.Errorf("load of %s returned %+v", id, o)
	}
	return nil
}

// Drain delivers all due entries to no-op handlers, with a new relay and the zero RelayConfig.
func (s *Store) Drain(ctx context.Context) (int, error) {
	relay, err := s.Library.NewRelay(mongostore.Handlers{
		Outbox: func(context.Context, mongostore.OutboxEntry) error { return nil },
		Spawn:  func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer:  func(context.Context, mongostore.Timer) error { return nil },
	}, mongostore.RelayConfig{})
	if err != nil {
		return 0, err
	}
	return relay.Drain(ctx)
}
