package store_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exercisePause checks Pause, Resume, RetryNow and Interrupt.
func exercisePause(t *testing.T, h *harness) {
	run(t, h.withIndexes, pauseTests)
	run(t, h.withIndexes, retryNowTests)
	run(t, h.withIndexes, interruptTests)
	run(t, h.withIndexes, scheduleErrorTests)
	run(t, h.withIndexes, pauseModelTests)
}

type scheduleChange func(context.Context, string) (bool, error)

func requireChanges(t *testing.T, want bool, change scheduleChange, id string) {
	t.Helper()
	changed, err := change(t.Context(), id)
	require.NoError(t, err)
	require.Equal(t, want, changed)
}

func (b *bundle) requireStats(t *testing.T, want mongostore.Stats) {
	t.Helper()
	stats, err := b.store.Stats(t.Context())
	require.NoError(t, err)
	require.Equal(t, want, stats)
}

var pauseTests = tests{
	"HoldsEntriesVisiblyUntilResume": func(t *testing.T, b *bundle) {
		o, began := b.create(t, "o", emit("first")), b.clock.Now()
		b.create(t, "other")
		requireChanges(t, true, b.store.Pause, "o")
		b.clock.Advance(day)
		requireChanges(t, false, b.store.Pause, "o")
		b.commit(t, o, oneOfEach("e"))
		for range 2 { // before and after a claim has corrected due_at
			b.requireStats(t, mongostore.Stats{Pending: 1, Paused: 1})
			require.Equal(t, []string{"o"}, b.list(t, mongostore.ListOptions{Paused: true}))
			require.Empty(t, b.claim(t, 0))
			b.adopt(t)
		}
		require.Equal(t, began, b.inspect(t, "o").Summary.PausedAt)

		requireChanges(t, true, b.store.Resume, "o")
		requireChanges(t, false, b.store.Resume, "o")
		require.Empty(t, b.list(t, mongostore.ListOptions{Paused: true}))
		l := b.claimOnly(t)
		require.Len(t, l.Outbox, 2)
		require.Equal(t, 1, l.Attempt)
	},

	"ResumeEndsABackoffThatIsStoredAsEndless": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("x"))
		requireChanges(t, true, b.store.Pause, "o")
		b.set(t, "o", d("lease", d("until", b.doc(t, "o").Lookup("due_at").Double())))
		requireChanges(t, true, b.store.Resume, "o")
		require.Equal(t, 1, b.claimOnly(t).Attempt)
	},

	"LeavesNoTraceOnAnIdleExecution": func(t *testing.T, b *bundle) {
		o := newOrder("o")
		o.Status = "DONE"
		b.commit(t, o, mongostore.Changes{})
		before := b.doc(t, "o")
		requireChanges(t, true, b.store.Pause, "o")
		b.clock.Advance(day)
		b.requireStats(t, mongostore.Stats{Paused: 1})
		purged, err := b.store.Purge(t.Context(), mongostore.PurgeOptions{FinishedBefore: b.clock.Now()})
		require.NoError(t, err)
		require.Zero(t, purged)
		requireChanges(t, true, b.store.Resume, "o")
		require.Equal(t, before, b.doc(t, "o"))
	},

	"LetsTheLeaseInProgressFinish": func(t *testing.T, b *bundle) {
		o := b.create(t, "o", emit("first"))
		l := b.claimOnly(t)
		requireChanges(t, true, b.store.Pause, "o")
		require.NoError(t, b.store.Extend(t.Context(), l, time.Minute))
		require.NoError(t, b.store.Complete(t.Context(), l))
		b.requireStats(t, mongostore.Stats{Paused: 1})
		b.commit(t, o, emit("second"))
		require.Zero(t, drain(t, newRelay(t, b.store, mongostore.RelayConfig{}, new(callLog).accept)))
		requireChanges(t, true, b.store.Resume, "o")
		require.Len(t, b.claimOnly(t).Outbox, 1)
	},

	"HoldsALaterEntryBackFromAClaimInProgress": func(t *testing.T, b *bundle) {
		o := b.create(t, "o", emit("first"))
		h := b.withProxy(t)
		pauseAndCommit := sync.OnceFunc(func() {
			requireChanges(t, true, b.store.Pause, "o")
			b.commit(t, o, emit("second"))
		})
		h.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "find" && !m.Request.Lookup("filter", "lease.token").IsZero() {
				pauseAndCommit()
			}
			return mongotest.Pass
		})
		leases, err := h.store.Claim(t.Context(), mongostore.ClaimOptions{LeaseFor: time.Hour}) // reads the entries after the write
		require.NoError(t, err)
		require.Empty(t, leases)
		requireChanges(t, true, b.store.Resume, "o")
		l := b.claimOnly(t)
		require.Equal(t, []int{2, 1}, []int{len(l.Outbox), l.Attempt})
	},

	"HoldsALaterEntryBackFromALeaseInProgress": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("first"))
		r := newRelay(t, b.store, mongostore.RelayConfig{}, func(ctx context.Context, e mongostore.Entry) error {
			if paused, err := b.store.Pause(ctx, "o"); err != nil || !paused {
				return err
			}
			_, err := b.store.Commit(t.Context(), b.load(t, "o"), mongostore.Changes{Acks: []mongostore.Entry{e}, Emits: emit("second").Emits})
			return err
		})
		stop, ended := startRelay(t, r)
		require.Eventually(t, func() bool {
			doc := b.doc(t, "o")
			return !doc.Lookup("paused_at").IsZero() && doc.Lookup("lease", "token").IsZero()
		}, mongotest.Timeout, time.Millisecond)
		stop()
		mongotest.Receive(t, ended)
		requireChanges(t, true, b.store.Resume, "o")
		require.Len(t, b.claimOnly(t).Outbox, 1)
	},

	"ResumeKeepsALiveLeaseExclusive": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("x"))
		l := b.claimOnly(t)
		requireChanges(t, true, b.store.Pause, "o")
		requireChanges(t, true, b.store.Resume, "o")
		require.Empty(t, b.claim(t, 0))
		b.clock.Advance(l.Until.Sub(b.clock.Now()))
		require.Equal(t, 2, b.claimOnly(t).Attempt)
	},

	"OutlastsBuryRequeueAndAnExpiredLease": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("x", "y"))
		b.claimOnly(t)
		requireChanges(t, true, b.store.Pause, "o")
		b.clock.Advance(day)
		first := b.inspect(t, "o").Outbox[0]
		require.NoError(t, b.store.Bury(t.Context(), first, nil))
		require.Empty(t, b.claim(t, 0))
		_, err := b.store.Requeue(t.Context(), first)
		require.NoError(t, err)
		requireChanges(t, false, b.store.RetryNow, "o")
		require.Empty(t, b.claim(t, 0))
		requireChanges(t, true, b.store.Resume, "o")
		require.Len(t, b.claimOnly(t).Outbox, 2)
	},

	"DoesNotCountTowardsGiveUpAfter": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{GiveUpAfter: 2 * day})
		c.runUntil(0, "charge#1@0s")
		requireChanges(t, true, b.store.Pause, "o-1")
		c.runUntil(3 * day)
		stuck := b.stuck(t, 0)[0]
		require.Equal(t, mongostore.Stuck{Entry: stuck.Entry, Attempts: 1, LastError: errReceiverDown.Error(), Since: c.began, PausedAt: c.began}, stuck)
		requireChanges(t, true, b.store.Resume, "o-1")
		c.runUntil(3*day, "late#1@72h0m0s", "charge#2@72h0m0s")
		require.Empty(t, b.inspect(t, "o-1").Dead)
	},

	"DoesNotCountTowardsGiveUpAfterOfATimerThatPassed": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{GiveUpAfter: 2 * day})
		c.onTimer = func(context.Context, mongostore.Timer) error { return mongostore.RetryAfter(day, errReceiverDown) }
		c.runUntil(time.Hour, "charge#1@0s", "late#1@15m0s")
		requireChanges(t, true, b.store.Pause, "o-1")
		c.runUntil(3 * day)
		requireChanges(t, true, b.store.Resume, "o-1")
		c.runUntil(3*day, "charge#2@72h0m0s", "late#2@72h0m0s")
		require.Empty(t, b.inspect(t, "o-1").Dead)
	},

	"ResumeReachesAnEventBehindAnInterruptedTimer": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{GiveUpAfter: 2 * time.Hour})
		c.interruptFirstTimerAttempt()
		c.runUntil(15*time.Minute, "charge#1@0s", "late#1@15m0s")
		requireChanges(t, true, b.store.Pause, "o-1")
		c.runUntil(3 * time.Hour)
		requireChanges(t, true, b.store.Resume, "o-1")
		c.runUntil(3*time.Hour, "charge#2@3h0m0s", "late#2@3h0m0s")
		require.Empty(t, b.inspect(t, "o-1").Dead)
	},
}

