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
	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// Payload is the body of an event. Each payload type declares its own event type name, so a handler cannot
// subscribe to one kind of event and decode it as another.
type Payload interface {
	// EventType returns a constant, such as "order.placed.v1". It is called on a zero value.
	EventType() string
}

// Event is a decoded event as a handler receives it.
type Event[T Payload] struct {
	// ID identifies the event. It is the same on every attempt, so use it to deduplicate.
	ID string
	// Key is the ordering key. Events with the same key arrive in commit order.
	Key string
	// Sequence is the event's sequence number within its key, or 0 if it has no key. A purge does not restart the numbers.
	Sequence int64
	// Attempt is the number of this delivery attempt to this handler, starting at 1.
	Attempt int
	// PublishedAt is when the event was published, by the publisher's clock.
	PublishedAt time.Time
	// Headers are the published headers. Numbers are json.Number, so no precision is lost.
	Headers map[string]any
	// Payload is the event's body, decoded from JSON.
	Payload T
}

// SubscribeOptions configures how a handler runs. The zero value of each field selects its default.
type SubscribeOptions struct {
	// Transactional runs the handler in a transaction that also completes the delivery, so writes made with the handler's ctx
	// commit exactly once. The handler itself may run more than once, so all its side effects must go through ctx. See
	// docs/outbox/handlers.md#transactional-handlers.
	//
	// Writes through version 1 of the MongoDB driver silently miss the transaction; see docs/servers.md#version-1-of-the-driver.
	Transactional bool
	// MaxAttempts is the number of failed attempts after which a delivery is dead-lettered; see also GiveUpAfter. A process
	// crash counts as a failure, but a graceful shutdown does not. The default is 10. If it is negative, only Permanent errors
	// and damaged events are dead-lettered. See docs/outbox/handlers.md#counting-attempts.
	MaxAttempts int
	// GiveUpAfter is the minimum time for which a failing delivery is retried, counted from the handler's first error. The
	// delivery is dead-lettered once this time has passed and MaxAttempts is reached, or after MaxAttempts crashes in a row. A
	// negative value retries errors forever.
	//
	// Zero means 7 days, unless MaxAttempts is set, in which case MaxAttempts alone decides.
	GiveUpAfter time.Duration
	// Concurrency limits concurrent calls of the handler in this process, from 1 to 1,000. Zero means 4.
	Concurrency int
	// Backoff returns the delay after failed attempt 1, 2, and so on. The default is exponential backoff with
	// full jitter, from 200 ms up to 5 minutes, or up to 1 minute if GiveUpAfter is not in effect.
	Backoff func(attempt int) time.Duration
	// Timeout ends the ctx of a handler call, as mongostore.RelayConfig.HandlerTimeout does: by default after an hour, and never if
	// it is negative. For a transactional handler, the default is 20 s, and a negative value is invalid.
	Timeout time.Duration
	// StuckAfter is how long a handler call may run before Stuck, Stats and the log report it as stuck. The call is not
	// interrupted. The default is 5 minutes; a negative value disables the report. See docs/outbox/handlers.md#slow-handlers.
	StuckAfter time.Duration
}

const (
	maxHandlerConcurrency    = 1000
	defaultTxnHandlerTimeout = 20 * time.Second
)

// subscription is a subscribed handler with its options and runtime state. See handler.go.
type subscription struct {
	bus                  *Bus
	handlerID, eventType string
	opts                 SubscribeOptions
	handlerFunc          func(ctx context.Context, d *Delivery) error // nil if the handler runs in another process
	runner               *runner.Runner[*Delivery]
	claimedDeliveryCount atomic.Int64 // deliveries claimed since Drain last reset the count

	retryPolicy runner.RetryPolicy

	mu                    sync.Mutex
	deliveriesInTxn       map[*Delivery]bool            // deliveries whose handler transaction is open; their leases must not be renewed
	leaseRenewalsInFlight map[*Delivery][]chan struct{} // the renewals in flight for each delivery; a channel is closed when its renewal ends
}

