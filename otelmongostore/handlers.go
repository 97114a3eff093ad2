package otelmongostore

import (
	"context"
	"reflect"
	"sync"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// Handlers gives handlers for Store.NewRelay that call those of h, each in a span of its own that
// continues the trace of the commit, and measure them. The destinations are outbox, spawn and
// timer. A handler that is nil stays nil.
func (t Telemetry) Handlers(h mongostore.Handlers) mongostore.Handlers {
	p := t.newProcessor()
	return mongostore.Handlers{
		Outbox: processed(p, h.Outbox, func(e mongostore.OutboxEntry) delivery {
			return delivery{destination: "outbox", id: e.EntryID(), conversation: e.ExecutionID, attempt: e.Attempt, carried: e.Carried()}
		}),
		Spawn: processed(p, h.Spawn, func(e mongostore.SpawnEntry) delivery {
			return delivery{destination: "spawn", id: e.EntryID(), conversation: e.ParentID, attempt: e.Attempt, carried: e.Carried()}
		}),
		Timer: processed(p, h.Timer, func(e mongostore.Timer) delivery {
			return delivery{destination: "timer", id: e.EntryID(), conversation: e.ExecutionID, attempt: e.Attempt, carried: e.Carried()}
		}),
	}
}

// Subscribe is outbox.Subscribe with a handler that runs in a span of its own, which continues the
// trace in the headers of the event, and is measured. The destination is the type of the event,
// and the consumer group the handler's id.
// Returns what outbox.Subscribe does.
func Subscribe[T outbox.Payload](t Telemetry, b *outbox.Bus, id string, h func(context.Context, outbox.Event[T]) error, opts outbox.SubscribeOptions) error {
	typ := sync.OnceValue(eventType[T]) // when the first event comes, outbox has checked it
	handler := processed(t.newProcessor(), h, func(e outbox.Event[T]) delivery {
		return delivery{destination: typ(), group: id, id: e.ID, conversation: e.Key, attempt: e.Attempt, carried: textHeaders(e.Headers)}
	})
	return outbox.Subscribe(b, id, handler, opts)
}

// eventType asks a zero value, also where T is a pointer.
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

// processed makes a handler that lets p watch another one; nil stays nil.
func processed[E any](p *processor, handle func(context.Context, E) error, of func(E) delivery) func(context.Context, E) error {
	if handle == nil {
		return nil
	}
	return func(ctx context.Context, e E) error {
		return p.process(ctx, of(e), func(ctx context.Context) error { return handle(ctx, e) })
	}
}
