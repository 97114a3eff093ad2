package store_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	driverevent "go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// exerciseScheduling tests that a relay leases only work that it will start soon, and shares its workers
// fairly.
func exerciseScheduling(t *testing.T, h *harness) {
	run(t, h.withIndexes, schedulingTests)
}

var schedulingTests = tests{
	"ABusyRelayLeavesTheRestToAnother": func(t *testing.T, b *bundle) {
		b.enqueue(t, emitN(1), numberedIDs("o-", 20)...)
		var first deliveries
		handle, started := blockingHandler(t)
		startRelay(t, newRelay(t, b.store, mongostore.RelayConfig{Observe: first.observe}, handle))
		for range 4 {
			mongotest.Receive(t, started, "the first relay's jobs")
		}
		startRelay(t, newRelay(t, b.newStore(t, func(*mongostore.Config) {}), mongostore.RelayConfig{Workers: 16}, handle))
		for range 16 {
			require.Equal(t, 1, attemptOf(mongotest.Receive(t, started, "the second relay's jobs")))
		}
		require.Equal(t, 4, first.countEvents("claimed"))
	},

	"PrefetchedLeasesAreReleasedInPlace": func(t *testing.T, b *bundle) {
		requireReleasedInPlace(t, b, emitN(1), mongostore.RelayConfig{})
	},

	"PrefetchedLeasesOfTimersAreReleasedInPlace": func(t *testing.T, b *bundle) {
		requireReleasedInPlace(t, b, timerChanges(arm("due", 1)), mongostore.RelayConfig{})
	},

	"PrefetchedLeasesOfManyEventsAreReleasedInPlace": func(t *testing.T, b *bundle) {
		requireReleasedInPlace(t, b, emitN(25), mongostore.RelayConfig{})
	},

	"PrefetchedLongLeasesAreReleasedInPlace": func(t *testing.T, b *bundle) {
		requireReleasedInPlace(t, b, emitN(1), mongostore.RelayConfig{LeaseFor: 2 * time.Minute})
	},

	"AnIdleRelayIsWokenForReleasedLeases": func(t *testing.T, b *bundle) {
		ids := numberedIDs("o-", 20)
		b.enqueue(t, emitN(1), ids...)
		// By its own clock nothing is due for the idle relay until the other one blocks.
		lagging := mongostoretest.NewClock(b.clock.Now().Add(-2 * time.Hour))
		sent := mongotest.Commands{IncludeNotifier: true}
		other := b.newStoreOn(t, b.server.Client(t, options.Client().SetMonitor(sent.Monitor())), func(c *mongostore.Config) { c.Clock = lagging })
		var idle callLog
		startRelay(t, newRelay(t, other, mongostore.RelayConfig{PollEvery: time.Hour}, idle.accept))
		require.Eventually(t, func() bool { return slices.Contains(sent.Names(), "getMore") }, mongotest.Timeout, 10*time.Millisecond, "the idle relay listens for notifications")

		slow := newSlowdown()
		slow.BeforeBlocking = func() { lagging.Advance(2 * time.Hour) }
		startRelay(t, slow.relay(t, b.store, mongostore.RelayConfig{LeaseFor: time.Hour}))
		mongotest.Receive(t, slow.Blocked, "a prefetch")
		rest := mongotest.Except(ids, slow.owners())
		require.Eventually(t, func() bool { return len(idle.all()) >= len(rest) }, mongotest.Timeout, 10*time.Millisecond)
		require.ElementsMatch(t, rest, idle.owners())
	},

	"BatchIsAnUpperBound": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		require.EqualValues(t, 3, b.largestClaim(t, 30, mongostore.RelayConfig{Workers: 8, Batch: 3}))
	},

	"BatchZeroGrowsForFastHandlers": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		require.Greater(t, b.largestClaim(t, 100, mongostore.RelayConfig{Workers: 8}), int64(16))
	},

	"ManyEventsDelayAnotherExecutionByOneLeaseScope": func(t *testing.T, b *bundle) {
		requireFairScheduling(t, b, emitN(20))
	},

	"ManyDueTimersDelayAnotherExecutionByOneLeaseScope": func(t *testing.T, b *bundle) {
		var ch mongostore.Changes
		for i, path := range numberedIDs("t", 20) {
			ch.Timers = append(ch.Timers, arm(path, float64(1+i)))
		}
		requireFairScheduling(t, b, ch)
	},

	"AnExecutionMovesToTheEndOfTheQueueAfterItsTimeSlice": func(t *testing.T, b *bundle) {
		ids := b.idsOnOneShard(t, 3) // a claim skips a slow shard, which would change the order
		longEvents, longTimers, waiting := ids[0], ids[1], ids[2]
		b.enqueue(t, emitN(2), longEvents)
		b.enqueue(t, timerChanges(arm("first", 1), arm("second", 2)), longTimers)
		b.enqueue(t, emitN(1), waiting)
		for range 2 { // each relay stops after one time slice, so that it prefetches nothing
			ctx, stop := context.WithCancel(t.Context())
			cfg := mongostore.RelayConfig{Workers: 1, StopTimeout: time.Hour}
			_, err := newRelay(t, b.store, cfg, func(context.Context, mongostore.Entry) error {
				b.clock.Advance(2 * time.Second)
				stop()
				return nil
			}).Drain(ctx)
			require.ErrorIs(t, err, context.Canceled)
		}
		require.Equal(t, []string{waiting, longTimers, longEvents}, leasedIDs(b.claim(t, 3)))
	},

	"ASteadyFlowOfSlowEventsDoesNotStarveATimer": func(t *testing.T, b *bundle) {
		for _, backlog := range []int{1, 3} {
			ch := emitN(backlog)
			ch.Timers = []mongostore.TimerOp{{Path: "deadline", FireAt: b.clock.Now().Add(3 * time.Second)}}
			o := b.create(t, fmt.Sprint("loop-", backlog), ch)
			steps, fired := 0, 0
			drain(t, newRelay(t, b.store, mongostore.RelayConfig{}, func(ctx context.Context, e mongostore.Entry) (err error) {
				if _, timer := e.(mongostore.Timer); timer {
					fired = steps
					return nil
				}
				b.clock.Advance(1100 * time.Millisecond)
				if steps++; fired == 0 && steps < 20 {
					_, err = b.store.Commit(ctx, o, emitN(1))
				}
				return err
			}))
			require.Equal(t, 3+backlog, fired, "the timer follows the events that were pending when it became due")
		}
	},

	"ADeferredTimerPrecedesNewEvents": func(t *testing.T, b *bundle) {
		o := b.create(t, "o", mongostore.Changes{Emits: emitN(1).Emits, Timers: []mongostore.TimerOp{arm("due", 1)}})
		var calls callLog
		drain(t, newRelay(t, b.store, mongostore.RelayConfig{}, func(ctx context.Context, e mongostore.Entry) (err error) {
			if calls.add(e); len(calls.all()) == 1 {
				b.clock.Advance(time.Second)
				_, err = b.store.Commit(ctx, o, emitN(150))
			}
			return err
		}))
		require.Len(t, calls.all(), 152)
		require.IsType(t, mongostore.Timer{}, calls.all()[1])
	},

	"ACrashInADeferredTimerDoesNotCountAgainstANewEvent": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "stores many entries")
		o := b.create(t, "o", mongostore.Changes{Emits: emitN(1).Emits, Timers: []mongostore.TimerOp{arm("due", 1)}})
		m, cfg := b.newCrashableStore(t), mongostore.RelayConfig{MaxAttempts: 1}
		require.True(t, b.drainUntilCrash(t, m, newRelay(t, m.Store, cfg, func(ctx context.Context, e mongostore.Entry) (err error) {
			if _, timer := e.(mongostore.Timer); timer {
				m.Crash()
				return nil
			}
			b.clock.Advance(time.Second)
			_, err = b.store.Commit(ctx, o, emitN(1))
			return err
		})))
		b.clock.Advance(time.Minute)
		require.Equal(t, 1, drain(t, b.relay(t, &deliveries{}, cfg)))
		require.IsType(t, mongostore.Timer{}, b.deadLetters(t, mongostore.DeadLetterOptions{})[0].Entry)
	},

	"AMalformedRetriedEntryDoesNotEndADrain": func(t *testing.T, b *bundle) {
		b.create(t, "o", emitN(2))
		require.NoError(t, b.store.Retry(t.Context(), b.claimOnly(t), 0, errors.New("down")))
		b.set(t, "o", d("outbox.0.event", "{no JSON"))
		require.Equal(t, 1, drain(t, b.relay(t, &deliveries{}, mongostore.RelayConfig{})))
	},

	"DamagedExecutionsDoNotEndADrain": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		damaged := numberedIDs("damaged-", 12)
		b.enqueue(t, emitN(1), damaged...)
		for _, id := range damaged {
			b.set(t, id, d("outbox.0.event", "{no JSON"))
		}
		b.create(t, "valid", emitN(1))
		require.Equal(t, 1, drain(t, b.relay(t, &deliveries{}, mongostore.RelayConfig{Workers: 1})))
		require.Len(t, b.deadLetters(t, mongostore.DeadLetterOptions{}), len(damaged))
	},

	"RetriesDoNotCrowdOutAFirstAttempt": func(t *testing.T, b *bundle) {
		const retries = 12
		b.enqueue(t, emitN(1), numberedIDs("failing-", retries)...)
		for _, l := range b.claim(t, retries) {
			require.NoError(t, b.store.Retry(t.Context(), l, 0, errors.New("down")))
		}
		b.clock.Advance(time.Second)
		b.create(t, "new", emitN(1))
		var calls callLog
		delivered := make(chan struct{})
		drain(t, newRelay(t, b.store, mongostore.RelayConfig{Workers: 1}, func(_ context.Context, e mongostore.Entry) error {
			if calls.add(e); ownerOf(e) == "new" {
				close(delivered)
				return nil
			}
			select { // the scheduler measures the share of retries in real time
			case <-delivered:
			case <-time.After(250 * time.Millisecond):
			}
			return mongostore.RetryAfter(time.Hour, errors.New("down"))
		}))
		require.Len(t, calls.all(), retries+1, "no retry is starved either")
		require.Less(t, slices.Index(calls.owners(), "new"), retries/2)
	},

	"NoHandlerStartsAfterTheContextEnds": func(t *testing.T, b *bundle) {
		const executions, events = 20, 3
		b.enqueue(t, emitN(events), numberedIDs("o-", executions)...)
		slow := newSlowdown()
		cancel, ended := startRelay(t, slow.relay(t, b.store, mongostore.RelayConfig{StopTimeout: time.Hour}))
		mongotest.Receive(t, slow.Blocked, "a prefetch")
		completed := entryIDs(slow.all())
		cancel()
		close(slow.Resume)
		mongotest.Receive(t, ended, "Run to return")
		require.Equal(t, completed, entryIDs(slow.all()))

		var next callLog
		require.Equal(t, executions*events-len(completed), drain(t, newRelay(t, b.store, mongostore.RelayConfig{}, next.accept)))
		for _, e := range next.all() {
			require.NotContains(t, completed, e.EntryID())
			require.Equal(t, 1, attemptOf(e), e.EntryID())
		}
	},

	"ARetryOfAnEventReadsOneEntry": func(t *testing.T, b *bundle) { requireCheapRetries(t, b, 3) },
	"ARetryOfASpawnReadsOneEntry":  func(t *testing.T, b *bundle) { requireCheapRetries(t, b, 0) },
}

