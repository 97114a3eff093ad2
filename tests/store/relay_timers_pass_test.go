package store_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseTimersPass: with RelayConfig.TimersPassBackoff, due timers pass an entry that is backing off.
func exerciseTimersPass(t *testing.T, h *harness) {
	run(t, h.withIndexes, timersPassTests)
	run(t, h.withIndexes, withdrawalTests)
	run(t, h.withIndexes, passingLeaseTests)
}

const day = 24 * time.Hour

var errReceiverDown = errors.New("the receiver is down")

// checkout is the execution o-1, whose event "charge" fails, and a relay that lets timers pass.
type checkout struct {
	*bundle
	t       *testing.T
	began   time.Time
	relay   *mongostore.Relay
	onEvent func(e mongostore.OutboxEntry) error                // if nil, the charge fails and is retried after a day
	onTimer func(ctx context.Context, t mongostore.Timer) error // if nil, the timer succeeds

	mu    sync.Mutex
	calls []string // as name#attempt@time
}

// checkout commits the charge, further events, and the timer "late" in 15 minutes.
func (b *bundle) checkout(t *testing.T, cfg mongostore.RelayConfig, more ...any) *checkout {
	t.Helper()
	c := &checkout{bundle: b, t: t, began: b.clock.Now()}
	ch := emit(append([]any{"charge"}, more...)...)
	ch.Timers = c.timer("late", 15*time.Minute).Timers
	b.create(t, "o-1", ch)
	cfg.TimersPassBackoff = true
	c.relay = c.newRelay(cfg)
	return c
}

func (c *checkout) newRelay(cfg mongostore.RelayConfig) *mongostore.Relay {
	r, err := c.store.NewRelay(mongostore.Handlers{
		Spawn: func(_ context.Context, e mongostore.SpawnEntry) error {
			c.record(e.ChildID, e.Attempt)
			return mongostore.RetryAfter(day, errReceiverDown)
		},
		Outbox: func(_ context.Context, e mongostore.OutboxEntry) error {
			var name string
			assertNoError(c.t, e.Decode(&name))
			switch c.record(name, e.Attempt); {
			case c.onEvent != nil:
				return c.onEvent(e)
			case name == "charge":
				return mongostore.RetryAfter(day, errReceiverDown)
			}
			return nil
		},
		Timer: func(ctx context.Context, t mongostore.Timer) error {
			if c.record(t.Path, t.Attempt); c.onTimer == nil {
				return nil
			}
			return c.onTimer(ctx, t)
		},
	}, cfg)
	require.NoError(c.t, err)
	return r
}

func (c *checkout) record(name string, attempt int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.calls = append(c.calls, fmt.Sprintf("%s#%d@%v", name, attempt, c.clock.Now().Sub(c.began)))
}

func (c *checkout) timer(path string, at time.Duration) mongostore.Changes {
	return timerChanges(mongostore.TimerOp{Path: path, FireAt: c.began.Add(at)})
}

// runUntil runs the relay until a time after the first commit, and compares the calls since the last run.
func (c *checkout) runUntil(at time.Duration, want ...string) {
	c.t.Helper()
	c.clock.RunFor(c.t, c.began.Add(at).Sub(c.clock.Now()), c.relay)
	require.Equal(c.t, want, c.calls)
	c.calls = nil
}

// withdraw acks entries in a commit of o-1.
func (c *checkout) withdraw(ctx context.Context, entries ...mongostore.Entry) error {
	_, err := c.store.Update(ctx, "o-1", &order{}, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
		ch.Acks = entries
		return nil
	})
	return err
}

// assertChargeStuck checks what Stuck and Inspect report of the charge.
func (c *checkout) assertChargeStuck(attempts int, retryAt time.Duration) {
	page, err := c.store.Stuck(c.t.Context(), mongostore.StuckOptions{})
	if !assertNoError(c.t, err) || !assert.Len(c.t, page.Items, 1) {
		return
	}
	in, err := c.store.Inspect(c.t.Context(), "o-1")
	if assertNoError(c.t, err) {
		want := mongostore.Stuck{Entry: in.Outbox[0], Attempts: attempts, LastError: errReceiverDown.Error(), Since: c.began, RetryAt: c.began.Add(retryAt)}
		assert.Equal(c.t, want, page.Items[0])
		assert.Equal(c.t, &want, in.Stuck)
	}
}

