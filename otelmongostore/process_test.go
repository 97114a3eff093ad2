package otelmongostore_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/otelmongostore"
)

// Users' queries and alerts name these boundaries.
func TestDurationKeepsConventionalBuckets(t *testing.T) {
	t.Parallel()
	conventional := []float64{0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10}
	require.Subset(t, measureHandler(t, time.Second).Bounds, conventional)
}

func TestDurationOfSlowHandlerIsWithinAFactorOfThree(t *testing.T) {
	t.Parallel()
	for duration := 11 * time.Second; duration <= 8*time.Hour; duration += duration / 4 {
		point := measureHandler(t, duration)
		bucket := slices.Index(point.BucketCounts, 1)
		require.Less(t, bucket, len(point.Bounds), "%s is above the last boundary", duration)
		require.LessOrEqual(t, point.Bounds[bucket], 3*point.Bounds[bucket-1], "the bucket of %s", duration)
	}
}

// measureHandler returns the duration histogram after one handler call that takes duration, in simulated time.
func measureHandler(t *testing.T, duration time.Duration) metricdata.HistogramDataPoint[float64] {
	t.Helper()
	var collected metricdata.ResourceMetrics
	synctest.Test(t, func(t *testing.T) {
		reader := sdkmetric.NewManualReader()
		telemetry := otelmongostore.Telemetry{MeterProvider: sdkmetric.NewMeterProvider(sdkmetric.WithReader(reader))}
		handlers := telemetry.Handlers(mongostore.Handlers{Timer: func(context.Context, mongostore.Timer) error {
			time.Sleep(duration)
			return nil
		}})
		require.NoError(t, handlers.Timer(t.Context(), mongostore.Timer{}))
		require.NoError(t, reader.Collect(t.Context(), &collected))
	})
	metrics := collected.ScopeMetrics[0].Metrics
	i := slices.IndexFunc(metrics, func(m metricdata.Metrics) bool { return m.Name == "messaging.process.duration" })
	return metrics[i].Data.(metricdata.Histogram[float64]).DataPoints[0]
}
