package mongostore

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/internal/storage/scanbound"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// busyRelay is a relay whose claims have a lower bound. The bound expires only when the test says so.
type busyRelay struct {
	*backlog
	source    relayLeaseSource
	lifetimes atomic.Int64
	fired     chan Timer
}

func newBusyRelay(t *testing.T) *busyRelay {
	mongotest.SkipIfShort(t, "sends many commands")
	// A pooled database could get a late notification from its previous test.
	b := &busyRelay{backlog: newBacklogIn(t, 1, mongotest.Standalone(t).Database), fired: make(chan Timer, 1000)}
	require.NoError(t, b.store.Setup(t.Context()))
	b.store.systemTime = func() time.Time { return backlogStart.Add(time.Duration(b.lifetimes.Load()) * scanbound.Lifetime) }
	relay, err := b.store.NewRelay(Handlers{
		Outbox: func(context.Context, OutboxEntry) error { return nil },
		Spawn:  func(context.Context, SpawnEntry) error { return nil },
		Timer:  func(_ context.Context, timer Timer) error { b.fired <- timer; return nil },
	}, RelayConfig{PollEvery: time.Hour, LeaseFor: time.Minute})
	require.NoError(t, err)
	b.source = relayLeaseSource{relay}
	require.Empty(t, b.claimAsRelay())
	relay.bound.CountLeases(scanbound.MinLeasesPerMinute - 1)
	b.fill(t.Context(), singleEvent)
	require.Equal(t, 1, b.drain(), "this lease makes the relay busy")
	return b
}

func (b *busyRelay) drain() int {
	n, err := b.source.Drain(b.t.Context())
	require.NoError(b.t, err)
	return n
}

func (b *busyRelay) claimAsRelay() []*Lease {
	leases, _, err := b.source.ClaimLeases(b.t.Context(), runner.Demand{Limit: 1, Reserve: func(int) bool { return true }})
	require.NoError(b.t, err)
	return leases
}

// hideTimers stores an execution with n overdue timers, and notifies no relay.
func (b *busyRelay) hideTimers(id string, n int) {
	at, timers := document.Seconds(dueTime(0))+0.123456, bson.M{}
	for i := range n {
		timers[fmt.Sprint("t", i)] = at
	}
	doc := bson.M{"_id": id, "version": 1, "data": "{}", "due_at": at, "timer_at": at, "timers": timers}
	_, err := b.executions.InsertOne(b.t.Context(), doc)
	require.NoError(b.t, err)
}

func TestBusyRelayReadsBelowItsBoundWhenItExpires(t *testing.T) {
	t.Parallel()
	b := newBusyRelay(t)
	b.hideTimers("a", 1)
	b.hideTimers("b", 1)
	b.commitToFirst(singleEvent(0))
	require.Equal(t, []string{backlogID(0)}, executionIDs(b.claimAsRelay()))
	require.Empty(t, b.claimAsRelay())
	b.lifetimes.Add(1)
	require.Len(t, b.claimAsRelay(), 1)
	require.Len(t, b.claimAsRelay(), 1, "the bound has moved down to the old work")
}

func TestClaimAndDrainFindWorkBelowTheBound(t *testing.T) {
	t.Parallel()
	b := newBusyRelay(t)
	b.hideTimers("a", 1)
	require.Len(t, b.claim(), 1)
	b.hideTimers("b", 1)
	require.Empty(t, b.claimAsRelay())
	require.Equal(t, 1, b.drain())
}

func TestNotificationAndReleaseLowerTheBound(t *testing.T) {
	t.Parallel()
	b := newBusyRelay(t)
	b.hideTimers("a", 1)
	b.source.onNotification(document.Seconds(dueTime(0)), notify.Commit{})
	leases := b.claimAsRelay()
	require.Len(t, leases, 1)
	require.Empty(t, b.claimAsRelay())
	released := make(chan struct{})
	b.source.Release(t.Context(), leases, func(*Lease) { close(released) })
	<-released
	require.Len(t, b.claimAsRelay(), 1)
}

func TestIdleRelayPollsWhenItsBoundExpires(t *testing.T) {
	t.Parallel()
	b := newBusyRelay(t)
	// Later leases must not need another expiry. A relay claims one woken execution by ID, so the test needs several.
	const executions, timersEach = 3, 2*document.MaxLeaseEntries + 1
	for i := range executions {
		b.hideTimers(fmt.Sprint(i), timersEach)
	}
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() { assert.NoError(t, b.source.Run(t.Context())) })
	require.Eventually(t, b.store.notifier.IsListening, mongotest.Timeout, time.Millisecond)
	require.Never(t, func() bool { return len(b.fired) > 0 }, 300*time.Millisecond, 10*time.Millisecond)
	b.lifetimes.Add(1)
	require.Eventually(t, func() bool { return len(b.fired) == executions*timersEach }, mongotest.Timeout, time.Millisecond)
}

func TestBoundedPageDoesNotPostponeTheReturnToTheQueueHead(t *testing.T) {
	t.Parallel()
	var q claimQueuePosition
	contended := claimPageResult{foundCount: 1, attemptedLeaseCount: 1}
	q.advancePastPage(100, document.DueRange{}, claimPageResult{}, 1)
	require.False(t, q.advancePastPage(101, document.DueRange{Floor: 99}, contended, 1).IsHead())
	require.True(t, q.nextPage(100.5+maxSecondsBetweenQueueHeadReads, 1).IsHead())
}
