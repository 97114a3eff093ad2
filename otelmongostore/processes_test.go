package otelmongostore_test

import (
	"context"
	"encoding/json"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/otelmongostore"
)

// workerSpan is a span that the worker process reports.
type workerSpan struct{ Trace, Span, Parent, Name string }

// One process commits and another delivers. The handler emits a second event, which must join the same trace.
func TestTracePropagatesAcrossProcesses(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	request := f.commitInSpan(t, "order", mongostore.Changes{
		Emits:  []mongostore.Emit{{Event: "first"}},
		Spawns: []mongostore.Spawn{{ChildID: "child"}},
		Timers: []mongostore.TimerOp{{Path: "Pay.Wait", FireAt: time.Now()}},
	})

	program, err := os.Executable()
	require.NoError(t, err)
	worker := exec.CommandContext(t.Context(), program)
	worker.Env = append(os.Environ(), envWorkerURI+"="+f.uri(t), envWorkerDatabase+"="+f.database)
	worker.Stderr = os.Stderr
	out, err := worker.Output()
	require.NoError(t, err)
	var spans []workerSpan
	require.NoError(t, json.Unmarshal(out, &spans), string(out))

	trace, parent := request.SpanContext.TraceID().String(), request.SpanContext.SpanID().String()
	names := map[string]int{}
	first := ""
	for _, span := range spans {
		require.Equal(t, trace, span.Trace, span.Name)
		if span.Parent == parent {
			names[span.Name]++
			if span.Name == "process outbox" {
				first = span.Span
			}
		}
	}
	require.Equal(t, map[string]int{"process outbox": 1, "process spawn": 1, "process timer": 1}, names)
	require.Len(t, spans, 4)
	require.Contains(t, spans, workerSpan{trace, spans[len(spans)-1].Span, first, "process outbox"}, "the second event was emitted by the handler of the first")
}

// runWorker is the worker process: it delivers all entries and prints its spans as JSON.
func runWorker(ctx context.Context, uri, database string) error {
	client, err := connect(ctx, uri)
	if err != nil {
		return err
	}
	exporter := tracetest.NewInMemoryExporter()
	telemetry := otelmongostore.Telemetry{TracerProvider: sdktrace.NewTracerProvider(sdktrace.WithSyncer(exporter))}
	store, err := mongostore.New(client, mongostore.Config{Database: database, Carry: telemetry.Carry})
	if err != nil {
		return err
	}
	relay, err := store.NewRelay(telemetry.Handlers(mongostore.Handlers{
		Outbox: func(ctx context.Context, e mongostore.OutboxEntry) error {
			_, err := store.Update(ctx, e.ExecutionID, &order{}, mongostore.UpdateOptions{EventID: e.EntryID()}, func(ch *mongostore.Changes) error {
				if string(e.Event) == `"first"` {
					ch.Emits = []mongostore.Emit{{Event: "second"}}
				}
				return nil
			})
			return err
		},
		Spawn: func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer: func(context.Context, mongostore.Timer) error { return nil },
	}), mongostore.RelayConfig{})
	if err != nil {
		return err
	}
	if _, err := relay.Drain(ctx); err != nil {
		return err
	}
	var spans []workerSpan
	for _, s := range exporter.GetSpans() {
		spans = append(spans, workerSpan{s.SpanContext.TraceID().String(), s.SpanContext.SpanID().String(), s.Parent.SpanID().String(), s.Name})
	}
	return json.NewEncoder(os.Stdout).Encode(spans)
}
