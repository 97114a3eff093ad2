package otelmongostore

import (
	"context"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/metric/noop"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
)

// watchFixture simulates slow queries. It needs the clock of package synctest.
type watchFixture struct {
	Telemetry
	t      *testing.T
	reader sdkmetric.Reader
}

func newWatchFixture(t *testing.T, views ...sdkmetric.View) watchFixture {
	reader := sdkmetric.NewManualReader()
	provider := sdkmetric.NewMeterProvider(sdkmetric.WithReader(reader), sdkmetric.WithView(views...))
	return watchFixture{Telemetry{MeterProvider: provider}, t, reader}
}

// watch registers a store that reports the number of its queries as mongostore.due.
func (f watchFixture) watch(store string, queryTime time.Duration) (_ metric.Registration, queries *int64) {
	queries = new(int64)
	registration, err := f.registerBacklogGauges(store, func(ctx context.Context) (backlogStats, error) {
		*queries++
		select {
		case <-time.After(queryTime):
		case <-ctx.Done():
		}
		return backlogStats{dueCount: *queries}, ctx.Err()
	})
	require.NoError(f.t, err)
	return registration, queries
}

// collect returns mongostore.due by store.
func (f watchFixture) collect() map[string]int {
	var all metricdata.ResourceMetrics
	start := time.Now()
	require.NoError(f.t, f.reader.Collect(f.t.Context(), &all))
	require.LessOrEqual(f.t, time.Since(start), statsTimeout, "Prometheus drops a scrape after 10 s")
	due := map[string]int{}
	for _, m := range all.ScopeMetrics[0].Metrics {
		for _, point := range m.Data.(metricdata.Gauge[float64]).DataPoints {
			if store, _ := point.Attributes.Value(storeKey); m.Name == "mongostore.due" {
				due[store.AsString()] = int(point.Value)
			}
		}
	}
	return due
}

func TestStatsCacheRateLimitsSlowQueries(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newWatchFixture(t)
		f.watch("slow", 50*time.Millisecond)
		for range 5 {
			require.Equal(t, 1, f.collect()["slow"], "the cached result is returned")
			time.Sleep(200 * time.Millisecond)
		}
		require.Equal(t, 2, f.collect()["slow"])
	})
}

func TestCollectionWaitsForAtMostOneTimeout(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newWatchFixture(t)
		for i := range 8 { // their results expire at different times, and the last three time out
			f.watch(strconv.Itoa(i), 4100*time.Millisecond+time.Duration(i)*200*time.Millisecond)
		}
		f.watch("fast", time.Millisecond)
		for i := range 30 {
			due := f.collect()
			require.Len(t, due, 6)
			require.Equal(t, i+1, due["fast"])
			time.Sleep(10 * time.Second)
		}
	})
}

func TestCollectionQueriesOnlyItsRegisteredStores(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newWatchFixture(t)
		_, foreignQueries := newWatchFixture(t).watch("foreign", time.Second)
		early, earlyQueries := f.watch("early", time.Second)
		f.collect()
		f.watch("late", time.Second)
		require.Equal(t, map[string]int{"early": 1, "late": 1}, f.collect())
		require.NoError(t, early.Unregister())
		require.NoError(t, early.Unregister())
		time.Sleep(time.Minute)
		require.Equal(t, map[string]int{"late": 2}, f.collect())
		require.EqualValues(t, 1, *earlyQueries)
		require.Zero(t, *foreignQueries)
	})
}

func TestQueryOfDroppedGaugesIsNotRepeated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		drop := sdkmetric.Stream{Aggregation: sdkmetric.AggregationDrop{}}
		f := newWatchFixture(t, sdkmetric.NewView(sdkmetric.Instrument{Name: "dropped"}, drop))
		dropped, err := f.meter().Float64ObservableGauge("dropped")
		require.NoError(t, err)
		queries := 0
		query := func(context.Context) (int, error) { queries++; return 0, nil }
		_, err = watch(f.meter(), []metric.Observable{dropped}, query, func(metric.Observer, int, bool) {})
		require.NoError(t, err)
		f.watch("kept", time.Second)
		for i := range 3 {
			require.Equal(t, i+1, f.collect()["kept"])
			time.Sleep(time.Minute)
		}
		require.LessOrEqual(t, queries, 1)
	})
}

type uncomparableProvider struct{ noop.MeterProvider }

func (uncomparableProvider) Meter(string, ...metric.MeterOption) metric.Meter {
	return struct {
		noop.Meter
		_ []string
	}{}
}

func TestWatchAcceptsAnUncomparableMeter(t *testing.T) {
	t.Parallel()
	f := watchFixture{Telemetry: Telemetry{MeterProvider: uncomparableProvider{}}, t: t}
	first, _ := f.watch("first", 0)
	f.watch("second", 0)
	require.NoError(t, first.Unregister())
}
