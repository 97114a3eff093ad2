package otelmongostore_test

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.opentelemetry.io/otel/attribute"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.uber.org/goleak"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/otelmongostore"
	"github.com/execstore/mongostore/outbox"
)

// These environment variables make the test binary run as a worker process on the given server and database.
const (
	envWorkerURI      = "OTELMONGOSTORE_TEST_WORKER_URI"
	envWorkerDatabase = "OTELMONGOSTORE_TEST_WORKER_DATABASE"
)

func TestMain(m *testing.M) {
	if uri := os.Getenv(envWorkerURI); uri != "" {
		if err := runWorker(context.Background(), uri, os.Getenv(envWorkerDatabase)); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		return
	}
	goleak.VerifyTestMain(m)
}

type order struct {
	mongostore.Header
	Total int `json:"total"`
}

// fixture is a Telemetry with in-memory exporters, and both stores on a test database.
type fixture struct {
	otelmongostore.Telemetry
	spans    *tracetest.InMemoryExporter
	metrics  *sdkmetric.ManualReader
	client   *mongo.Client
	database string
	store    *mongostore.Store
	events   *outbox.Store
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	f := &fixture{spans: tracetest.NewInMemoryExporter(), metrics: sdkmetric.NewManualReader()}
	f.TracerProvider = sdktrace.NewTracerProvider(sdktrace.WithSyncer(f.spans))
	f.MeterProvider = sdkmetric.NewMeterProvider(sdkmetric.WithReader(f.metrics))
	f.client, f.database = mongostoretest.Database(t)
	var err error
	f.store, err = mongostore.New(f.client, mongostore.Config{Database: f.database, Carry: f.Carry, OpTimeout: 2 * time.Minute})
	require.NoError(t, err)
	require.NoError(t, f.store.Setup(t.Context()))
	f.events, err = outbox.New(f.client, outbox.Config{Database: f.database})
	require.NoError(t, err)
	require.NoError(t, f.events.Setup(t.Context()))
	return f
}

// uri returns the connection string of the test server.
func (f *fixture) uri(t *testing.T) string {
	t.Helper()
	if uri := cmp.Or(os.Getenv(mongostoretest.EnvRSURI), os.Getenv(mongostoretest.EnvURI)); uri != "" {
		return uri // a server in a container does not know its published address
	}
	var hello struct{ Me string }
	require.NoError(t, f.client.Database("admin").RunCommand(t.Context(), bson.D{{Key: "hello", Value: 1}}).Decode(&hello))
	require.NotEmpty(t, hello.Me, "the tests need a replica set")
	return "mongodb://" + hello.Me + "/?directConnection=true"
}

// commitInSpan commits inside a span named "request", and returns that span.
func (f *fixture) commitInSpan(t *testing.T, id string, ch mongostore.Changes) tracetest.SpanStub {
	t.Helper()
	ctx, span := f.TracerProvider.Tracer("test").Start(t.Context(), "request")
	_, err := f.store.Commit(ctx, &order{Header: mongostore.Header{ID: id, Status: "NEW"}}, ch)
	require.NoError(t, err)
	span.End()
	return f.spansNamed("request")[0]
}

func (f *fixture) spansNamed(name string) (found tracetest.SpanStubs) {
	for _, span := range f.spans.GetSpans() {
		if span.Name == name {
			found = append(found, span)
		}
	}
	return found
}

// deliverAllDue delivers all due entries with instrumented handlers. Events go to h.Outbox if it is set; all
// other handlers do nothing.
func (f *fixture) deliverAllDue(t *testing.T, ctx context.Context, h mongostore.Handlers) {
	t.Helper()
	if h.Outbox == nil {
		h.Outbox = func(context.Context, mongostore.OutboxEntry) error { return nil }
	}
	h.Spawn = func(context.Context, mongostore.SpawnEntry) error { return nil }
	h.Timer = func(context.Context, mongostore.Timer) error { return nil }
	relay, err := f.store.NewRelay(f.Handlers(h), mongostore.RelayConfig{})
	require.NoError(t, err)
	_, err = relay.Drain(ctx)
	require.NoError(t, err)
}

// collectMetrics returns each series' value (for a histogram, its count) by metric name and attributes.
func (f *fixture) collectMetrics(t *testing.T) map[string]map[attribute.Set]float64 {
	t.Helper()
	var all metricdata.ResourceMetrics
	require.NoError(t, f.metrics.Collect(t.Context(), &all))
	found := map[string]map[attribute.Set]float64{}
	for _, in := range all.ScopeMetrics {
		for _, m := range in.Metrics {
			series := map[attribute.Set]float64{}
			switch data := m.Data.(type) {
			case metricdata.Gauge[float64]:
				for _, p := range data.DataPoints {
					series[p.Attributes] = p.Value
				}
			case metricdata.Sum[int64]:
				for _, p := range data.DataPoints {
					series[p.Attributes] = float64(p.Value)
				}
			case metricdata.Histogram[float64]:
				for _, p := range data.DataPoints {
					series[p.Attributes] = float64(p.Count)
				}
			}
			found[m.Name] = series
		}
	}
	return found
}

// connect returns a new client, independent of the fixture's.
func connect(ctx context.Context, uri string) (*mongo.Client, error) {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return nil, err
	}
	return client, client.Ping(ctx, nil)
}