// crashOnTimer simulates a crash in the timer's handler, after calling before if it is not nil. It returns
// the timer and the passed entries that the handler received.
func (c *checkout) crashOnTimer(before func(ctx context.Context, t mongostore.Timer) error) (held []mongostore.Entry) {
	var doc bson.Raw
	onTimer := c.onTimer
	ctx, stop := context.WithCancel(c.t.Context())
	defer stop()
	c.onTimer = func(ctx context.Context, t mongostore.Timer) (err error) {
		defer stop()
		if held = append(mongostore.PassedEntries(ctx), t); before != nil {
			assertNoError(c.t, before(ctx, t))
		}
		doc, err = c.executions.FindOne(ctx, d("_id", "o-1")).Raw()
		return err
	}
	require.NoError(c.t, c.relay.Run(ctx))
	_, err := c.executions.ReplaceOne(c.t.Context(), d("_id", "o-1"), doc)
	require.NoError(c.t, err)
	c.onTimer = onTimer
	c.clock.Advance(time.Minute)
	return held
}

// untilTimerIsDue fails the charge once, and moves the clock to the timer.
func (c *checkout) untilTimerIsDue() {
	c.t.Helper()
	c.runUntil(time.Minute, "charge#1@0s")
	c.clock.Advance(14 * time.Minute)
}

