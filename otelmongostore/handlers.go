package otelmongostore

import (
	"context"
	"reflect"
	"sync"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// Handlers wraps the handlers in h with tracing and metrics. Pass the result to Store.NewRelay. Each handler
// call runs in its own span, which continues the trace of the commit that stored the entry. The attribute
// messaging.destination.name is "outbox", "spawn" or "timer". A nil handler stays nil.
//
// The relay gets the handler's original error. The value of a panic is not recorded. The buckets of the duration histogram are the
// conventional ones from 5 ms to 10 s, then 30 s, then 1, 2, 5, 10, 20 and 30 minutes, and 1, 2, 4 and 8 hours. A view of the metrics SDK
// can set others.
func (t Telemetry) Handlers(h mongostore.Handlers) mongostore.Handlers {
	p := t.newHandlerCallRecorder()
	return mongostore.Handlers{
		Outbox: instrumentHandler(p, h.Outbox, func(e mongostore.OutboxEntry) handlerCallInfo {
			return handlerCallInfo{destinationName: "outbox", messageID: e.EntryID(), conversationID: e.ExecutionID, attempt: e.Attempt, propagatedMetadata: e.Carried()}
		}),
		Spawn: instrumentHandler(p, h.Spawn, func(e mongostore.SpawnEntry) handlerCallInfo {
			return handlerCallInfo{destinationName: "spawn", messageID: e.EntryID(), conversationID: e.ParentID, attempt: e.Attempt, propagatedMetadata: e.Carried()}
		}),
		Timer: instrumentHandler(p, h.Timer, func(e mongostore.Timer) handlerCallInfo {
			return handlerCallInfo{destinationName: "timer", messageID: e.EntryID(), conversationID: e.ExecutionID, attempt: e.Attempt, propagatedMetadata: e.Carried()}
		}),
	}
}

// Subscribe is like outbox.Subscribe, and returns its error, but adds tracing and metrics to the handler.
// Each call runs in its own span, which continues the trace in the event's headers. Spans and metrics report
// the event type as the messaging destination, and id as the consumer group.
func Subscribe[T outbox.Payload](t Telemetry, b *outbox.Bus, id string, h func(context.Context, outbox.Event[T]) error, opts outbox.SubscribeOptions) error {
	typ := sync.OnceValue(eventType[T]) // lazy, because eventType may panic on an invalid T, for which outbox.Subscribe returns an error
	handler := instrumentHandler(t.newHandlerCallRecorder(), h, func(e outbox.Event[T]) handlerCallInfo {
		return handlerCallInfo{destinationName: typ(), consumerGroup: id, messageID: e.ID, conversationID: e.Key, attempt: e.Attempt, propagatedMetadata: stringValuedHeaders(e.Headers)}
	})
	return outbox.Subscribe(b, id, handler, opts)
}

// eventType calls EventType on a zero T. If T is a pointer type, it uses a pointer to a zero value, not nil.
func eventType[T outbox.Payload]() string {
	var payload T
	if t := reflect.TypeFor[T](); t.Kind() == reflect.Pointer {
		payload = reflect.New(t.Elem()).Interface().(T)
	}
	return payload.EventType()
}

func stringValuedHeaders(headers map[string]any) map[string]string {
	all := make(map[string]string, len(headers))
	for name, value := range headers {
		if text, ok := value.(string); ok {
			all[name] = text
		}
	}
	return all
}

// instrumentHandler wraps a handler in a span and metrics. It returns nil if handle is nil.
func instrumentHandler[E any](recorder *handlerCallRecorder, handle func(context.Context, E) error, describe func(E) handlerCallInfo) func(context.Context, E) error {
	if handle == nil {
		return nil
	}
	return func(ctx context.Context, e E) error {
		return recorder.runAndRecord(ctx, describe(e), func(ctx context.Context) error { return handle(ctx, e) })
	}
}
