package outbox

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runner"
	"github.com/execstore/mongostore/internal/texts"
)

// BusConfig says how a Bus works. The zero value of each field is its default. Negative values
// are refused where a field does not say otherwise.
type BusConfig struct {
	// LeaseFor is how long a lease lasts that is not renewed, and so how long the work of a
	// process that died waits. The bus renews a lease four times in that. A quarter of it is
	// how much the clocks of two processes may differ. 0 is 30 s; less than 100 ms, and more
	// than a year, is refused.
	LeaseFor time.Duration
	// PollEvery is the longest pause between two looks at what is due. 0 is 1 s.
	PollEvery time.Duration
	// StopTimeout is how long handlers may go on after Run's ctx has ended. 0 is 10 s.
	StopTimeout time.Duration
	// PurgeEvery is how often Run deletes the deliveries that are older than KeepCompleted and
	// KeepDead. That covers only the handlers that this bus runs, not those subscribed with a
	// nil function; Store.Purge covers all. 0 is 1 h; negative is never.
	PurgeEvery time.Duration
	// KeepCompleted is how long completed deliveries stay. 0 is 7 days; negative is for ever.
	KeepCompleted time.Duration
	// KeepDead is how long dead letters stay. 0, and negative, is for ever.
	KeepDead time.Duration
	// Observe is told what happens to deliveries. It is called concurrently, and must not
	// block. In the event, ID is the delivery's, Handler its handler and Key its key.
	Observe func(mongostore.RelayEvent)
}

// Bus publishes events to those who subscribed, and runs their handlers. Any number of
// processes share the work. Its methods are safe for concurrent use; Subscribe comes before
// Run. Make it by NewBus.
type Bus struct {
	store *Store
	cfg   BusConfig
	log   *slog.Logger // of what may happen at each attempt

	mu      sync.Mutex
	subs    map[string]*subscription // by the handler's id
	types   map[string][]string      // ids of the handlers, by the type of the event
	running bool

	minIdlePause time.Duration // after a poll that found nothing; tests raise it to rule polling out

	sooner   chan struct{} // holds one when the bus is to look before it would
	finisher runner.Combiner[finishing]
	suspects runner.Suspects // of all handlers, because a crash ends them all
	counted  atomic.Int64    // completed deliveries
}

// NewBus makes a Bus on a store, without network work.
// Returns ErrInvalid if store is nil or a field of cfg makes no sense.
func NewBus(store *Store, cfg BusConfig) (*Bus, error) {
	if store == nil {
		return nil, invalid("store", "is nil")
	}
	cfg.LeaseFor = cmp.Or(cfg.LeaseFor, leaseFor)
	cfg.PollEvery = cmp.Or(cfg.PollEvery, time.Second)
	cfg.StopTimeout = cmp.Or(cfg.StopTimeout, 10*time.Second)
	cfg.PurgeEvery = cmp.Or(cfg.PurgeEvery, time.Hour)
	cfg.KeepCompleted = cmp.Or(cfg.KeepCompleted, 7*24*time.Hour)
	switch {
	case cfg.PollEvery < 0:
		return nil, invalid("BusConfig.PollEvery", "is negative")
	case cfg.StopTimeout < 0:
		return nil, invalid("BusConfig.StopTimeout", "is negative")
	case cfg.LeaseFor < minLeaseFor || cfg.LeaseFor > maxLeaseFor:
		return nil, invalid("BusConfig.LeaseFor", "is not between 100 ms and a year")
	}
	b := &Bus{
		store: store, cfg: cfg, log: texts.Seldom(store.cfg.Logger),
		subs: map[string]*subscription{}, types: map[string][]string{}, sooner: make(chan struct{}, 1),
	}
	b.finisher.Send, b.finisher.Most = b.sendFinished, finishBatch
	return b, nil
}

