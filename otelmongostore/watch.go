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

// amounts are what the Stats of either store tell of now.
type amounts struct {
	due, leased, longRunning, backingOff, dead int64
	oldestDue                                  time.Time // zero: nothing is due
}

var gauges = []struct {
	name, unit, description string
	of                      func(amounts) float64
}{
	{"mongostore.due", "{item}", "Executions, or deliveries, that could be worked on now.", func(a amounts) float64 { return float64(a.due) }},
	{"mongostore.leased", "{item}", "Executions, or deliveries, that somebody works on.", func(a amounts) float64 { return float64(a.leased) }},
	{"mongostore.long_running", "{item}", "Executions, or deliveries, whose handler has run for StuckAfter or longer.", func(a amounts) float64 { return float64(a.longRunning) }},
	{"mongostore.backing_off", "{item}", "Executions, or deliveries, that wait because a handler failed.", func(a amounts) float64 { return float64(a.backingOff) }},
	{"mongostore.dead", "{item}", "Entries, or deliveries, that were given up.", func(a amounts) float64 { return float64(a.dead) }},
	{"mongostore.oldest_due.age", "s", "For how long the oldest of what is due has been waiting.", amounts.waited},
}

// waited is the age of the oldest, in seconds.
func (a amounts) waited() float64 {
	if a.oldestDue.IsZero() {
		return 0
	}
	return max(time.Since(a.oldestDue).Seconds(), 0) // what is due next may lie ahead
}

// Watch reports how much the executions of a store owe, by Store.Stats, each time that metrics are
// collected. The attribute mongostore.store is executions.
//
//	mongostore.due             executions that a relay could take now
//	mongostore.leased          executions that a relay has now
//	mongostore.long_running    those of them whose handler has run for StuckAfter or longer
//	mongostore.backing_off     executions that wait because a handler failed
//	mongostore.dead            entries that were given up
//	mongostore.oldest_due.age  for how long the longest due execution has been waiting, in seconds
//
// All processes report the same, because Stats are of the whole database: let one watch, or take
// the highest. Stats cost what is pending, so the server is asked for a twentieth of the time at
// most, and between that the last answer is reported. While the server is away, or takes more than
// 5 s, nothing is reported, and the error goes to otel.Handle. Unregister what is returned before
// the client is disconnected.
// Returns the error of the MeterProvider, if it has one.
func (t Telemetry) Watch(store *mongostore.Store) (metric.Registration, error) {
	return t.watch("executions", func(ctx context.Context) (amounts, error) {
		st, err := store.Stats(ctx)
		return amounts{st.Due, st.Leased, st.LongRunning, st.BackingOff, st.Dead, st.OldestDue}, err
	})
}

// WatchOutbox is Watch for package outbox: it counts deliveries, and mongostore.store is outbox.
// Returns the error of the MeterProvider, if it has one.
func (t Telemetry) WatchOutbox(store *outbox.Store) (metric.Registration, error) {
	return t.watch("outbox", func(ctx context.Context) (amounts, error) {
		st, err := store.Stats(ctx)
		return amounts{st.Due, st.Processing, st.LongRunning, st.BackingOff, st.Dead, st.OldestDue}, err
	})
}

const (
	patience = 5 * time.Second // for how long all metrics of the process wait for the server
	rest     = 20              // times as long as the server took, until it is asked again
)

// question is asked now and then.
type question struct {
	ask func(context.Context) (amounts, error)

	mu     sync.Mutex
	answer amounts
	err    error
	next   time.Time // when it may be asked again
}

func (q *question) latest(ctx context.Context) (amounts, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if asked := time.Now(); !asked.Before(q.next) {
		ctx, cancel := context.WithTimeout(ctx, patience)
		defer cancel()
		q.answer, q.err = q.ask(ctx)
		q.next = time.Now().Add(rest * time.Since(asked))
	}
	return q.answer, q.err
}

func (t Telemetry) watch(store string, read func(context.Context) (amounts, error)) (metric.Registration, error) {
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
	stats := &question{ask: read}
	return meter.RegisterCallback(func(ctx context.Context, o metric.Observer) error {
		now, err := stats.latest(ctx)
		if err != nil {
			otel.Handle(err) // if it were returned, the other metrics of the process would not be exported either
			return nil
		}
		for i, g := range gauges {
			o.ObserveFloat64(observed[i], g.of(now), attributes)
		}
		return nil
	}, instruments...)
}
