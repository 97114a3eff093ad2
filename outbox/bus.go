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
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// BusConfig configures a Bus. The zero value of each field selects its default. Negative values are invalid
// unless the field says otherwise.
type BusConfig struct {
	// LeaseFor is how long a worker's exclusive right to a delivery lasts without renewal, and thus how long a crashed process
	// delays its deliveries. The bus renews its leases automatically. The default is 30 s; it must be between 100 ms and one
	// year. See docs/workers.md#leases.
	LeaseFor time.Duration
	// PollEvery is the maximum interval between polls for due deliveries. The default is 1 s.
	PollEvery time.Duration
	// StopTimeout is how long running handlers may continue after Run's ctx is done. The default is 10 s.
	StopTimeout time.Duration
	// PurgeEvery is how often Run deletes the deliveries whose retention (KeepCompleted or KeepDead) has
	// ended. Run purges only the deliveries of handlers that run on this bus, not of those subscribed with a
	// nil function; Store.Purge covers all handlers. The default is 1 h; a negative value disables purging.
	PurgeEvery time.Duration
	// KeepCompleted is how long completed deliveries are kept: 7 days by default, forever if negative.
	KeepCompleted time.Duration
	// KeepDead is how long dead letters are kept. Zero or a negative value keeps them forever.
	KeepDead time.Duration
	// Observe, if not nil, is called when a delivery is claimed, delivered, retried or dead-lettered, or its lease is
	// lost. The argument holds the delivery's ID, handler and key. Observe is called concurrently and must not block.
	Observe func(mongostore.RelayEvent)
}

// Bus publishes events to subscribers and runs their handlers. Any number of processes can share the work.
// Create a Bus with NewBus, and call Subscribe before Run. Its methods are safe for concurrent use.
type Bus struct {
	store          *Store
	cfg            BusConfig
	rateLimitedLog *slog.Logger // rate-limited, for messages that can occur on every attempt

	mu                    sync.Mutex
	subsByHandlerID       map[string]*subscription
	handlerIDsByEventType map[string][]string
	running               bool

	minIdlePollInterval time.Duration // minimum wait after a poll that finds nothing; tests raise it to disable polling
	recordInterval      time.Duration // how often Run records its handlers; tests lower it

	pollRequests           chan struct{} // a send makes the poll loop run immediately
	subscriptionIdled      chan struct{} // a send shortens the poll interval; see takeOverPolling
	deliveryOutcomeBatcher runner.Batcher[queuedFinishRequest]
	// suspectedPoisonMessages holds the deliveries that were running when a process crashed, and so may have caused the crash.
	// All handlers share the list, because a crash interrupts them all.
	suspectedPoisonMessages runner.Suspects
	completedDeliveryCount  atomic.Int64
	abandonedWrites         runner.AbandonedWrites
}

// NewBus returns a Bus that uses store. It does not contact the server. Returns ErrInvalid if store is nil or
// a field of cfg is invalid.
func NewBus(store *Store, cfg BusConfig) (*Bus, error) {
	if store == nil {
		return nil, invalid("store", "must not be nil")
	}
	cfg.LeaseFor = cmp.Or(cfg.LeaseFor, defaultLeaseDuration)
	cfg.PollEvery = cmp.Or(cfg.PollEvery, time.Second)
	cfg.StopTimeout = cmp.Or(cfg.StopTimeout, 10*time.Second)
	cfg.PurgeEvery = cmp.Or(cfg.PurgeEvery, time.Hour)
	cfg.KeepCompleted = cmp.Or(cfg.KeepCompleted, 7*24*time.Hour)
	switch {
	case cfg.PollEvery < 0:
		return nil, invalid("BusConfig.PollEvery", "must not be negative")
	case cfg.StopTimeout < 0:
		return nil, invalid("BusConfig.StopTimeout", "must not be negative")
	case cfg.LeaseFor < minLeaseDuration || cfg.LeaseFor > maxLeaseDuration:
		return nil, invalid("BusConfig.LeaseFor", "must be between 100 ms and one year")
	}
	b := &Bus{
		store: store, cfg: cfg, rateLimitedLog: texts.RateLimited(store.cfg.Logger), recordInterval: handlerRecordInterval,
		subsByHandlerID: map[string]*subscription{}, handlerIDsByEventType: map[string][]string{},
		pollRequests: make(chan struct{}, 1), subscriptionIdled: make(chan struct{}, 1),
	}
	b.deliveryOutcomeBatcher.Send = b.sendFinishBatch
	b.deliveryOutcomeBatcher.MaxBatch = maxFinishBatchSize
	b.deliveryOutcomeBatcher.OverdueAfter = func() time.Duration { return defaultOpTimeout / 4 }
	return b, nil
}

