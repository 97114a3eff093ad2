package main

import (
	"context"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
)

// Order is an execution that emits a numbered event, spawns a child and schedules a timer on each write.
type Order struct {
	mongostore.Header
	Sent  int `json:"sent"`
	Fired int `json:"fired"`
}

// Ledger records the delivered events of one order.
type Ledger struct {
	mongostore.Header
	Entries []string `json:"entries"`
}

type executionWorker struct {
	name  string
	store *mongostore.Store
	relay *mongostore.Relay
}

func newExecutionWorker(client *mongo.Client, database, name string) (*executionWorker, error) {
	store, err := mongostore.New(client, mongostore.Config{Database: database})
	if err != nil {
		return nil, err
	}
	e := &executionWorker{name: name, store: store}
	e.relay, err = store.NewRelay(mongostore.Handlers{Outbox: e.handleEvent, Spawn: e.handleSpawn, Timer: e.handleTimer}, mongostore.RelayConfig{MaxAttempts: -1, LeaseFor: 2 * time.Second})
	return e, err
}

func (e *executionWorker) setup(ctx context.Context) error { return e.store.Setup(ctx) }

func (e *executionWorker) run(ctx context.Context) error { return e.relay.Run(ctx) }

func (e *executionWorker) drain(ctx context.Context) error {
	_, err := e.relay.Drain(ctx)
	return err
}

func (e *executionWorker) write(ctx context.Context) error {
	for i := range 5 {
		var o Order
		id := fmt.Sprintf("order-%d", i)
		_, err := e.store.Update(ctx, id, &o, mongostore.UpdateOptions{Create: true}, func(ch *mongostore.Changes) error {
			o.Sent++
			o.Status = "RUNNING"
			ch.Emits = []mongostore.Emit{{TargetID: "ledger-" + id, Event: fmt.Sprintf("%d %s", o.Sent, e.name)}}
			ch.Spawns = []mongostore.Spawn{{ChildID: fmt.Sprintf("%s-child-%d", id, o.Sent)}}
			ch.Timers = []mongostore.TimerOp{{Path: fmt.Sprintf("tick.%d", o.Sent), FireAt: time.Now()}}
			ch.Trace = map[string]any{"sent": o.Sent}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (e *executionWorker) handleEvent(ctx context.Context, entry mongostore.OutboxEntry) error {
	var text string
	if err := entry.Decode(&text); err != nil {
		return err
	}
	var l Ledger
	opts := mongostore.UpdateOptions{EventID: entry.EntryID(), Create: true}
	_, err := e.store.Update(ctx, entry.TargetID, &l, opts, func(*mongostore.Changes) error {
		l.Entries = append(l.Entries, text+" "+e.name)
		return nil
	})
	return err
}

func (e *executionWorker) handleSpawn(ctx context.Context, entry mongostore.SpawnEntry) error {
	_, err := e.store.CreateChild(ctx, entry, &Order{}, mongostore.Changes{})
	return err
}

func (e *executionWorker) handleTimer(ctx context.Context, t mongostore.Timer) error {
	var o Order
	_, err := e.store.Update(ctx, t.ExecutionID, &o, mongostore.UpdateOptions{EventID: t.EntryID()}, func(ch *mongostore.Changes) error {
		o.Fired++
		ch.Acks = []mongostore.Entry{t}
		return nil
	})
	return err
}
