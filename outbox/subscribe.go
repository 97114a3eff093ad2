package outbox

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runner"
)

// Payload is what an event says. EventType ties the Go type to the stored one, so that nobody
// subscribes to one event and decodes another.
type Payload interface {
	// EventType is a constant, such as "order.placed.v1". It is called on a zero value.
	EventType() string
}

// Event is what a handler gets.
type Event[T Payload] struct {
	// ID is the event's. It is the same at each attempt: deduplicate by it.
	ID string
	// Key is the key that it was published with. Events of one key come in order.
	Key string
	// Sequence is its place among the events of its key, 0 without a key.
	Sequence int64
	// Attempt counts the attempts to deliver it to this handler. The first is 1.
	Attempt int
	// PublishedAt is when it was published, by the clock of the process that did.
	PublishedAt time.Time
	// Headers are as they were published. Numbers are json.Number, exact.
	Headers map[string]any
	// Payload is decoded from JSON.
	Payload T
}

// SubscribeOptions say how a handler is run. The zero value of each field is its default.
type SubscribeOptions struct {
	// Transactional runs the handler in a transaction that also completes the delivery. What
	// the handler writes with its ctx is stored once, together with the completion. It may
	// run more than once for that, so all that it does must go through ctx.
	Transactional bool
	// MaxAttempts is after how many failed runs a delivery is buried. A run that the process
	// died of counts, but for the first. One that an orderly stop cut off does not count, nor
	// does a claim whose run never began. 0 is 10. With a negative number only those are
	// buried whose error is Permanent, or that cannot be decoded.
	MaxAttempts int
	// GiveUpAfter is how long a delivery is kept whose handler returns errors, counted from the
	// first of them: a receiver may be away for long. MaxAttempts then counts the processes
	// that died of it, one after the other, and is how often it is tried at least. 0 is 7 days,
	// or, if MaxAttempts or Backoff is set, leaves it to MaxAttempts alone; negative is for ever.
	GiveUpAfter time.Duration
	// Concurrency is how many deliveries run at a time in this process. 0 is 4; negative,
	// and more than 1,000, is refused.
	Concurrency int
	// Backoff is how long a failed delivery is kept back after attempt 1, 2, ... Nil is a
	// random time up to 200 ms, doubling up to 5 minutes (full jitter), or to 1 minute if
	// MaxAttempts alone decides.
	Backoff func(attempt int) time.Duration
	// Timeout is when the handler's ctx ends, counted from the beginning of a run. 0 is
	// never, and 20 s for a transactional handler; negative is refused. The lease of a
	// transactional delivery is renewed before its run, to last as long as that may take, and
	// not during it, because the two would conflict.
	Timeout time.Duration
	// StuckAfter is how long a run may take, by the store's Clock, before Stuck, Stats and the
	// log report it, at most a quarter of BusConfig.LeaseFor later. Only the log reports a
	// transactional one. The handler is not interrupted. 0 is 5 minutes; negative is never.
	StuckAfter time.Duration
}

const (
	mostConcurrent       = 1000
	transactionalTimeout = 20 * time.Second
)

// subscription is a handler and how it is run. handler.go runs it.
type subscription struct {
	bus    *Bus
	id     string
	opts   SubscribeOptions
	handle func(ctx context.Context, d *Delivery) error // nil if the handler runs in another process
	runner *runner.Runner[*Delivery]
	claims atomic.Int64 // deliveries that were claimed since Drain asked last

	patience runner.Patience

	mu       sync.Mutex
	inside   map[*Delivery]bool          // those in their transaction, whose leases must not be renewed
	renewing map[*Delivery]chan struct{} // those with a renewal in flight; the channel is closed when it ends
}

