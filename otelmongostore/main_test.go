package otelmongostore_test

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"testing"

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

// Where a child process that delivers finds its work.
const (
	uriOfWorker      = "OTELMONGOSTORE_TEST_WORKER_URI"
	databaseOfWorker = "OTELMONGOSTORE_TEST_WORKER_DATABASE"
)

func TestMain(m *testing.M) {
	if uri := os.Getenv(uriOfWorker); uri != "" {
		if err := deliverAll(context.Background(), uri, os.Getenv(databaseOfWorker)); err != nil {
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

// bundle is a telemetry that is kept in memory, and a database.
type bundle struct {
	otelmongostore.Telemetry
	spans    *tracetest.InMemoryExporter
	metrics  *sdkmetric.ManualReader
	client   *mongo.Client
	database string
	store    *mongostore.Store
	events   *outbox.Store
}

func newBundle(t *testing.T) *bundle {
	t.Helper()
	b := &bundle{spans: tracetest.NewInMemoryExporter(), metrics: sdkmetric.NewManualReader()}
	b.TracerProvider = sdktrace.NewTracerProvider(sdktrace.WithSyncer(b.spans))
	b.MeterProvider = sdkmetric.NewMeterProvider(sdkmetric.WithReader(b.metrics))
	b.client, b.database = mongostoretest.Database(t)
	var err error
	b.store, err = mongostore.New(b.client, mongostore.Config{Database: b.database, Carry: b.Carry})
	require.NoError(t, err)
	require.NoError(t, b.store.Setup(t.Context()))
	b.events, err = outbox.New(b.client, outbox.Config{Database: b.database})
	require.NoError(t, err)
	require.NoError(t, b.events.Setup(t.Context()))
	return b
}

// uri is the address of the server.
func (b *bundle) uri(t *testing.T) string {
	t.Helper()
	if uri := cmp.Or(os.Getenv(mongostoretest.EnvRSURI), os.Getenv(mongostoretest.EnvURI)); uri != "" {
		return uri // a server in a container does not know its published address
	}
	var hello struct{ Me string }
	require.NoError(t, b.client.Database("admin").RunCommand(t.Context(), bson.D{{Key: "hello", Value: 1}}).Decode(&hello))
	require.NotEmpty(t, hello.Me, "the tests need a replica set")
	return "mongodb://" + hello.Me + "/?directConnection=true"
}

// request commits in a span, and gives the span.
func (b *bundle) request(t *testing.T, id string, ch mongostore.Changes) tracetest.SpanStub {
	t.Helper()
	ctx, span := b.TracerProvider.Tracer("test").Start(t.Context(), "request")
	_, err := b.store.Commit(ctx, &order{Header: mongostore.Header{ID: id, Status: "NEW"}}, ch)
	require.NoError(t, err)
	span.End()
	return b.spansNamed("request")[0]
}

func (b *bundle) spansNamed(name string) (found tracetest.SpanStubs) {
	for _, span := range b.spans.GetSpans() {
		if span.Name == name {
			found = append(found, span)
		}
	}
	return found
}

// drain lets a relay work with some handlers in place of those that do nothing.
func (b *bundle) drain(t *testing.T, ctx context.Context, h mongostore.Handlers) {
	t.Helper()
	if h.Outbox == nil {
		h.Outbox = func(context.Context, mongostore.OutboxEntry) error { return nil }
	}
	h.Spawn = func(context.Context, mongostore.SpawnEntry) error { return nil }
	h.Timer = func(context.Context, mongostore.Timer) error { return nil }
	relay, err := b.store.NewRelay(b.Handlers(h), mongostore.RelayConfig{})
	require.NoError(t, err)
	_, err = relay.Drain(ctx)
	require.NoError(t, err)
}

// collect gives the sum, or the count, of each series by the name of its metric and its attributes.
func (b *bundle) collect(t *testing.T) map[string]map[attribute.Set]float64 {
	t.Helper()
	var all metricdata.ResourceMetrics
	require.NoError(t, b.metrics.Collect(t.Context(), &all))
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

// connect is for a process of its own.
func connect(ctx context.Context, uri string) (*mongo.Client, error) {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return nil, err
	}
	return client, client.Ping(ctx, nil)
}
