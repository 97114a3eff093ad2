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

// Placed is an event with a type of its own.
type Placed struct {
	Number int `json:"number"`
}

// EventType names it.
func (Placed) EventType() string { return "order.placed.v1" }

// Handlers are named for what has become of the first of their deliveries.
var Handlers = []string{"completed", "buried", "requeued", "retried", "released", "held", "untouched"}

// Key is what orders the deliveries of all of them.
const Key = "customer-7"

// publisher stops at the first error, as writer does.
type publisher struct {
	ctx   context.Context
	store *outbox.Store
	clock *mongostoretest.Clock
	err   error
}

// WriteOutbox leaves deliveries in every state, and gives the one that is held.
func WriteOutbox(ctx context.Context, client *mongo.Client, database string) (*outbox.Delivery, error) {
	clock := mongostoretest.NewClock(Now.Add(-24 * time.Hour))
	store, err := outbox.New(client, outbox.Config{Database: database, Clock: clock})
	if err != nil {
		return nil, err
	}
	p := &publisher{ctx: ctx, store: store, clock: clock}
	p.do(store.Setup(ctx))
	p.purged()
	held := p.states()
	p.unordered()
	p.bus()
	return held, p.err
}

func (p *publisher) do(err error) {
	if p.err == nil {
		p.err = err
	}
}

func (p *publisher) append(msgs ...outbox.Message) {
	p.clock.Advance(time.Second)
	p.do(p.store.Transaction(p.ctx, func(ctx context.Context) error { return p.store.Append(ctx, msgs...) }))
}

// claim takes the first delivery of a handler.
func (p *publisher) claim(handler string) *outbox.Delivery {
	ds, err := p.store.Claim(p.ctx, outbox.ClaimOptions{Handlers: []string{handler}, Limit: 1, LeaseFor: 365 * 24 * time.Hour})
	p.do(err)
	if len(ds) != 1 {
		p.do(fmt.Errorf("%s: %d deliveries were claimed, not 1", handler, len(ds)))
		return &outbox.Delivery{}
	}
	return ds[0]
}

// purged leaves an event of which one delivery is gone, and of a key nothing.
func (p *publisher) purged() {
	p.append(
		outbox.Message{ID: "half", Type: "t", Key: "half", Payload: 1, Handlers: []string{"purged", "untouched"}},
		outbox.Message{ID: "gone", Type: "t", Key: "gone", Payload: 1, Handlers: []string{"purged"}},
	)
	for range 2 {
		p.do(p.store.Complete(p.ctx, p.claim("purged")))
	}
	p.clock.Advance(time.Second)
	_, err := p.store.Purge(p.ctx, outbox.PurgeOptions{CompletedBefore: p.clock.Now()})
	p.do(err)
}

// states gives four events of one key to each handler.
func (p *publisher) states() *outbox.Delivery {
	for i := range 4 {
		p.append(outbox.Message{
			ID: fmt.Sprintf("event-%d", i+1), Type: "order.paid.v1", Key: Key, Handlers: Handlers,
			Payload: json.RawMessage(`{"amount": 12345678901234567890.50, "text": "<zwölf> 🦊"}`),
			Headers: map[string]any{"trace": "abc", "n": 9007199254740993},
		})
	}
	failure := errors.New("the mail server is away")
	p.do(p.store.Complete(p.ctx, p.claim("completed")))
	p.do(p.store.Bury(p.ctx, p.claim("buried"), failure))
	requeued := p.claim("requeued")
	p.do(p.store.Bury(p.ctx, requeued, failure))
	_, err := p.store.Requeue(p.ctx, requeued.ID)
	p.do(err)
	p.do(p.store.Retry(p.ctx, p.claim("retried"), 365*24*time.Hour, failure))
	p.do(p.store.Release(p.ctx, p.claim("released")))
	return p.claim("held")
}

// unordered events have no key; one may be delivered later only.
func (p *publisher) unordered() {
	p.append(
		outbox.Message{ID: "now", Type: "t", Payload: nil, Handlers: []string{"untouched"}},
		outbox.Message{ID: "later", Type: "t", Payload: []int{1}, Handlers: []string{"untouched"}, NotBefore: Now.AddDate(1, 0, 0)},
	)
}

// bus leaves what a handler failed on, with its runs counted.
func (p *publisher) bus() {
	bus, err := outbox.NewBus(p.store, outbox.BusConfig{PurgeEvery: -1})
	if p.do(err); err != nil {
		return
	}
	fails := func(context.Context, outbox.Event[Placed]) error {
		return mongostore.RetryAfter(365*24*time.Hour, errors.New("not today"))
	}
	p.do(outbox.Subscribe(bus, "failing", fails, outbox.SubscribeOptions{}))
	p.do(p.store.Transaction(p.ctx, func(ctx context.Context) error {
		return bus.Publish(ctx, outbox.PublishOptions{ID: "placed-1", Key: "customer-8"}, Placed{Number: 1})
	}))
	_, err = bus.Drain(p.ctx)
	p.do(err)
}

// Outbox is what the reads of package outbox give, as Executions is.
type Outbox struct {
	Deliveries []delivery
	Listed     map[string][]string // by filter
	Stats      states
}

type states struct {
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

// ReadOutbox calls every read of the store, as of Now.
func ReadOutbox(ctx context.Context, client *mongo.Client, database string) (*Outbox, error) {
	store, err := outbox.New(client, outbox.Config{Database: database, Clock: mongostoretest.NewClock(Now)})
	if err != nil {
		return nil, err
	}
	seen := &Outbox{Listed: map[string][]string{}}
	page, err := store.List(ctx, outbox.ListOptions{})
	if err != nil {
		return nil, err
	}
	for _, d := range page.Items {
		m := d.Message
		seen.Deliveries = append(seen.Deliveries, delivery{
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
			seen.Listed[name] = append(seen.Listed[name], d.ID)
		}
	}
	s, err := store.Stats(ctx)
	seen.Stats = states{s.Pending, s.Waiting, s.Processing, s.Completed, s.Dead, s.OldestDue}
	return seen, err
}