// requireReleasedInPlace checks that leases prefetched behind a blocked handler return to their place in
// the queue, without an attempt counted.
func requireReleasedInPlace(t *testing.T, b *bundle, ch mongostore.Changes, cfg mongostore.RelayConfig) {
	ids := numberedIDs("o-", 24)
	if len(ch.Timers) > 0 { // all are due at the same time
		ids = b.idsOnOneShard(t, len(ids))
	}
	b.enqueue(t, ch, ids...)
	slow := newSlowdown()
	cancel, ended := startRelay(t, slow.relay(t, b.store, cfg))
	mongotest.Receive(t, slow.Blocked, "a prefetch")
	require.Eventually(t, func() bool {
		stats, err := b.store.Stats(t.Context())
		return err == nil && stats.Leased == 1
	}, mongotest.Timeout, 100*time.Millisecond, "only the running lease is kept")
	cancel()
	close(slow.Resume)
	mongotest.Receive(t, ended, "Run to return")

	leases := b.claim(t, len(ids))
	for _, l := range leases {
		require.Equal(t, 1, l.Attempt, l.ExecutionID)
	}
	require.Equal(t, mongotest.Except(ids, slow.owners()), mongotest.Except(leasedIDs(leases), slow.owners()))
}

// largestClaim drains n executions and returns the largest limit of any claim query.
func (b *bundle) largestClaim(t *testing.T, n int, cfg mongostore.RelayConfig) (largest int64) {
	t.Helper()
	b.enqueue(t, emitN(1), numberedIDs("o-", n)...)
	sent := b.recordCommands(t)
	require.Equal(t, n, drain(t, b.relay(t, &deliveries{}, cfg)))
	for _, c := range sent.Commands() {
		if limit, ok := c.Body.Lookup("limit").AsInt64OK(); ok && !c.Body.Lookup("filter", "due_at").IsZero() {
			largest = max(largest, limit)
		}
	}
	return largest
}