// Run delivers events until ctx is done, and then returns nil. Server errors do not stop it. Run does not call Setup, but
// logs a warning if indexes are missing. Only one Run or Drain may be active at a time.
//
// Before it delivers, Run records the handlers that it runs, so that all publishers address them; see
// docs/outbox/handlers.md#handlers.
//
// Once ctx is done, Run starts no more handlers and releases the claimed deliveries that have not started. Running handlers
// get StopTimeout to finish; then Run cancels their contexts and waits for them. Unless a handler ignores its ctx, Run
// returns within StopTimeout plus 2 s, even if the server is unavailable.
//
// Returns ErrInvalid if the bus is already running, ctx has an open transaction, or a handler's ID is recorded with another
// event type. Returns ErrNoTransactions on a standalone server.
func (b *Bus) Run(ctx context.Context) error {
	ctx, subs, err := b.markRunning(ctx)
	if err != nil {
		return err
	}
	defer b.markStopped()
	ctx = mongox.MarkRetried(ctx)
	var wg sync.WaitGroup
	switch err := b.store.requireTransactionSupport(ctx); {
	case errors.Is(err, ErrNoTransactions):
		return wrapErr("run bus", err)
	case err != nil: // the loops below retry until the server answers
	default:
		b.checkIndexes(ctx, &wg)
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	recorded := make(chan struct{})
	var recordErr error
	wg.Go(func() {
		defer stop()
		recordErr = b.keepHandlersRecorded(ctx, subs, sync.OnceFunc(func() { close(recorded) }))
	})
	b.awaitRecords(ctx, recorded)
	if ctx.Err() == nil {
		b.deliverUntilDone(ctx, subs)
	}
	wg.Wait()
	return recordErr
}

func (b *Bus) deliverUntilDone(ctx context.Context, subs []*subscription) {
	var wg sync.WaitGroup
	for _, sub := range subs {
		b.store.runningSubscriptions.Store(sub, nil)
		defer b.store.runningSubscriptions.Delete(sub)
		wg.Go(func() { _ = sub.runner.Run(ctx) }) // fails only if already running, which markRunning rules out
	}
	defer b.store.notifier.Listen(ctx, runner.StopLimit(b.cfg.StopTimeout), func(due float64, _ notify.Commit) { b.schedulePoll(due) })()
	wg.Go(func() { b.runPollLoop(ctx, handlerIDs(subs)) })
	wg.Go(func() { b.purgeOnSchedule(ctx, handlerIDs(subs)) })
	<-ctx.Done() // block even if no handler runs in this process
	wg.Wait()
}

// Drain delivers events until none is due by the store's Clock, including events that handlers publish
// meanwhile, and returns the number of deliveries it completed. It is meant for tests and periodic jobs. It
// does not wait for deliveries that are backing off, delayed, or leased or locked by other workers, nor for a paused
// handler. Only one Run or Drain may be active at a time. Like Run, Drain first records its handlers.
//
// Returns ErrInvalid if the bus is already running, ctx has an open transaction, or a handler's ID is recorded with another
// event type. Returns ErrNoTransactions on a standalone server. Only ctx.Err() itself, unwrapped, means that ctx has ended
// with every outcome stored. Any other error is that of a command, such as a claim or a write that stores an outcome. If a
// shard is down, Drain delivers the work on the other shards first.
func (b *Bus) Drain(ctx context.Context) (int, error) {
	return b.runDrainAndCountCompleted(ctx, b.drainSubscriptions)
}

func (b *Bus) runDrainAndCountCompleted(ctx context.Context, drain func(context.Context, []*subscription) error) (int, error) {
	ctx, subs, err := b.markRunning(ctx)
	if err != nil {
		return 0, err
	}
	defer b.markStopped()
	if err := b.store.requireTransactionSupport(ctx); err != nil {
		return 0, wrapErr("drain", err)
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	b.checkIndexes(mongox.MarkRetried(ctx), &wg) // if the check times out, Drain goes on without the warning
	recorded := make(chan struct{})
	var recordErr error
	wg.Go(func() {
		defer close(recorded)
		recordErr = mongox.Retry(ctx, func(ctx context.Context) error { return b.store.recordHandlers(ctx, subs) })
	})
	if b.awaitRecords(ctx, recorded) && recordErr != nil && (!b.store.routing().IsSharded() || !mongox.IsTransient(recordErr)) {
		return 0, wrapErr("record handlers", recordErr)
	}
	defer b.repeatRecords(ctx, subs, &wg)()
	b.store.pauses.reads.forget() // Drain does not poll again, so it must see a pause that has just ended
	before := b.completedDeliveryCount.Load()
	classify := b.abandonedWrites.Watch(ctx, func(err error) error { return wrapErr("drain", err) })
	// A crash can leave a delivery queued behind an earlier one of the same key that has already finished.
	// Make such deliveries claimable now. Claim does so only once a second, too rarely for tests.
	repairAndDrain := func(p *poller) error {
		return mongox.Retry(ctx, func(ctx context.Context) error {
			if err := b.store.repairFlaggedKeyQueues(ctx, p); err != nil {
				return err
			}
			return drain(ctx, subs)
		})
	}
	p := b.store.newPoller(false) // skip unavailable shards at first, so that the other shards are drained
	if err = repairAndDrain(p); err == nil && p.skippedShard.Load() {
		err = repairAndDrain(b.store.newPoller(true))
	}
	<-recorded
	return int(b.completedDeliveryCount.Load() - before), cmp.Or(wrapErr("record handlers", recordErr), classify(err))
}

// checkIndexes logs a warning if indexes are missing. Behind a router, the check runs in a goroutine of wg. The shard that
// lists the indexes may be down, and waiting for it would delay the deliveries on the other shards.
func (b *Bus) checkIndexes(ctx context.Context, wg *sync.WaitGroup) {
	if b.store.routing().IsSharded() {
		wg.Go(func() { b.store.warnOfMissingIndexes(ctx) })
	} else {
		b.store.warnOfMissingIndexes(ctx)
	}
}

func (b *Bus) drainSubscriptions(ctx context.Context, subs []*subscription) error {
	for {
		var wg sync.WaitGroup
		errs := make([]error, len(subs))
		for i, sub := range subs {
			wg.Go(func() { errs[i] = sub.runner.Drain(ctx) })
		}
		wg.Wait()
		claimedAny := false
		for _, sub := range subs {
			claimedAny = sub.claimedDeliveryCount.Swap(0) > 0 || claimedAny
		}
		if err := cmp.Or(errs...); err != nil {
			if claimedAny && b.store.routing().IsSharded() && ctx.Err() == nil {
				continue // the handlers may have published more work to the healthy shards
			}
			return err
		}
		if !claimedAny { // any remaining due deliveries are blocked by other workers
			return nil
		}
		// Unblock any delivery that still waits for an earlier one that has already finished.
		if err := b.store.repairFlaggedKeyQueues(ctx, b.store.newPoller(true)); err != nil {
			return err
		}
		if due, _, err := b.store.findDueHandlers(ctx, b.store.newPoller(true), handlerIDs(subs), 0); err != nil || len(due) == 0 {
			return err
		}
	}
}

// markRunning marks the bus as running until markStopped, and returns the subscriptions that run in this process.
func (b *Bus) markRunning(ctx context.Context) (context.Context, []*subscription, error) {
	ctx, err := b.store.requireNoTransaction(ctx)
	if err != nil {
		return nil, nil, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.running {
		return nil, nil, invalid("Bus", "is already running")
	}
	b.running = true
	var subs []*subscription
	for _, id := range slices.Sorted(maps.Keys(b.subsByHandlerID)) {
		if sub := b.subsByHandlerID[id]; sub.handlerFunc != nil {
			subs = append(subs, sub)
		}
	}
	return ctx, subs, nil
}

func (b *Bus) markStopped() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.running = false
}

func handlerIDs(subs []*subscription) []string {
	return mapSlice(subs, func(sub *subscription) string { return sub.handlerID })
}