// Subscribe registers h under the handler ID id for events of T's type. Call it before Run. The handler gets every such
// event that b publishes from then on, and those of all other buses once Run or Drain has recorded it; see
// docs/outbox/handlers.md#handlers. Each event is delivered to h at least once, and h's result decides the outcome:
//
//   - nil completes the delivery.
//   - An error wrapped with mongostore.Permanent dead-letters it.
//   - Any other error schedules a retry, and later events with the same key wait for it. Use mongostore.RetryAfter to
//     choose the delay.
//
// An event that does not decode into a T is retried in the same way; see docs/values.md#changing-an-events-type.
//
// h is called concurrently, but never for two events with the same key at once, across all processes. Its ctx is canceled
// when the bus stops, or with cause ErrLeaseLost when the lease may have been lost.
//
// id is stored, and identifies the handler in all programs until Store.RetireHandler. Another id is another handler.
//
// With a nil h, b stores its events for the handler, but neither runs nor records it. That collects the events for a handler whose
// own program has yet to start.
//
// Returns ErrInvalid if b is nil or already running; if id is empty, contains a colon, is not valid UTF-8 or is already
// subscribed; if T's EventType is empty or panics on a zero value; or if a field of opts is invalid.
func Subscribe[T Payload](b *Bus, id string, h func(context.Context, Event[T]) error, opts SubscribeOptions) error {
	if b == nil {
		return invalid("b", "must not be nil")
	}
	typ, err := eventTypeOf(zeroPayload[T]())
	if err != nil {
		return err
	}
	sub := &subscription{
		bus: b, handlerID: id, eventType: typ, opts: opts,
		deliveriesInTxn: map[*Delivery]bool{}, leaseRenewalsInFlight: map[*Delivery][]chan struct{}{},
	}
	if h != nil {
		sub.handlerFunc = func(ctx context.Context, d *Delivery) error {
			if d.Message.Type != typ { // the handler ID was subscribed to another type when the event was published
				return fmt.Errorf("the event is a %q, and the handler is subscribed to %q", d.Message.Type, typ)
			}
			return decodeAndHandle(ctx, d, h)
		}
	}
	return b.subscribe(sub)
}

// zeroPayload returns a zero T, or a pointer to a zero value if T is a pointer, for calling EventType.
func zeroPayload[T Payload]() (v T) {
	if t := reflect.TypeFor[T](); t.Kind() == reflect.Pointer {
		v, _ = reflect.New(t.Elem()).Interface().(T)
	}
	return v
}

// eventTypeOf returns p's validated event type. It converts a panic in EventType to an error.
func eventTypeOf(p Payload) (typ string, err error) {
	defer func() {
		if r := recover(); r != nil {
			err = invalid("EventType", fmt.Sprintf("panicked for %T: %v", p, r))
		}
	}()
	if v := reflect.ValueOf(p); p == nil || v.Kind() == reflect.Pointer && v.IsNil() {
		return "", invalid("Payload", "must not be nil")
	}
	typ = p.EventType()
	return typ, validateIdentifier("EventType", typ)
}

func decodeAndHandle[T Payload](ctx context.Context, d *Delivery, h func(context.Context, Event[T]) error) error {
	e := Event[T]{
		ID: d.Message.ID, Key: d.Message.Key, Sequence: d.Sequence, Attempt: d.Attempt,
		PublishedAt: d.publishedAt, Headers: d.Message.Headers,
	}
	payload, _ := d.Message.Payload.(json.RawMessage)
	if err := codec.DecodeEvent(payload, &e.Payload); err != nil {
		return fmt.Errorf("decode the payload into %T: %w", e.Payload, err)
	}
	return h(ctx, e)
}

func (b *Bus) subscribe(sub *subscription) error {
	if err := validateHandlerID("id", sub.handlerID); err != nil {
		return err
	}
	if err := sub.opts.validateAndSetDefaults(); err != nil {
		return err
	}
	sub.retryPolicy = runner.NewRetryPolicy(sub.opts.MaxAttempts, sub.opts.GiveUpAfter, sub.opts.Backoff)
	sub.runner = runner.New[*Delivery](sub, runner.Config{
		Workers: sub.opts.Concurrency, StuckAfter: sub.opts.StuckAfter, Now: b.store.now, Suspects: &b.suspectedPoisonMessages,
		PollEvery: subscriptionPollInterval, IdleDelay: b.takeOverPolling,
		LeaseFor: b.cfg.LeaseFor, StopTimeout: b.cfg.StopTimeout, ErrLost: mongostore.ErrLeaseLost, Logger: b.store.cfg.Logger,
	})
	b.mu.Lock()
	defer b.mu.Unlock()
	switch {
	case b.running:
		return invalid("Bus", "is already running")
	case b.subsByHandlerID[sub.handlerID] != nil:
		return invalid("id", fmt.Sprintf("handler %q is already subscribed", sub.handlerID))
	}
	b.subsByHandlerID[sub.handlerID] = sub
	b.handlerIDsByEventType[sub.eventType] = append(b.handlerIDsByEventType[sub.eventType], sub.handlerID)
	return nil
}

func (o *SubscribeOptions) validateAndSetDefaults() error {
	switch {
	case o.Concurrency < 0:
		return invalid("SubscribeOptions.Concurrency", "must not be negative")
	case o.Concurrency > maxHandlerConcurrency:
		return invalid("SubscribeOptions.Concurrency", fmt.Sprintf("must be at most %d", maxHandlerConcurrency))
	case o.Timeout < 0 && o.Transactional: // the lease cannot be renewed during the transaction, so it must cover the timeout
		return invalid("SubscribeOptions.Timeout", "must not be negative for a transactional handler")
	case o.Timeout > maxLeaseDuration/2:
		return invalid("SubscribeOptions.Timeout", "must be at most half a year")
	}
	o.Concurrency = cmp.Or(o.Concurrency, 4)
	o.StuckAfter = cmp.Or(o.StuckAfter, runner.DefaultStuckAfter)
	if o.Transactional {
		o.Timeout = cmp.Or(o.Timeout, defaultTxnHandlerTimeout)
	}
	return nil
}
