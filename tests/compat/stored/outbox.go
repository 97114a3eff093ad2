package stored

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// Placed is a typed event for publishing through a Bus.
type Placed struct {
	Number int `json:"number"`
}

// EventType returns the event's stored type name.
func (Placed) EventType() string { return "order.placed.v1" }

// Handlers lists the fixture's handlers, each named after the state of its first delivery.
var Handlers = []string{"completed", "buried", "requeued", "retried", "released", "held", "untouched"}

// Key is the ordering key of the events that all Handlers receive.
const Key = "customer-7"

// publisher writes the outbox fixtures and keeps the first error.
type publisher struct {
	ctx   context.Context
	store *outbox.Store
	clock *mongostoretest.Clock
	err   error
}

// WriteOutbox writes deliveries in every state, and returns the delivery that is still leased.
func WriteOutbox(ctx context.Context, client *mongo.Client, database string) (*outbox.Delivery, error) {
	clock := mongostoretest.NewClock(Now.Add(-24 * time.Hour))
	store, err := outbox.New(client, outbox.Config{Database: database, Clock: clock})
	if err != nil {
		return nil, err
	}
	p := &publisher{ctx: ctx, store: store, clock: clock}
	p.keepFirstError(store.Setup(ctx))
	p.writePurged()
	held := p.writeStates()
	p.writeUnordered()
	p.writeBusFailure()
	return held, p.err
}

func (p *publisher) keepFirstError(err error) {
	if p.err == nil {
		p.err = err
	}
}

func (p *publisher) append(msgs ...outbox.Message) {
	p.clock.Advance(time.Second)
	p.keepFirstError(p.store.Transaction(p.ctx, func(ctx context.Context) error { return p.store.Append(ctx, msgs...) }))
}

// claim claims the first due delivery of a handler.
func (p *publisher) claim(handler string) *outbox.Delivery {
	ds, err := p.store.Claim(p.ctx, outbox.ClaimOptions{Handlers: []string{handler}, Limit: 1, LeaseFor: 365 * 24 * time.Hour})
	p.keepFirstError(err)
	if len(ds) != 1 {
		p.keepFirstError(fmt.Errorf("%s: claimed %d deliveries, want 1", handler, len(ds)))
		return &outbox.Delivery{}
	}
	return ds[0]
}

// writePurged leaves one event with one of its two deliveries purged, and purges another key completely.
func (p *publisher) writePurged() {
	p.append(
		outbox.Message{ID: "half", Type: "t", Key: "half", Payload: 1, Handlers: []string{"purged", "untouched"}},
		outbox.Message{ID: "gone", Type: "t", Key: "gone", Payload: 1, Handlers: []string{"purged"}},
	)
	for range 2 {
		p.keepFirstError(p.store.Complete(p.ctx, p.claim("purged")))
	}
	p.clock.Advance(time.Second)
	_, err := p.store.Purge(p.ctx, outbox.PurgeOptions{CompletedBefore: p.clock.Now()})
	p.keepFirstError(err)
}

// writeStates appends four events with the same key for each handler, and puts each handler's first delivery
// in a different state. It returns the leased delivery.
func (p *publisher) writeStates() *outbox.Delivery {
	for i := range 4 {
		p.append(outbox.Message{
			ID: fmt.Sprintf("event-%d", i+1), Type: "order.paid.v1", Key: Key, Handlers: Handlers,
			Payload: json.RawMessage(`{"amount": 12345678901234567890.50, "text": "<zwölf> 🦊"}`),
			Headers: map[string]any{"trace": "abc", "n": 9007199254740993},
		})
	}
	failure := errors.New("the mail server is away")
	p.keepFirstError(p.store.Complete(p.ctx, p.claim("completed")))
	p.keepFirstError(p.store.Bury(p.ctx, p.claim("buried"), failure))
	requeued := p.claim("requeued")
	p.keepFirstError(p.store.Bury(p.ctx, requeued, failure))
	_, err := p.store.Requeue(p.ctx, requeued.ID)
	p.keepFirstError(err)
	p.keepFirstError(p.store.Retry(p.ctx, p.claim("retried"), 365*24*time.Hour, failure))
	p.keepFirstError(p.store.Release(p.ctx, p.claim("released")))
	return p.claim("held")
}

