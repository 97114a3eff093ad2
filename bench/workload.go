package main

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
)

// Every variant writes an execution of about 1 KB of JSON. A full commit adds an event, a spawn, a timer, a
// trace step and the ID of the processed event.

// order is the application's execution type.
type order struct {
	mongostore.Header
	Customer string      `json:"customer"`
	Total    int         `json:"total"`
	Lines    []orderLine `json:"lines"`
	Notes    string      `json:"notes"`
}

type orderLine struct {
	SKU      string `json:"sku"`
	Name     string `json:"name"`
	Quantity int    `json:"quantity"`
	Cents    int    `json:"cents"`
}

// newOrder returns an order of about 1 KB plus extraBytes of text.
func newOrder(id string, extraBytes int) *order {
	o := &order{
		Header:   mongostore.Header{ID: id, DefinitionID: "orders.v1", Status: "RUNNING", ActivePath: "Fulfil.Pay"},
		Customer: "customer-4711", Total: 12900,
		Notes: sampleText(300 + extraBytes),
	}
	for i := range 6 {
		o.Lines = append(o.Lines, orderLine{SKU: fmt.Sprintf("SKU-%04d", i), Name: "a thing that somebody wanted", Quantity: i + 1, Cents: 1995})
	}
	return o
}

// sampleText returns size bytes of English text, including characters that JSON escapes.
func sampleText(size int) string {
	const sentence = "The parcel left the warehouse in the morning; the customer was told \"tomorrow\" & agreed. "
	return strings.Repeat(sentence, size/len(sentence)+1)[:size]
}

// newID returns 32 random hex digits, the format of harel's IDs.
func newID() string { return fmt.Sprintf("%016x%016x", rand.Uint64(), rand.Uint64()) }

func newIDs(n int) []string {
	ids := make([]string, n)
	for i := range ids {
		ids[i] = newID()
	}
	return ids
}

// eventIDPool supplies event IDs that were generated in advance, so that generating them is not timed.
type eventIDPool struct {
	ids  []string
	next atomic.Int64
}

func (e *eventIDPool) refill(n int) {
	e.ids = newIDs(n)
	e.next.Store(0)
}

func (e *eventIDPool) take() string { return e.ids[e.next.Add(1)-1] }

type event struct {
	ID   string    `json:"id"`
	Kind string    `json:"kind"`
	Data eventData `json:"data"`
}

type eventData struct {
	Order  string `json:"order"`
	Amount int    `json:"amount"`
	Text   string `json:"text"`
}

type childInput struct {
	Order   string `bson:"order"`
	Carrier string `bson:"carrier"`
	Weight  int    `bson:"weight"`
	Address string `bson:"address"`
}

type traceStep struct {
	EventKind string   `bson:"event_kind"`
	FromPath  string   `bson:"from_path"`
	ToPath    string   `bson:"to_path"`
	Actions   []string `bson:"actions"`
	Text      string   `bson:"text"`
	Timestamp float64  `bson:"timestamp"`
}

const timerPath = "Fulfil.Pay"

// farFuture is a fire time that never becomes due during a run.
var farFuture = time.Date(2100, 1, 2, 3, 4, 5, 0, time.UTC)

func sampleEvent() event {
	return event{ID: newID(), Kind: "PaymentRequested", Data: eventData{Order: "order-1", Amount: 12900, Text: sampleText(40)}}
}

func sampleChildInput() childInput {
	return childInput{Order: "order-1", Carrier: "post", Weight: 1200, Address: sampleText(40)}
}

func sampleTraceStep() traceStep {
	return traceStep{EventKind: "Paid", FromPath: "Fulfil.Pay", ToPath: "Fulfil.Ship", Actions: []string{"app.reserve", "app.notify"},
		Text: sampleText(220), Timestamp: 1796053379.0389447}
}

// fullChanges returns the changes of a full commit, except for the processed event ID.
func fullChanges() mongostore.Changes {
	return mongostore.Changes{
		Emits:  []mongostore.Emit{{TargetID: "billing-7", Event: sampleEvent()}},
		Spawns: []mongostore.Spawn{{ChildID: newID(), RootPath: "Fulfil.Ship", Input: sampleChildInput()}},
		Timers: []mongostore.TimerOp{{Path: timerPath, FireAt: farFuture}},
		Trace:  sampleTraceStep(),
	}
}