// Subscribe names a handler for the events of T's type. Each such event that is published from
// then on is delivered to it. What h returns decides what becomes of the delivery:
//
//   - nil completes it.
//   - An error by mongostore.Permanent buries it.
//   - Any other error keeps it back for a while, and with it all that its key has after it.
//     mongostore.RetryAfter says for how long.
//
// h is called concurrently, but never for two events of one key at a time, in all processes
// together. Its ctx ends when the bus stops, and also when the lease cannot be trusted any
// more; then the cause is ErrLeaseLost. With a nil h the handler runs in another process, and
// this one only publishes to it. Every process that publishes must subscribe all handlers.
//
// Returns ErrInvalid if b is nil, id is empty, holds a colon, is not UTF-8 or is taken,
// T's EventType is empty or panics on a zero value, a field of opts makes no sense, or
// the bus runs.
func Subscribe[T Payload](b *Bus, id string, h func(context.Context, Event[T]) error, opts SubscribeOptions) error {
	if b == nil {
		return invalid("b", "is nil")
	}
	typ, err := typeOf(zero[T]())
	if err != nil {
		return err
	}
	sub := &subscription{bus: b, id: id, opts: opts, inside: map[*Delivery]bool{}, renewing: map[*Delivery]chan struct{}{}}
	if h != nil {
		sub.handle = func(ctx context.Context, d *Delivery) error {
			if d.Message.Type != typ { // id was subscribed to another type when this was published
				return mongostore.Permanent(fmt.Errorf("the event is a %q, and the handler is subscribed to %q", d.Message.Type, typ))
			}
			return handleTyped(ctx, d, h)
		}
	}
	return b.subscribe(sub, typ)
}

// zero is a value on which EventType can be called, also where T is a pointer.
func zero[T Payload]() (v T) {
	if t := reflect.TypeFor[T](); t.Kind() == reflect.Pointer {
		v, _ = reflect.New(t.Elem()).Interface().(T)
	}
	return v
}

// typeOf asks p for its type, and survives a panic.
func typeOf(p Payload) (typ string, err error) {
	defer func() {
		if r := recover(); r != nil {
			err = invalid("EventType", fmt.Sprintf("of %T panics: %v", p, r))
		}
	}()
	if v := reflect.ValueOf(p); p == nil || v.Kind() == reflect.Pointer && v.IsNil() {
		return "", invalid("Payload", "is nil")
	}
	typ = p.EventType()
	return typ, validText("EventType", typ)
}

func handleTyped[T Payload](ctx context.Context, d *Delivery, h func(context.Context, Event[T]) error) error {
	e := Event[T]{
		ID: d.Message.ID, Key: d.Message.Key, Sequence: d.Sequence, Attempt: d.Attempt,
		PublishedAt: d.publishedAt, Headers: d.Message.Headers,
	}
	payload, _ := d.Message.Payload.(json.RawMessage)
	if err := json.Unmarshal(payload, &e.Payload); err != nil {
		return mongostore.Permanent(fmt.Errorf("decode the payload into %T: %w", e.Payload, err))
	}
	return h(ctx, e)
}

func (b *Bus) subscribe(sub *subscription, typ string) error {
	if err := validHandler("id", sub.id); err != nil {
		return err
	}
	if err := sub.opts.fill(); err != nil {
		return err
	}
	sub.patience = runner.NewPatience(sub.opts.MaxAttempts, sub.opts.GiveUpAfter, sub.opts.Backoff)
	sub.runner = runner.New[*Delivery](sub, runner.Config{
		Workers: sub.opts.Concurrency, StuckAfter: sub.opts.StuckAfter, Now: b.store.now, Suspects: &b.suspects,
		PollEvery: time.Hour, // the bus polls for all
		Rest:      func(_ context.Context, usual time.Duration) time.Duration { return max(usual, b.minIdlePause) },
		LeaseFor:  b.cfg.LeaseFor, StopTimeout: b.cfg.StopTimeout, Lost: mongostore.ErrLeaseLost, Logger: b.store.cfg.Logger,
	})
	b.mu.Lock()
	defer b.mu.Unlock()
	switch {
	case b.running:
		return invalid("Bus", "runs already")
	case b.subs[sub.id] != nil:
		return invalid("id", fmt.Sprintf("%q is taken by another handler", sub.id))
	}
	b.subs[sub.id] = sub
	b.types[typ] = append(b.types[typ], sub.id)
	return nil
}

// fill sets the defaults, and refuses what makes no sense.
func (o *SubscribeOptions) fill() error {
	switch {
	case o.Concurrency < 0:
		return invalid("SubscribeOptions.Concurrency", "is negative")
	case o.Concurrency > mostConcurrent:
		return invalid("SubscribeOptions.Concurrency", fmt.Sprintf("is above %d", mostConcurrent))
	case o.Timeout < 0:
		return invalid("SubscribeOptions.Timeout", "is negative")
	case o.Timeout > maxLeaseFor/2:
		return invalid("SubscribeOptions.Timeout", "is above half a year")
	}
	o.Concurrency, o.StuckAfter = cmp.Or(o.Concurrency, 4), cmp.Or(o.StuckAfter, runner.DefaultStuckAfter)
	if o.Transactional {
		o.Timeout = cmp.Or(o.Timeout, transactionalTimeout)
	}
	return nil
}