func (c *checkout) interruptFirstTimerAttempt() {
	c.onTimer = func(ctx context.Context, timer mongostore.Timer) (err error) {
		if timer.Attempt == 1 {
			_, err = c.store.Interrupt(ctx, "o-1")
		}
		return err
	}
}

var retryNowTests = tests{
	"EndsABackoffAndKeepsTheAttempts": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("x"))
		requireChanges(t, false, b.store.RetryNow, "o")
		l := b.claimOnly(t)
		requireChanges(t, false, b.store.RetryNow, "o")
		require.NoError(t, b.store.Retry(t.Context(), l, day, errReceiverDown))
		requireChanges(t, true, b.store.RetryNow, "o")
		requireChanges(t, false, b.store.RetryNow, "o")
		require.Equal(t, 2, b.claimOnly(t).Attempt)
	},

	"EndsSeparateBackoffsAndFiresNoTimerEarly": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{})
		c.onTimer = func(context.Context, mongostore.Timer) error { return mongostore.RetryAfter(day, errReceiverDown) }
		c.runUntil(0, "charge#1@0s")
		requireChanges(t, true, b.store.RetryNow, "o-1")
		c.runUntil(time.Hour, "charge#2@0s", "late#1@15m0s")
		requireChanges(t, true, b.store.RetryNow, "o-1")
		c.runUntil(time.Hour, "charge#3@1h0m0s", "late#2@1h0m0s")
	},

	"ReachesAnEventBehindACrashedTimer": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{})
		c.runUntil(0, "charge#1@0s")
		b.clock.Advance(15 * time.Minute)
		c.crashOnTimer(nil)
		c.calls = nil
		requireChanges(t, true, b.store.RetryNow, "o-1")
		c.runUntil(16*time.Minute, "charge#2@16m0s", "late#2@16m0s")
	},

	"IgnoresAFutureTimer": func(t *testing.T, b *bundle) {
		b.create(t, "o", timerChanges(mongostore.TimerOp{Path: "t", FireAt: b.clock.Now().Add(day)}))
		requireChanges(t, false, b.store.RetryNow, "o")
	},

	"RecoversAnExecutionThatWasPausedByHand": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("x"))
		b.set(t, "o", d("lease.until", seconds(b.clock.Now().Add(30*day))))
		require.Empty(t, b.claim(t, 0))
		b.unset(t, "o", "lease.until")
		b.clock.Advance(day)
		require.Empty(t, b.claim(t, 0))
		requireChanges(t, true, b.store.RetryNow, "o")
		b.claimOnly(t)
	},
}

