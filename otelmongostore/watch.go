package otelmongostore

import (
	"context"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

// backlogStats holds the values of the gauges, for the execution store or the outbox store.
type backlogStats struct {
	dueCount, leasedCount, longRunningCount, backingOffCount, pausedCount, deadLetterCount int64
	oldestDueAt                                                                            time.Time // zero if nothing is due
	oldestFailureAt                                                                        time.Time // zero if nothing is failing
}

func backlogOf(st mongostore.Stats, oldest admin.Failure) backlogStats {
	return backlogStats{st.Due, st.Leased, st.LongRunning, st.BackingOff, st.Paused, st.Dead, st.OldestDue, oldest.Since}
}

var backlogGauges = []gauge[backlogStats]{
	{"mongostore.due", "{item}", "Number of executions or outbox deliveries that can be claimed now.", func(b backlogStats) float64 { return float64(b.dueCount) }},
	{"mongostore.leased", "{item}", "Number of executions or outbox deliveries leased to a worker.", func(b backlogStats) float64 { return float64(b.leasedCount) }},
	{"mongostore.long_running", "{item}", "Number of executions or outbox deliveries whose handler has run for StuckAfter or longer.", func(b backlogStats) float64 { return float64(b.longRunningCount) }},
	{"mongostore.backing_off", "{item}", "Number of executions or outbox deliveries waiting for a retry after a handler error.", func(b backlogStats) float64 { return float64(b.backingOffCount) }},
	{"mongostore.paused", "{item}", "Number of paused executions, or of paused pending deliveries.", func(b backlogStats) float64 {
		return float64(b.pausedCount)
	}},
	{"mongostore.dead", "{item}", "Number of dead-lettered entries or outbox deliveries.", func(b backlogStats) float64 { return float64(b.deadLetterCount) }},
	{"mongostore.oldest_due.age", "s", "Time that the oldest due execution or outbox delivery has waited.", backlogStats.oldestDueAgeSeconds},
	{"mongostore.oldest_failure.age", "s", "Longest time that an entry or outbox delivery has been failing.", func(b backlogStats) float64 {
		return ageSeconds(b.oldestFailureAt)
	}},
}

func (b backlogStats) oldestDueAgeSeconds() float64 { return ageSeconds(b.oldestDueAt) }

func ageSeconds(since time.Time) float64 {
	if since.IsZero() {
		return 0
	}
	return max(time.Since(since).Seconds(), 0) // another process's clock may be ahead
}

// Watch registers gauges that report a store's backlog from Store.Stats and Store.Stuck whenever metrics are collected. Their
// attribute mongostore.store is "executions". For a queue of package flow, use [Telemetry.WatchEngine].
//
//	mongostore.due                 executions that a relay can claim now
//	mongostore.leased              executions that a relay has leased
//	mongostore.long_running        leased executions whose handler has run for StuckAfter or longer
//	mongostore.backing_off         executions that wait for a retry after a handler error
//	mongostore.paused              executions that Store.Pause has paused
//	mongostore.dead                dead-lettered entries
//	mongostore.oldest_due.age      how long the oldest due execution has waited, in seconds
//	mongostore.oldest_failure.age  the age of the oldest Stuck.Since, in seconds; 0 if no entry is failing
//
// All processes report the same values, so call Watch in one process, or aggregate with max. Results are cached, so that Watch spends at
// most 5% of the time querying. If a query fails or takes more than 5 s, nothing is reported and the error goes to otel.Handle. See
// docs/observability.md#cost-of-the-gauges.
//
// Unregister the returned registration before disconnecting the client. Returns an error if the MeterProvider cannot register the gauges.
func (t Telemetry) Watch(store *mongostore.Store) (metric.Registration, error) {
	return t.registerBacklogGauges("executions", func(ctx context.Context) (backlogStats, error) {
		st, err := store.Stats(ctx)
		if err != nil {
			return backlogStats{}, err
		}
		oldest, err := admin.ForStore(store).OldestFailure(ctx)
		return backlogOf(st, oldest), err
	})
}

// WatchOutbox is like [Telemetry.Watch], but for a store of package outbox. The gauges count deliveries, and
// their attribute mongostore.store is "outbox". The deliveries of a paused handler count in mongostore.paused, and not as due or failing.
// Returns an error if the MeterProvider cannot register the gauges.
func (t Telemetry) WatchOutbox(store *outbox.Store) (metric.Registration, error) {
	return t.registerBacklogGauges("outbox", func(ctx context.Context) (backlogStats, error) {
		st, err := store.Backlog(ctx)
		if err != nil {
			return backlogStats{}, err
		}
		oldest, err := admin.ForOutbox(store).OldestFailure(ctx)
		return backlogStats{st.Due, st.Processing, st.LongRunning, st.BackingOff, st.Paused, st.Dead, st.OldestDue, oldest.Since}, err
	})
}

func (t Telemetry) registerBacklogGauges(store string, read func(context.Context) (backlogStats, error)) (metric.Registration, error) {
	meter := t.meter()
	gauges, err := createGauges(meter, backlogGauges)
	if err != nil {
		return nil, err
	}
	attributes := t.withAttributes(attribute.String(storeKey, store))
	return watch(meter, gauges.observables(), read, func(o metric.Observer, current backlogStats, ok bool) {
		if ok {
			gauges.observe(o, current, attributes)
		}
	})
}