// writeUnordered appends two events without a key, one of them delayed.
func (p *publisher) writeUnordered() {
	p.append(
		outbox.Message{ID: "now", Type: "t", Payload: nil, Handlers: []string{"untouched"}},
		outbox.Message{ID: "later", Type: "t", Payload: []int{1}, Handlers: []string{"untouched"}, NotBefore: Now.AddDate(1, 0, 0)},
	)
}

// writeBusFailure leaves a delivery with one failed attempt by a Bus handler.
func (p *publisher) writeBusFailure() {
	bus, err := outbox.NewBus(p.store, outbox.BusConfig{PurgeEvery: -1})
	if p.keepFirstError(err); err != nil {
		return
	}
	fails := func(context.Context, outbox.Event[Placed]) error {
		return mongostore.RetryAfter(365*24*time.Hour, errors.New("not today"))
	}
	p.keepFirstError(outbox.Subscribe(bus, "failing", fails, outbox.SubscribeOptions{}))
	p.keepFirstError(p.store.Transaction(p.ctx, func(ctx context.Context) error {
		return bus.Publish(ctx, outbox.PublishOptions{ID: "placed-1", Key: "customer-8"}, Placed{Number: 1})
	}))
	_, err = bus.Drain(p.ctx)
	p.keepFirstError(err)
}

// Outbox holds the values that ReadOutbox reads, in a release-independent form.
type Outbox struct {
	Deliveries []delivery
	Listed     map[string][]string // delivery IDs by filter name
	Stats      outboxStats
}

type outboxStats struct {
	Pending, Waiting, Processing, Completed, Dead int64
	OldestDue                                     time.Time
}

type delivery struct {
	ID, Handler, Status, LastError string
	Sequence                       int64
	Attempt                        int
	DueAt, Until                   time.Time
	Message                        message
}

type message struct {
	ID, Type, Key string
	Payload       any
	Headers       map[string]any
	Handlers      []string
	NotBefore     time.Time
}

// ReadOutbox lists the deliveries and reads the statistics, as of Now.
func ReadOutbox(ctx context.Context, client *mongo.Client, database string) (*Outbox, error) {
	store, err := outbox.New(client, outbox.Config{Database: database, Clock: mongostoretest.NewClock(Now)})
	if err != nil {
		return nil, err
	}
	result := &Outbox{Listed: map[string][]string{}}
	page, err := store.List(ctx, outbox.ListOptions{})
	if err != nil {
		return nil, err
	}
	for _, d := range page.Items {
		m := d.Message
		result.Deliveries = append(result.Deliveries, delivery{
			ID: d.ID, Handler: d.Handler, Status: d.Status, LastError: d.LastError, Sequence: d.Sequence,
			Attempt: d.Attempt, DueAt: d.DueAt, Until: d.Until,
			Message: message{m.ID, m.Type, m.Key, m.Payload, m.Headers, m.Handlers, m.NotBefore},
		})
	}
	filters := map[string]outbox.ListOptions{"key": {Key: Key}, "handler": {Handler: "untouched"}, "type": {Type: "t"}}
	for _, status := range []string{"waiting", "pending", "processing", "completed", "dead"} {
		filters[status] = outbox.ListOptions{Status: status}
	}
	for name, filter := range filters {
		page, err := store.List(ctx, filter)
		if err != nil {
			return nil, err
		}
		for _, d := range page.Items {
			result.Listed[name] = append(result.Listed[name], d.ID)
		}
	}
	s, err := store.Stats(ctx)
	result.Stats = outboxStats{s.Pending, s.Waiting, s.Processing, s.Completed, s.Dead, s.OldestDue}
	return result, err
}
