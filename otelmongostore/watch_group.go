package otelmongostore

import (
	"context"
	"reflect"
	"slices"
	"sync"
	"time"
	"weak"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/metric"
)

const (
	statsTimeout = 5 * time.Second // kept short, because a slow Stats query delays all metrics of the process
	cacheFactor  = 20              // a result is cached this many times as long as its query took, so queries use at most 5% of the time
)

// watchGroup runs the queries of one meter concurrently. The SDK calls its callbacks in sequence, so during an outage separate
// timeouts would add up and fail the whole scrape.
type watchGroup struct {
	meter metric.Meter

	mu         sync.Mutex // also guards the results and state of the watchers
	watchers   []*watcher
	quietUntil time.Time // no query starts before this time, so that only the first callback of a collection waits for queries
}

// watchGroups holds the watchGroup of each meter. It is global, because a Telemetry is copied by value and so cannot hold shared state. Its
// pointers are weak, so that a provider or store that the program has dropped can be garbage collected.
var watchGroups struct {
	sync.Mutex
	all []weak.Pointer[watchGroup]
}

// groupOf returns the group of a meter. A Watch function that is called before the global MeterProvider is set gets another meter than
// later calls do, so the timeouts of their two groups can add up.
func groupOf(meter metric.Meter) *watchGroup {
	watchGroups.Lock()
	defer watchGroups.Unlock()
	watchGroups.all = slices.DeleteFunc(watchGroups.all, func(p weak.Pointer[watchGroup]) bool { return p.Value() == nil })
	for _, p := range watchGroups.all {
		if g := p.Value(); g != nil && reflect.ValueOf(meter).Comparable() && g.meter == meter {
			return g
		}
	}
	g := &watchGroup{meter: meter}
	watchGroups.all = append(watchGroups.all, weak.Make(g))
	return g
}

// refresh repeats the queries whose results have expired. The caller holds g.mu.
func (g *watchGroup) refresh(ctx context.Context) {
	start := time.Now()
	if start.Before(g.quietUntil) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, statsTimeout)
	defer cancel()
	var queries sync.WaitGroup
	for _, w := range g.watchers {
		if w.expiresAt.IsZero() || w.isObserved && !start.Before(w.expiresAt) {
			queries.Go(func() {
				w.query(ctx)
				w.expiresAt = time.Now().Add(cacheFactor * time.Since(start))
			})
		}
	}
	queries.Wait()
	g.quietUntil = time.Now().Add(time.Since(start))
}

func (g *watchGroup) add(w *watcher) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.watchers = append(g.watchers, w)
	g.quietUntil = time.Time{}
}

func (g *watchGroup) remove(w *watcher) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.watchers = slices.DeleteFunc(g.watchers, func(other *watcher) bool { return other == w })
}

// watcher is the registration of one query.
type watcher struct {
	metric.Registration
	group      *watchGroup
	query      func(context.Context) // stores its result
	expiresAt  time.Time
	isObserved bool // the SDK has called the callback; if a view drops all the gauges, it never does, and the query is not repeated
}

// Unregister removes the callback of w, and removes w from its group. Otherwise the callbacks of the other watchers would keep running its
// query.
func (w *watcher) Unregister() error {
	defer w.group.remove(w)
	return w.Registration.Unregister()
}

// watch registers a callback that calls observe in each collection of metrics. observe gets the latest result of query, which may be
// cached, and whether that query succeeded.
func watch[T any](
	meter metric.Meter, instruments []metric.Observable, query func(context.Context) (T, error), observe func(metric.Observer, T, bool),
) (metric.Registration, error) {
	var cached T
	var cachedErr error
	g := groupOf(meter)
	w := &watcher{group: g, query: func(ctx context.Context) { cached, cachedErr = query(ctx) }}
	g.add(w)
	registration, err := meter.RegisterCallback(func(ctx context.Context, o metric.Observer) error {
		g.mu.Lock()
		w.isObserved = true
		g.refresh(ctx)
		current := cached
		err := cachedErr
		g.mu.Unlock()
		if err != nil {
			otel.Handle(err) // returning the error would block the export of all other metrics
		}
		observe(o, current, err == nil)
		return nil
	}, instruments...)
	if registration == nil { // a meter may return both a registration and an error
		g.remove(w)
		return nil, err
	}
	w.Registration = registration
	return w, err
}
