package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/flow"
)

// This file measures whether one key's backlog affects another key.

// The inputs of the workflow. A lone run has the input 0.
const (
	holderInput = 1 + iota
	waiterInput
)

const (
	holderID      = "holder"
	releaseSignal = "release"
)

// settleTime lets the pass that frees a run's slot finish, so that it counts, and the next run finds the engine idle.
const settleTime = 100 * time.Millisecond

var (
	fullKey  = flow.Ticket{Limit: limitName, Key: "full"}
	otherKey = flow.Ticket{Limit: limitName, Key: "other"} // sorts after the backlog
)

// fullKeyQueue is a database in which one run holds the only slot of fullKey, and others may wait behind it.
type fullKeyQueue struct {
	db      *mongo.Database
	waiting int
	steps   map[int]chan time.Time // by input; receives the time at which a step began
}

func measureBacklog(ctx context.Context, t *testbed) (samples, error) {
	empty := t.newFullKeyQueue(0)
	backlog := t.newFullKeyQueue(t.size(1_000_000, 2_000))
	for _, q := range []*fullKeyQueue{empty, backlog} {
		if err := errors.Join(q.takeSlot(ctx), q.insertWaiters(ctx)); err != nil {
			return nil, err
		}
	}
	runs := t.size(7, 1)
	got, err := t.alternate(ctx, limitRounds, empty.loneRuns("none", runs), backlog.loneRuns("backlog", runs))
	if err != nil {
		return nil, err
	}
	return got, backlog.checkWaiters(ctx)
}

func (t *testbed) newFullKeyQueue(waiting int) *fullKeyQueue {
	q := &fullKeyQueue{db: t.newDatabase(), waiting: waiting, steps: map[int]chan time.Time{}}
	for input := range waiterInput + 1 {
		q.steps[input] = make(chan time.Time, 1)
	}
	return q
}

func (q *fullKeyQueue) withEngine(ctx context.Context, use func(*flowFixture) error) error {
	return withFlow(ctx, q.db, flowConfig{limit: flow.Limit{PerKey: flow.Quota{Concurrency: 1}}, workflow: q.workflow}, use)
}

// workflow has one step. A run of fullKey then keeps its slot until it gets a signal.
func (q *fullKeyQueue) workflow(c *flow.Context, input int) error {
	err := flow.Do(c, "work", func(context.Context) error {
		select {
		case q.steps[input] <- time.Now():
		default:
		}
		return nil
	})
	if err == nil && input != 0 {
		_, err = flow.WaitForSignal[bool](c, releaseSignal, 0)
	}
	return err
}

func (q *fullKeyQueue) takeSlot(ctx context.Context) error {
	return q.withEngine(ctx, func(f *flowFixture) error {
		if err := f.start(ctx, holderID, holderInput, fullKey); err != nil {
			return err
		}
		f.launch(ctx)
		_, err := receive(ctx, q.steps[holderInput])
		return err
	})
}

// insertWaiters inserts copies of a document that Start wrote, each with its own ID and ticket ID.
func (q *fullKeyQueue) insertWaiters(ctx context.Context) error {
	id := sample.NewID()
	if err := q.withEngine(ctx, func(f *flowFixture) error { return f.start(ctx, id, waiterInput, fullKey) }); err != nil {
		return err
	}
	document, err := runsOf(q.db).FindOneAndDelete(ctx, bson.M{"_id": id}).Raw()
	if err != nil {
		return err
	}
	ticket, _ := document.Lookup("tickets", "first").StringValueOK()
	if len(ticket) <= ticketDigits {
		return fmt.Errorf("a queued run has the ticket ID %q", ticket)
	}
	return insertAll(ctx, runsOf(q.db), q.waiting, func(k int) any {
		copied := template{document, id}.withID(fmt.Sprintf("%0*x", len(id), k))
		return bytes.ReplaceAll(copied, []byte(ticket), fmt.Appendf(nil, "%s%0*x", ticket[:len(ticket)-ticketDigits], ticketDigits, k))
	})
}

// ticketDigits is the length of the random end of a ticket's ID.
const ticketDigits = 8

// loneRuns stops its engine after each round, because the server counts the documents that any client examines.
func (q *fullKeyQueue) loneRuns(name string, runs int) variant {
	return func(ctx context.Context, got samples) error {
		return q.withEngine(ctx, func(f *flowFixture) error {
			f.launch(ctx)
			if _, err := q.measureDelays(ctx, f, 1); err != nil { // this run opens the connections
				return err
			}
			return f.recordCost(ctx, got, name, runs, func() error {
				delays, err := q.measureDelays(ctx, f, runs)
				if err == nil {
					got.add(name, harness.Median(delays))
				}
				return err
			})
		})
	}
}

// measureDelays returns the µs from the call of Start to the step, for lone runs of otherKey.
func (q *fullKeyQueue) measureDelays(ctx context.Context, f *flowFixture, runs int) (delays []float64, _ error) {
	for range runs {
		start := time.Now()
		if err := f.execute(ctx, otherKey); err != nil {
			return nil, err
		}
		time.Sleep(settleTime)
		begun, err := receive(ctx, q.steps[0])
		if err != nil {
			return nil, err
		}
		delays = append(delays, harness.Micros(begun.Sub(start)))
	}
	return delays, nil
}

// checkWaiters returns an error unless all copies still wait, and one begins once the holder has finished.
func (q *fullKeyQueue) checkWaiters(ctx context.Context) error {
	waiting, err := runsOf(q.db).CountDocuments(ctx, bson.M{"tickets.limit": limitName})
	if err := expectCount("waiting runs", int(waiting), q.waiting, err); err != nil {
		return err
	}
	return q.withEngine(ctx, func(f *flowFixture) error {
		f.launch(ctx)
		if err := f.engine.Signal(ctx, holderID, releaseSignal, true, ""); err != nil {
			return err
		}
		_, err := receive(ctx, q.steps[waiterInput])
		return err
	})
}