var timersPassTests = tests{
	"ATimeoutFiresDuringAnOutageOfTwoDays": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{}, "receipt")
		c.runUntil(47*time.Hour, "charge#1@0s", "late#1@15m0s", "charge#2@24h0m0s")
		c.onEvent = func(mongostore.OutboxEntry) error { return nil }
		c.runUntil(3*day, "charge#3@48h0m0s", "receipt#1@48h0m0s")
		require.Zero(t, b.doc(t, "o-1").Lookup("lease").Type)
	},

	"WithoutTheOptionTheTimerWaits": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{})
		c.relay = c.newRelay(mongostore.RelayConfig{})
		c.runUntil(day, "charge#1@0s", "charge#2@24h0m0s")
	},

	"ATimerPassesASpawn": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{})
		b.commit(t, b.load(t, "o-1"), mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: "child"}}})
		c.runUntil(day, "child#1@0s", "late#1@15m0s", "child#2@24h0m0s")
	},

	"CommitsDuringTheBackoffArmTimersAndDoNotUndoIt": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{})
		c.runUntil(time.Hour, "charge#1@0s", "late#1@15m0s")
		o := b.load(t, "o-1")
		b.commit(t, o, emit("receipt"))
		require.Empty(t, b.claim(t, 1))
		b.commit(t, o, c.timer("a", 2*time.Hour))
		b.commit(t, o, c.timer("b", 2*time.Hour))
		b.commit(t, o, emit("survey"))
		c.runUntil(day, "a#1@2h0m0s", "b#1@2h0m0s", "charge#2@24h0m0s")
	},

	"TheEventKeepsItsFailuresAndItsDeadline": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{MaxAttempts: 2, GiveUpAfter: 2 * day})
		b.commit(t, b.load(t, "o-1"), c.timer("later", 25*time.Hour))
		c.runUntil(day, "charge#1@0s", "late#1@15m0s", "charge#2@24h0m0s")
		c.onTimer = func(context.Context, mongostore.Timer) error {
			c.assertChargeStuck(2, 2*day)
			return nil
		}
		c.runUntil(26*time.Hour, "later#1@25h0m0s")
		c.assertChargeStuck(2, 2*day)
		b.commit(t, b.load(t, "o-1"), emit("receipt"))
		stats, err := b.store.Stats(t.Context())
		require.NoError(t, err)
		require.Equal(t, mongostore.Stats{Pending: 1, BackingOff: 1}, stats)
		c.runUntil(3*day, "charge#3@48h0m0s", "receipt#1@48h0m0s")
		require.Equal(t, 3, b.inspect(t, "o-1").Dead[0].Attempts)
	},

	"ANearlyFullDocumentKeepsItsBackoff": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes 16 MiB")
		c := b.checkout(t, mongostore.RelayConfig{MaxAttempts: 5})
		c.untilTimerIsDue()
		b.unset(t, "o-1", "outcome", "active_path", "parent_id", "spawns", "trace", "processed", "trace_next")
		b.padDocument(t, "o-1", 20)
		drain(t, c.relay)
		require.Len(t, c.calls, 1, "one early retry, and then the backoff")
		require.Empty(t, b.inspect(t, "o-1").Dead)
	},

	"BackoffOfACancelledTimerDoesNotDelayAnother": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{})
		c.onTimer = func(context.Context, mongostore.Timer) error { return mongostore.RetryAfter(10*time.Hour, nil) }
		c.runUntil(time.Hour, "charge#1@0s", "late#1@15m0s")
		ch := c.timer("other", 2*time.Hour)
		ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: "late", Cancel: true})
		b.commit(t, b.load(t, "o-1"), ch)
		c.runUntil(3*time.Hour, "other#1@2h0m0s")
	},

	"AFailingTimerHasItsOwnBackoffAndCount": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{MaxAttempts: 3})
		c.onTimer = func(context.Context, mongostore.Timer) error {
			return mongostore.RetryAfter(13*time.Hour, errors.New("no"))
		}
		c.runUntil(30*time.Hour, "charge#1@0s", "late#1@15m0s", "late#2@13h15m0s", "charge#2@24h0m0s", "late#3@26h15m0s")
		require.Equal(t, 3, b.inspect(t, "o-1").Dead[0].Attempts)
		c.assertChargeStuck(2, 2*day)
	},

	"AFailingTimerKeepsItsBackoffWhenTheEventsAreDelivered": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{}, "receipt")
		c.onTimer = func(context.Context, mongostore.Timer) error { return mongostore.RetryAfter(day, errors.New("no")) }
		c.runUntil(time.Hour, "charge#1@0s", "late#1@15m0s")
		c.onEvent = func(mongostore.OutboxEntry) error { return nil }
		c.runUntil(day, "charge#2@24h0m0s", "receipt#1@24h0m0s")
		require.Equal(t, "no", b.inspect(t, "o-1").Stuck.LastError)
		c.runUntil(25*time.Hour, "late#2@24h15m0s")
	},

	"AnEventAndATimerThatAreAlwaysDueAlternate": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{MaxAttempts: 3})
		c.onEvent = func(mongostore.OutboxEntry) error { return mongostore.RetryAfter(0, errReceiverDown) }
		c.onTimer = func(context.Context, mongostore.Timer) error { return mongostore.RetryAfter(0, nil) }
		b.clock.Advance(time.Hour)
		c.runUntil(time.Hour, "charge#1@1h0m0s", "late#1@1h0m0s", "charge#2@1h0m0s", "late#2@1h0m0s", "charge#3@1h0m0s", "late#3@1h0m0s")
	},

	"ARunningRelayDoesNotWaitForAPoll": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{PollEvery: time.Hour})
		b.clock.Advance(time.Hour)
		ctx, stop := context.WithTimeout(t.Context(), time.Minute)
		defer stop()
		c.onTimer = func(context.Context, mongostore.Timer) error { stop(); return nil }
		require.NoError(t, c.relay.Run(ctx))
		c.runUntil(time.Hour, "charge#1@1h0m0s", "late#1@1h0m0s")
	},

	"OtherClaimersRetryEarlyAndKeepTheOrder": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{}, "receipt")
		c.untilTimerIsDue()
		l := b.claimOnly(t)
		require.Equal(t, []int{2, 2, 1}, []int{l.Attempt, len(l.Outbox), len(l.Timers)})
		require.NoError(t, b.store.Release(t.Context(), l))
		c.crashOnTimer(nil)
		c.calls, c.relay = nil, c.newRelay(mongostore.RelayConfig{})
		c.onEvent = func(mongostore.OutboxEntry) error { return nil }
		c.runUntil(time.Hour, "charge#1@16m0s", "receipt#1@16m0s", "late#1@16m0s")
	},

	"DamagedFieldsFailNoBatch": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		var ids []string
		for _, field := range []string{"retry_at", "passed", "timer", "timer_was_last", "timer.until", "passed.retry_at", "passed.passed"} {
			for i, value := range []any{"text", nil, nan, bson.A{d("until", 1)}, d("head", 1, "attempts", "x"), time.Now()} {
				id := fmt.Sprint(field, i)
				b.create(t, id, mongostore.Changes{Emits: emit("1").Emits, Timers: []mongostore.TimerOp{arm("t", 1)}})
				b.set(t, id, d("lease", d("retry_at", 1.0, "attempts", 1)))
				b.set(t, id, d("lease."+field, value))
				ids = append(ids, id)
			}
		}
		_, err := b.store.Stats(t.Context())
		require.NoError(t, err)
		require.Equal(t, 2*len(ids), drain(t, b.relay(t, &deliveries{}, mongostore.RelayConfig{TimersPassBackoff: true})))
	},

	"AMalformedTimerIsDeadLetteredWithoutAnEarlyRetry": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{}, "receipt")
		c.runUntil(time.Hour, "charge#1@0s", "late#1@15m0s")
		b.set(t, "o-1", d("timers.bad", "soon"))
		c.runUntil(day, "charge#2@24h0m0s")
		require.Len(t, b.inspect(t, "o-1").Dead, 1)
	},
}