// Run works until ctx ends, and then returns nil. From then on no handler starts, and the
// deliveries that have not started are released. Running handlers get StopTimeout; Run cancels
// the ctx of those that go on longer, and waits for them. Unless one ignores its ctx, Run returns
// within StopTimeout plus 2 s, even if the server is unavailable.
//
// Run goes on through errors of the server. It does not call Setup, but warns in
// the log if that was forgotten. At most one Run or Drain works at a time.
// Returns ErrInvalid if the bus runs already, or ctx has an open transaction;
// ErrNoTransactions on a standalone server.
func (b *Bus) Run(ctx context.Context) error {
	ctx, subs, err := b.begin(ctx)
	if err != nil {
		return err
	}
	defer b.end()
	if err := b.store.sayWhatIsMissing(ctx); errors.Is(err, ErrNoTransactions) {
		return wrapErr("run", err)
	}
	var all sync.WaitGroup
	for _, sub := range subs {
		b.store.running.Store(sub, nil)
		defer b.store.running.Delete(sub)
		all.Go(func() { _ = sub.runner.Run(ctx) }) // the bus runs once, so this does
	}
	defer b.store.bell.Listen(ctx, runner.StopLimit(b.cfg.StopTimeout), b.hear)()
	all.Go(func() { b.poll(ctx, handlersOf(subs)) })
	all.Go(func() { b.purgeOnSchedule(ctx, handlersOf(subs)) })
	<-ctx.Done() // also where there is nothing to do
	all.Wait()
	return nil
}

// Drain works until nothing is due by the store's Clock, not even what handlers published
// meanwhile, and returns how many deliveries it completed. It is for tests, and for jobs that
// run from time to time. What failed and is kept back, is delayed, or is leased or locked by
// others is not due. At most one Run or Drain works at a time.
// Returns ErrInvalid if the bus runs already, or ctx has an open transaction;
// ErrNoTransactions on a standalone server; else ctx's error, or that of a claim.
func (b *Bus) Drain(ctx context.Context) (int, error) { return b.drainBy(ctx, b.drain) }

func (b *Bus) drainBy(ctx context.Context, drain func(context.Context, []*subscription) error) (int, error) {
	ctx, subs, err := b.begin(ctx)
	if err != nil {
		return 0, err
	}
	defer b.end()
	if err := b.store.sayWhatIsMissing(ctx); err != nil {
		return 0, wrapErr("drain", err)
	}
	before := b.counted.Load()
	if err = b.store.repair(ctx); err == nil { // however short ago the last repair was, so that tests do not depend on it
		err = drain(ctx, subs)
	}
	return int(b.counted.Load() - before), wrapErr("drain", err)
}

func (b *Bus) drain(ctx context.Context, subs []*subscription) error {
	for {
		var all sync.WaitGroup
		errs := make([]error, len(subs))
		for i, sub := range subs {
			all.Go(func() { errs[i] = sub.runner.Drain(ctx) })
		}
		all.Wait()
		if err := cmp.Or(errs...); err != nil {
			return err
		}
		worked := false
		for _, sub := range subs {
			worked = sub.claims.Swap(0) > 0 || worked
		}
		if !worked { // what is due and was not claimed is blocked by what others hold
			return nil
		}
		if err := b.store.repair(ctx); err != nil { // a promotion may have failed
			return err
		}
		if due, _, err := b.store.dueHandlers(ctx, handlersOf(subs), 0); err != nil || len(due) == 0 {
			return err
		}
	}
}

// begin gives the subscriptions that have a handler here, until end is called.
func (b *Bus) begin(ctx context.Context) (context.Context, []*subscription, error) {
	ctx, err := b.store.alone(ctx)
	if err != nil {
		return nil, nil, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.running {
		return nil, nil, invalid("Bus", "runs already")
	}
	b.running = true
	var subs []*subscription
	for _, id := range slices.Sorted(maps.Keys(b.subs)) {
		if sub := b.subs[id]; sub.handle != nil {
			subs = append(subs, sub)
		}
	}
	return ctx, subs, nil
}

func (b *Bus) end() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.running = false
}

func handlersOf(subs []*subscription) []string {
	return mapped(subs, func(sub *subscription) string { return sub.id })
}
