package outbox

import (
	"context"
	"maps"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// SetWallClock sets the clock that schedules periodic work such as repairs, so that a test sees the same
// commands on a slow machine. Call it before the Store is used.
func (s *Store) SetWallClock(now func() time.Time) { s.wallClock = now }

// WasAborted reports whether a commit error proves that the transaction was aborted.
var WasAborted = isConfirmedAbort

// AssumeMongos makes the Store treat its server as a mongos.
func (s *Store) AssumeMongos() {
	s.chooseTopology(mongox.ServerInfo{Router: true})
	s.serverInfo.Store(&mongox.ServerInfo{Router: true, SupportsSessions: true})
}

// StopPollingWhenIdle leaves only notifications to wake an idle Bus. Call it before Run.
func (b *Bus) StopPollingWhenIdle() { b.minIdlePollInterval = mongotest.Timeout }

// SwapCommitGrace sets how long a commit continues after its ctx has ended, and returns the former value.
func (s *Store) SwapCommitGrace(d time.Duration) time.Duration {
	s.commitWaitAfterCtxDone, d = d, s.commitWaitAfterCtxDone
	return d
}

// ExpectNoLocks keeps a Store from probing for locks when a claim of expired leases is slow.
func (s *Store) ExpectNoLocks() { s.leaseTakeoverTimeout = max(defaultOpTimeout, s.opTimeout) }

// AllowSlowShards makes a poll wait for a slow shard until the operation times out. Call it before the Store is used.
func (s *Store) AllowSlowShards() { s.minPollTimeout = time.Hour }

// SetOpTimeout sets the timeout of a command whose ctx has no deadline. Call it before the Store is used.
func (s *Store) SetOpTimeout(d time.Duration) { s.opTimeout = d }

// FlushNotifications waits for the notifications that are sent in the background.
func (s *Store) FlushNotifications(ctx context.Context) error { return s.notifier.Flush(ctx) }

// PurgeNow runs one scheduled purge for the handlers.
func (b *Bus) PurgeNow(ctx context.Context, handlers ...string) (int64, error) {
	return b.purgeDeliveriesPastRetention(ctx, handlers)
}

// Renew renews a lease as the heartbeat of its handler does.
func (b *Bus) Renew(ctx context.Context, d *Delivery) error {
	_, err := b.subsByHandlerID[d.Handler].Extend(ctx, []*Delivery{d})
	return err
}

// SuspendRenewal stops renewing a lease, as the bus does before a transactional handler runs.
func (b *Bus) SuspendRenewal(ctx context.Context, d *Delivery) error {
	return b.subsByHandlerID[d.Handler].suspendLeaseRenewal(ctx, d)
}

// EndLockPause ends the period during which claims for the handler skip locked deliveries.
func (s *Store) EndLockPause(handler string) {
	s.claimScans.stateForHandlers([]string{handler}).lockedDeliveries.skipUntil = time.Time{}
}

// SkipRepairs keeps claims from checking for stalled queues, so that a test sees only the commands of the claim itself.
func (s *Store) SkipRepairs() { s.wallClock = func() time.Time { return time.Time{} } }

// FindDueHandlers runs the poll of a bus.
func (s *Store) FindDueHandlers(ctx context.Context, handlers []string, lookahead time.Duration) ([]string, time.Time, error) {
	return s.findDueHandlers(ctx, s.newPoller(false), handlers, lookahead)
}

// PollNow makes a running bus poll, as a notification does.
func (b *Bus) PollNow() { b.schedulePoll(0) }

// SetRecordInterval sets how often Run records its handlers. Call it before Run.
func (b *Bus) SetRecordInterval(d time.Duration) { b.recordInterval = d }

// RecordNow records the bus's subscriptions, without delivering.
func (b *Bus) RecordNow(ctx context.Context) error {
	return b.store.recordHandlers(ctx, slices.Collect(maps.Values(b.subsByHandlerID)))
}

// SkipRetirementDelay keeps RetireHandler from waiting for publishers.
func (s *Store) SkipRetirementDelay() { s.retirementDelay = 0 }

// StartSession starts a session on the store's client.
func (s *Store) StartSession() (*mongo.Session, error) { return s.client.StartSession() }

// KeysInUse returns the number of keys for which transactions would wait.
func (s *Store) KeysInUse() int {
	s.keyTurns.mu.Lock()
	defer s.keyTurns.mu.Unlock()
	return len(s.keyTurns.byKey)
}
