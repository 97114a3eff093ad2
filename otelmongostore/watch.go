package otelmongostore

import (
	"context"
	"sync"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// backlog holds the Stats fields that both stores have in common.
type backlog struct {
	due, leased, longRunning, backingOff, dead int64
	oldestDue                                  time.Time // zero if nothing is due
}

var gauges = []struct {
	name, unit, description string
	value                   func(backlog) float64
}{
	{"mongostore.due", "{item}", "Number of executions or outbox deliveries that can be claimed now.", func(b backlog) float64 { return float64(b.due) }},
	{"mongostore.leased", "{item}", "Number of executions or outbox deliveries leased to a worker.", func(b backlog) float64 { return float64(b.leased) }},
	{"mongostore.long_running", "{item}", "Number of executions or outbox deliveries whose handler has run for StuckAfter or longer.", func(b backlog) float64 { return float64(b.longRunning) }},
	{"mongostore.backing_off", "{item}", "Number of executions or outbox deliveries waiting for a retry after a handler error.", func(b backlog) float64 { return float64(b.backingOff) }},
	{"mongostore.dead", "{item}", "Number of dead-lettered entries or outbox deliveries.", func(b backlog) float64 { return float64(b.dead) }},
	{"mongostore.oldest_due.age", "s", "Time that the oldest due execution or outbox delivery has waited.", backlog.oldestDueAge},
}

// oldestDueAge returns how long the oldest due item has waited, in seconds.
func (b backlog) oldestDueAge() float64 {
	if b.oldestDue.IsZero() {
		return 0
	}
	return max(time.Since(b.oldestDue).Seconds(), 0) // oldestDue can be in the future
}

// Watch registers gauges that report a store's backlog from Store.Stats whenever metrics are collected. Their
// attribute mongostore.store is "executions".
//
//	mongostore.due             executions that a relay can claim now
//	mongostore.leased          executions that a relay has leased
//	mongostore.long_running    leased executions whose handler has run for StuckAfter or longer
//	mongostore.backing_off     executions that wait for a retry after a handler error
//	mongostore.dead            dead-lettered entries
//	mongostore.oldest_due.age  how long the oldest due execution has waited, in seconds
//
// Stats cover the whole database, so all processes report the same values: call Watch in one process, or
// aggregate with max. The cost of Stats grows with the backlog, so Watch spends at most 5% of the time
// querying, and reports the cached result in between. If the query fails or takes more than 5 s, nothing is
// reported and the error goes to otel.Handle. Unregister the returned registration before disconnecting the
// client. Returns an error if the MeterProvider cannot register the gauges.
func (t Telemetry) Watch(store *mongostore.Store) (metric.Registration, error) {
	return t.watch("executions", func(ctx context.Context) (backlog, error) {
		st, err := store.Stats(ctx)
		return backlog{st.Due, st.Leased, st.LongRunning, st.BackingOff, st.Dead, st.OldestDue}, err
	})
}

// WatchOutbox is [Telemetry.Watch] for package outbox. It counts deliveries, and mongostore.store is
// "outbox". Returns an error if the MeterProvider cannot register the gauges.
func (t Telemetry) WatchOutbox(store *outbox.Store) (metric.Registration, error) {
	return t.watch("outbox", func(ctx context.Context) (backlog, error) {
		st, err := store.Stats(ctx)
		return backlog{st.Due, st.Processing, st.LongRunning, st.BackingOff, st.Dead, st.OldestDue}, err
	})
}

const (
	statsTimeout     = 5 * time.Second // a slow Stats query delays all metrics of the process
	statsCacheFactor = 20              // a result is cached for this multiple of its query's duration
)

// statsCache rate-limits Stats queries by caching the last result.
type statsCache struct {
	query func(context.Context) (backlog, error)

	mu      sync.Mutex
	result  backlog
	err     error
	expires time.Time // when the cached result expires
}

func (c *statsCache) get(ctx context.Context) (backlog, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if start := time.Now(); !start.Before(c.expires) {
		ctx, cancel := context.WithTimeout(ctx, statsTimeout)
		defer cancel()
		c.result, c.err = c.query(ctx)
		c.expires = time.Now().Add(statsCacheFactor * time.Since(start))
	}
	return c.result, c.err
}

func (t Telemetry) watch(store string, read func(context.Context) (backlog, error)) (metric.Registration, error) {
	meter := t.meter()
	observed := make([]metric.Float64Observable, len(gauges))
	instruments := make([]metric.Observable, len(gauges))
	for i, g := range gauges {
		gauge, err := meter.Float64ObservableGauge(g.name, metric.WithUnit(g.unit), metric.WithDescription(g.description))
		if err != nil {
			return nil, err
		}
		observed[i], instruments[i] = gauge, gauge
	}
	attributes := metric.WithAttributes(append([]attribute.KeyValue{attribute.String("mongostore.store", store)}, sanitize(t.Attributes...)...)...)
	stats := &statsCache{query: read}
	return meter.RegisterCallback(func(ctx context.Context, o metric.Observer) error {
		current, err := stats.get(ctx)
		if err != nil {
			otel.Handle(err) // returning the error would block the export of all other metrics
			return nil
		}
		for i, g := range gauges {
			o.ObserveFloat64(observed[i], g.value(current), attributes)
		}
		return nil
	}, instruments...)
}
