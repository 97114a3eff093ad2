package otelmongostore

import (
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/execstore/mongostore/flow"
)

var limitGauges = []struct {
	name, unit, description string
	value                   func(flow.LimitStats) (_ float64, isReported bool)
}{
	{"mongostore.flow.limit.holders", "{slot}", "Number of slots in use.", func(s flow.LimitStats) (float64, bool) {
		return float64(s.Holders), true
	}},
	{"mongostore.flow.limit.waiting", "{item}", "Number of runs and steps waiting for a slot.", func(s flow.LimitStats) (float64, bool) {
		return float64(s.Waiting), true
	}},
	{"mongostore.flow.limit.oldest_wait.age", "s", "Duration of the oldest wait for a slot.", func(s flow.LimitStats) (float64, bool) {
		return ageSeconds(s.WaitingSince), true
	}},
	{"mongostore.flow.limit.starts", "{start}", "Number of starts that count against the rate.", func(s flow.LimitStats) (float64, bool) {
		return float64(s.Starts), s.Limit.Total.Rate > 0
	}},
	{"mongostore.flow.limit.concurrency", "{slot}", "Number of slots that the total quota allows.", func(s flow.LimitStats) (float64, bool) {
		return float64(max(s.Limit.Total.Concurrency, 0)), s.Limit.Total.Concurrency != 0
	}},
	{"mongostore.flow.limit.rate", "{start}", "Number of starts that the total quota allows.", func(s flow.LimitStats) (float64, bool) {
		return float64(s.Limit.Total.Rate), s.Limit.Total.Rate > 0
	}},
}

// WatchLimits registers gauges that report the limits of an engine's queue from Engine.LimitStats whenever metrics are
// collected. Their attribute mongostore.flow.limit is the limit's name, and mongostore.flow.queue is the queue's name, which
// is omitted for the default queue. Keys are never reported, because their number is unbounded.
//
//	mongostore.flow.limit.holders          slots in use
//	mongostore.flow.limit.waiting          runs and steps that wait for a slot, counted up to about 10,000 runs
//	mongostore.flow.limit.oldest_wait.age  how long the oldest of those has waited, in seconds
//	mongostore.flow.limit.starts           runs and attempts that count against the total Rate now, each weighted by its Ticket.Cost
//	mongostore.flow.limit.concurrency      the total Concurrency in effect; 0 if an override admits nothing
//	mongostore.flow.limit.rate             the total Rate in effect, as starts per Quota.Per
//
// A limit without a total Concurrency has no concurrency gauge, and one without a total Rate has no rate or starts gauge.
// The engine need not be running.
//
// Aggregation, caching and errors are as for [Telemetry.Watch], except that a damaged limit does not hide the others.
// Returns an error if the MeterProvider cannot register the gauges.
func (t Telemetry) WatchLimits(engine *flow.Engine) (metric.Registration, error) {
	meter := t.meter()
	observed := make([]metric.Float64Observable, len(limitGauges))
	instruments := make([]metric.Observable, len(limitGauges))
	for i, g := range limitGauges {
		gauge, err := meter.Float64ObservableGauge(g.name, metric.WithUnit(g.unit), metric.WithDescription(g.description))
		if err != nil {
			return nil, err
		}
		observed[i] = gauge
		instruments[i] = gauge
	}
	common := t.withAttributes()
	if queue := engine.Queue(); queue != "" {
		common = t.withAttributes(attribute.String(queueKey, queue))
	}
	return watch(meter, instruments, engine.LimitStats, func(o metric.Observer, limits []flow.LimitStats, _ bool) {
		for _, limit := range limits {
			name := metric.WithAttributes(sanitizeAttributes(attribute.String("mongostore.flow.limit", limit.Name))...)
			for i, g := range limitGauges {
				if value, isReported := g.value(limit); isReported {
					o.ObserveFloat64(observed[i], value, common, name)
				}
			}
		}
	})
}