var interruptTests = tests{
	"RetriesWhenTheLeaseWouldHaveEnded": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("x"))
		requireChanges(t, false, b.store.Interrupt, "o")
		l, began := b.claimOnly(t), b.clock.Now()
		requireChanges(t, true, b.store.Interrupt, "o")
		requireChanges(t, false, b.store.Interrupt, "o")
		requireLeaseLost(t, b.store.Extend(t.Context(), l, time.Hour), "o")
		requireLeaseLost(t, b.store.Complete(t.Context(), l), "o")
		want := mongostore.Stuck{Entry: b.inspect(t, "o").Outbox[0], Attempts: 1, LastError: "interrupted by an operator", Since: began, RetryAt: l.Until}
		require.Equal(t, []mongostore.Stuck{want}, b.stuck(t, 0))
		require.Empty(t, b.claim(t, 0))
		b.clock.Advance(l.Until.Sub(began))
		require.Equal(t, 2, b.claimOnly(t).Attempt)
	},

	"WaitOutlastsResumeAndBury": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("x", "y"))
		l := b.claimOnly(t)
		for _, change := range []scheduleChange{b.store.Pause, b.store.Interrupt, b.store.Resume} {
			requireChanges(t, true, change, "o")
		}
		require.Empty(t, b.claim(t, 0))
		require.NoError(t, b.store.Bury(t.Context(), b.inspect(t, "o").Outbox[0], nil))
		require.Empty(t, b.claim(t, 0))
		b.clock.Advance(l.Until.Sub(b.clock.Now()))
		require.Equal(t, 1, b.claimOnly(t).Attempt)
	},

	"CancelsAHungHandler": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("x"))
		attempts, cancelled := make(chan int, 100), make(chan struct{})
		startRelay(t, newRelay(t, b.store, mongostore.RelayConfig{LeaseFor: heartbeatLease}, func(ctx context.Context, e mongostore.Entry) error {
			if attempts <- attemptOf(e); attemptOf(e) == 1 {
				<-ctx.Done()
				close(cancelled)
			}
			return ctx.Err()
		}))
		require.Equal(t, 1, mongotest.Receive(t, attempts, "the first attempt"))
		_, err := b.store.Interrupt(t.Context(), "o") // on a slow machine, the relay may have given up the lease
		require.NoError(t, err)
		mongotest.Receive(t, cancelled, "the end of the handler's ctx")
		_, err = b.store.RetryNow(t.Context(), "o")
		require.NoError(t, err)
		require.Equal(t, 2, mongotest.Receive(t, attempts, "the retry"))
	},

	"KeepsTheBackoffOfAnEventThatATimerHasPassed": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{})
		c.interruptFirstTimerAttempt()
		c.runUntil(day, "charge#1@0s", "late#1@15m0s", "late#2@15m30s", "charge#2@24h0m0s")
	},
}

func scheduleChanges(s *mongostore.Store) []scheduleChange {
	return []scheduleChange{s.Interrupt, s.RetryNow, s.Pause, s.Resume}
}

var scheduleErrorTests = tests{
	"RejectBadInput": func(t *testing.T, b *bundle) {
		b.appendTrace(t, "only a trace", d("n", 1))
		for _, change := range scheduleChanges(b.store) {
			for _, id := range []string{"nobody", "only a trace"} {
				_, err := change(t.Context(), id)
				require.ErrorIs(t, err, mongostore.ErrNotFound)
			}
			_, err := change(t.Context(), "")
			requireInvalid(t, err, "id")
		}
	},

	"ReportAChangeDespiteALostReply": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("x"))
		b.claimOnly(t)
		store, proxy := b.newProxiedStore(t, func(*mongostore.Config) {})
		for i, change := range scheduleChanges(store) {
			proxy.OnReply(mongotest.Once(mongotest.Cut, "update"))
			requireChanges(t, true, change, "o")
			require.Equal(t, i+1, proxy.Replies().Cut)
		}
		require.Equal(t, 2, b.claimOnly(t).Attempt)
	},
}