var withdrawalTests = tests{
	"WithdrawnEventIsSkippedAndTheNextIsDeliveredImmediately": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{}, "receipt", "survey")
		c.onTimer = func(ctx context.Context, timer mongostore.Timer) error {
			passed := mongostore.PassedEntries(ctx)
			if !assert.Len(t, passed, 3) || timer.Attempt == 1 {
				return mongostore.RetryAfter(time.Minute, nil)
			}
			return c.withdraw(ctx, timer, passed[0], passed[2])
		}
		c.runUntil(3*day, "charge#1@0s", "late#1@15m0s", "late#2@16m0s", "receipt#1@16m0s")
		require.Empty(t, b.inspect(t, "o-1").Outbox)
	},

	"WithdrawingALaterEventKeepsTheBackoff": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{}, "receipt")
		c.onTimer = func(ctx context.Context, timer mongostore.Timer) error {
			return c.withdraw(ctx, timer, mongostore.PassedEntries(ctx)[1])
		}
		c.runUntil(day, "charge#1@0s", "late#1@15m0s", "charge#2@24h0m0s")
		require.Len(t, b.inspect(t, "o-1").Outbox, 1)
	},

	"NothingIsPassedOnceTheEventIsDelivered": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{})
		c.onEvent = func(mongostore.OutboxEntry) error { return nil }
		c.onTimer = func(ctx context.Context, _ mongostore.Timer) error {
			assert.Empty(t, mongostore.PassedEntries(ctx))
			return nil
		}
		b.clock.Advance(time.Hour)
		c.runUntil(time.Hour, "charge#1@1h0m0s", "late#1@1h0m0s")
		require.Empty(t, mongostore.PassedEntries(t.Context()))
	},

	"ACrashAfterTheWithdrawalDelaysTheNextEventByOneLease": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{}, "receipt")
		c.untilTimerIsDue()
		c.crashOnTimer(func(ctx context.Context, timer mongostore.Timer) error {
			return c.withdraw(ctx, timer, mongostore.PassedEntries(ctx)[0])
		})
		c.runUntil(3*day, "late#1@15m0s", "receipt#1@16m0s")
	},

	"AHandlerThatLostItsLeaseCannotWithdraw": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{})
		c.untilTimerIsDue()
		held := c.crashOnTimer(nil)
		b.clock.Advance(day)
		ctx, stop := context.WithCancel(t.Context())
		c.onEvent = func(mongostore.OutboxEntry) error { stop(); return nil }
		require.NoError(t, c.relay.Run(ctx))
		require.ErrorIs(t, c.withdraw(t.Context(), held...), mongostore.ErrLeaseLost)
		c.runUntil(2*day, "late#1@15m0s", "charge#2@24h16m0s", "late#2@24h16m0s")
	},
}