// requireFairScheduling checks that two executions with long backlogs do not starve a third.
func requireFairScheduling(t *testing.T, b *bundle, long mongostore.Changes) {
	// If the machine pauses, the relay releases its prefetched leases, and the next claim can overtake that write.
	// Such a round says nothing about the order of the queue.
	for _, round := range numberedIDs("round", 10) {
		if calls, wasReleased := drainBehindBacklogs(t, b, round, long); !wasReleased {
			require.LessOrEqual(t, calls, 2*6, "calls before the waiting execution")
			return
		}
	}
	require.Fail(t, "the relay released the waiting execution in every round")
}

// drainBehindBacklogs drains two executions with long backlogs, and a third that waits behind them. Each handler call
// takes 200 ms. It returns the number of calls before the third, and whether the relay released the third unstarted.
func drainBehindBacklogs(t *testing.T, b *bundle, prefix string, long mongostore.Changes) (callsBefore int, wasReleased bool) {
	b.enqueue(t, long, prefix+"-long-1", prefix+"-long-2")
	var inOrder []string
	leases := b.claim(t, 2) // in no defined order, if their due times are equal
	slices.SortFunc(leases, func(x, y *mongostore.Lease) int { return strings.Compare(x.ExecutionID, y.ExecutionID) })
	for _, l := range leases {
		inOrder = append(inOrder, entryIDs(entriesOf(l))...)
		require.NoError(t, b.store.Release(t.Context(), l))
		b.clock.Advance(time.Millisecond)
	}
	waiting := prefix + "-waiting"
	b.enqueue(t, emitN(1), waiting)
	var calls callLog
	var claims atomic.Int64
	countClaims := func(e mongostore.RelayEvent) {
		if e.What == "claimed" && e.Key == waiting {
			claims.Add(1)
		}
	}
	cfg := mongostore.RelayConfig{Workers: 1, Observe: countClaims}
	drain(t, newRelay(t, b.store, cfg, func(ctx context.Context, e mongostore.Entry) error {
		b.clock.Advance(200 * time.Millisecond)
		return calls.accept(ctx, e)
	}))
	require.Contains(t, calls.owners(), waiting)

	got := slices.DeleteFunc(calls.all(), func(e mongostore.Entry) bool { return ownerOf(e) == waiting })
	slices.SortStableFunc(got, func(x, y mongostore.Entry) int { return strings.Compare(ownerOf(x), ownerOf(y)) })
	require.Equal(t, inOrder, entryIDs(got), "each once, in order")
	return slices.Index(calls.owners(), waiting), claims.Load() > 1
}

