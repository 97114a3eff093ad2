package otelmongostore_test

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/otelmongostore"
)

func finishedSet(queue, workflow, status string) attribute.Set {
	return attributeSet("mongostore.flow.queue", queue, "mongostore.flow.workflow", workflow, "mongostore.flow.status", status, "region", "eu")
}

func TestFinishRecorderCountsRunsByStatus(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.Attributes = []attribute.KeyValue{attribute.String("region", "eu")}
	e, err := flow.New(f.store, flow.Options{Queue: "agents", OnFinish: f.FinishRecorder()})
	require.NoError(t, err)
	w := flow.Register(e, "answer", func(c *flow.Context, _ int) (int, error) {
		switch c.RunID() {
		case "failed":
			return 0, errors.New("refused")
		case "cancelled", "waiting":
			return flow.WaitForSignal[int](c, "go", 0)
		}
		return 0, nil
	})
	for _, id := range []string{"done-1", "done-2", "failed", "cancelled", "waiting"} {
		_, err := w.Start(t.Context(), id, 0)
		require.NoError(t, err)
	}
	require.NoError(t, e.Cancel(t.Context(), "cancelled"))
	_, err = e.Drain(t.Context())
	require.NoError(t, err)

	status := func(s string) attribute.Set { return finishedSet("agents", "answer", s) }
	want := map[attribute.Set]float64{status("DONE"): 2, status("FAILED"): 1, status("CANCELLED"): 1}
	metrics := f.collectMetrics(t)
	require.Equal(t, want, metrics["mongostore.flow.finished"])
	require.Equal(t, want, metrics["mongostore.flow.run.duration"])
}

func TestFinishRecorderSeparatesDurationsAndSanitizesText(t *testing.T) {
	t.Parallel()
	reader := sdkmetric.NewManualReader()
	record := otelmongostore.Telemetry{
		MeterProvider: sdkmetric.NewMeterProvider(sdkmetric.WithReader(reader)),
		Attributes:    []attribute.KeyValue{attribute.String("region", "eu")},
	}.FinishRecorder()
	const week = 7 * 24 * time.Hour
	for _, d := range []time.Duration{2 * time.Millisecond, 20 * time.Millisecond, time.Second, time.Minute, time.Hour, week, 3 * week} {
		record(flow.FinishedRun{RunID: d.String(), Workflow: "a\xffb", Status: "DONE", Duration: d})
	}
	var all metricdata.ResourceMetrics
	require.NoError(t, reader.Collect(t.Context(), &all))
	points := all.ScopeMetrics[0].Metrics[1].Data.(metricdata.Histogram[float64]).DataPoints
	require.Len(t, points, 1)
	require.Equal(t, finishedSet("", "a\uFFFDb", "DONE"), points[0].Attributes)
	require.InDelta(t, (4*week + time.Hour + 61022*time.Millisecond).Seconds(), points[0].Sum, 1e-6)
	for _, count := range points[0].BucketCounts {
		require.LessOrEqual(t, count, uint64(1))
	}
	require.Zero(t, points[0].BucketCounts[len(points[0].Bounds)], "no duration is above the last bound")
}