var passingLeaseTests = tests{
	"ATimerThatCrashesItsProcessIsDeadLetteredAlone": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{MaxAttempts: 2, GiveUpAfter: 7 * day})
		c.untilTimerIsDue()
		c.crashOnTimer(nil)
		c.assertChargeStuck(1, day)
		c.crashOnTimer(nil)
		c.runUntil(day, "late#1@15m0s", "late#2@16m0s", "charge#2@24h0m0s")
		require.IsType(t, mongostore.Timer{}, b.inspect(t, "o-1").Dead[0].Entry)
	},

	"LeaseScopeTimeoutIsNotACrash": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{}, "receipt")
		c.onEvent = func(mongostore.OutboxEntry) error {
			b.clock.Advance(time.Second)
			return nil
		}
		drain(t, c.relay)
		c.runUntil(time.Minute, "charge#1@0s", "receipt#1@1s")
	},

	"AStopCountsNoAttempt": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{StopTimeout: time.Millisecond})
		c.untilTimerIsDue()
		ctx, stop := context.WithCancel(t.Context())
		c.onTimer = func(ctx context.Context, _ mongostore.Timer) error {
			stop()
			<-ctx.Done()
			return ctx.Err()
		}
		require.NoError(t, c.relay.Run(ctx))
		c.onTimer = nil
		c.runUntil(day, "late#1@15m0s", "late#1@15m0s", "charge#2@24h0m0s")
	},

	"DeadLetteringTheEventEndsItsBackoff": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{}, "receipt")
		charge := b.outbox(t, 1)[0]
		c.onTimer = func(context.Context, mongostore.Timer) error { return b.store.Bury(t.Context(), charge, nil) }
		c.runUntil(3*day, "charge#1@0s", "late#1@15m0s", "receipt#1@15m0s")
	},

	"RequeueingTheEventRestartsItsCount": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{})
		charge := b.outbox(t, 1)[0]
		c.onTimer = func(context.Context, mongostore.Timer) error {
			assertNoError(t, b.store.Bury(t.Context(), charge, nil))
			_, err := b.store.Requeue(t.Context(), charge)
			return err
		}
		c.runUntil(time.Hour, "charge#1@0s", "late#1@15m0s", "charge#1@15m0s")
	},

	"DeadLetteringOneEntryKeepsTheOthersBackoff": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{}, "receipt")
		c.onTimer = func(context.Context, mongostore.Timer) error { return mongostore.RetryAfter(time.Hour, nil) }
		c.runUntil(time.Hour, "charge#1@0s", "late#1@15m0s")
		timer := b.inspect(t, "o-1").Timers[0]
		require.NoError(t, b.store.Bury(t.Context(), timer, nil))
		_, err := b.store.Requeue(t.Context(), timer)
		require.NoError(t, err)
		c.runUntil(90*time.Minute, "late#1@1h0m0s")
		require.NoError(t, b.store.Bury(t.Context(), b.outbox(t, 1)[0], nil))
		c.runUntil(2*time.Hour, "receipt#1@1h30m0s", "late#2@2h0m0s")
	},

	"AHungTimerIsReportedInPlaceOfTheEvent": func(t *testing.T, b *bundle) {
		c := b.checkout(t, mongostore.RelayConfig{StuckAfter: time.Second, LeaseFor: heartbeatLease})
		c.untilTimerIsDue()
		c.onTimer = func(ctx context.Context, timer mongostore.Timer) error {
			b.clock.Advance(time.Second)
			assert.Eventually(t, func() bool {
				page, err := b.store.Stuck(ctx, mongostore.StuckOptions{})
				return err == nil && slices.ContainsFunc(page.Items, func(s mongostore.Stuck) bool {
					return s.Entry.EntryID() == timer.EntryID() && !s.RunningSince.IsZero()
				})
			}, time.Minute, 50*time.Millisecond)
			return nil
		}
		c.runUntil(time.Hour, "late#1@15m0s")
		c.assertChargeStuck(1, day)
	},
}
