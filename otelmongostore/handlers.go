package otelmongostore

import (
	"context"
	"reflect"
	"sync"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// Handlers returns instrumented copies of h for Store.NewRelay. Each call is measured, and runs in its own
// span that continues the trace of the commit. The messaging destinations are "outbox", "spawn" and "timer".
// A nil handler stays nil.
func (t Telemetry) Handlers(h mongostore.Handlers) mongostore.Handlers {
	p := t.newProcessor()
	return mongostore.Handlers{
		Outbox: instrument(p, h.Outbox, func(e mongostore.OutboxEntry) delivery {
			return delivery{destination: "outbox", id: e.EntryID(), conversation: e.ExecutionID, attempt: e.Attempt, carried: e.Carried()}
		}),
		Spawn: instrument(p, h.Spawn, func(e mongostore.SpawnEntry) delivery {
			return delivery{destination: "spawn", id: e.EntryID(), conversation: e.ParentID, attempt: e.Attempt, carried: e.Carried()}
		}),
		Timer: instrument(p, h.Timer, func(e mongostore.Timer) delivery {
			return delivery{destination: "timer", id: e.EntryID(), conversation: e.ExecutionID, attempt: e.Attempt, carried: e.Carried()}
		}),
	}
}

// Subscribe calls outbox.Subscribe with an instrumented handler. Each call is measured, and runs in its own
// span that continues the trace in the event's headers. The messaging destination is the event type, and the
// consumer group is the handler's id. Returns the error of outbox.Subscribe.
func Subscribe[T outbox.Payload](t Telemetry, b *outbox.Bus, id string, h func(context.Context, outbox.Event[T]) error, opts outbox.SubscribeOptions) error {
	typ := sync.OnceValue(eventType[T]) // lazy, so that outbox.Subscribe validates T first
	handler := instrument(t.newProcessor(), h, func(e outbox.Event[T]) delivery {
		return delivery{destination: typ(), group: id, id: e.ID, conversation: e.Key, attempt: e.Attempt, carried: textHeaders(e.Headers)}
	})
	return outbox.Subscribe(b, id, handler, opts)
}

// eventType calls EventType on a zero T, or on a pointer to a zero value if T is a pointer type.
func eventType[T outbox.Payload]() string {
	var payload T
	if t := reflect.TypeFor[T](); t.Kind() == reflect.Pointer {
		payload = reflect.New(t.Elem()).Interface().(T)
	}
	return payload.EventType()
}

// textHeaders returns the headers whose values are strings.
func textHeaders(headers map[string]any) map[string]string {
	all := make(map[string]string, len(headers))
	for name, value := range headers {
		if text, ok := value.(string); ok {
			all[name] = text
		}
	}
	return all
}

// instrument wraps a handler in a span and metrics. It returns nil if handle is nil.
func instrument[E any](p *processor, handle func(context.Context, E) error, describe func(E) delivery) func(context.Context, E) error {
	if handle == nil {
		return nil
	}
	return func(ctx context.Context, e E) error {
		return p.process(ctx, describe(e), func(ctx context.Context) error { return handle(ctx, e) })
	}
}