// requireCheapRetries lets the entry at an index fail three times, among 3 spawns, 100 events of 20 KB and
// 2 due timers.
func requireCheapRetries(t *testing.T, b *bundle, failing int) {
	const size, failures = 20_000, 3
	ch := emit(slices.Repeat([]any{filler(size)}, 100)...)
	ch.Spawns = []mongostore.Spawn{{ChildID: "c1"}, {ChildID: "c2"}, {ChildID: "c3"}}
	ch.Timers = []mongostore.TimerOp{arm("first", 1), arm("second", 2)}
	b.create(t, "o", ch)
	l := b.claimOnly(t)
	inOrder := entryIDs(entriesOf(l))
	require.Len(t, inOrder, 105)
	require.NoError(t, b.store.Release(t.Context(), l))

	var read atomic.Int64
	b.store = b.monitored(t, &driverevent.CommandMonitor{
		Succeeded: func(_ context.Context, e *driverevent.CommandSucceededEvent) { read.Add(int64(len(e.Reply))) },
	})
	got := deliveries{fail: func(e mongostore.Entry, attempt int) error {
		if e.EntryID() == inOrder[failing] && attempt <= failures {
			return errors.New("down")
		}
		return nil
	}}
	r := b.relay(t, &got, mongostore.RelayConfig{})
	for attempt := 1; attempt <= failures; attempt++ {
		read.Store(0)
		drain(t, r)
		if attempt > 1 {
			require.Less(t, read.Load(), int64(3*size), "bytes read for attempt %d", attempt)
		}
		b.clock.Advance(time.Second)
	}
	drain(t, r)
	require.Equal(t, slices.Insert(inOrder, failing, slices.Repeat(inOrder[failing:failing+1], failures)...), got.list())
}
