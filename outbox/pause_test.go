package outbox_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// operator returns a store of another process than the bundle's workers.
func (b *bundle) operator(t testing.TB) *outbox.Store {
	t.Helper()
	return b.newStore(t, b.client)
}

func (b *bundle) pause(t testing.TB, handler string) {
	t.Helper()
	changed, err := b.operator(t).PauseHandler(t.Context(), handler, "down")
	require.NoError(t, err)
	require.True(t, changed)
}

func (b *bundle) resume(t testing.TB, handler string) {
	t.Helper()
	changed, err := b.operator(t).ResumeHandler(t.Context(), handler)
	require.NoError(t, err)
	require.True(t, changed)
}

func (b *bundle) pauses(t testing.TB) []outbox.Pause {
	t.Helper()
	pauses, err := b.store.PausedHandlers(t.Context())
	require.NoError(t, err)
	return pauses
}

// runLarge is like run, for tests that the quick suite leaves out.
func runLarge(t *testing.T, all tests) {
	mongotest.SkipIfShort(t, "sends many commands")
	run(t, all)
}

func TestPauseHoldsBackOneHandlerAndKeepsItsOrder(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	var shipping, mail recorder
	bus := b.worker(t, "shipping", shipping.handle)
	subscribe(t, bus, "mail", mail.handle, outbox.SubscribeOptions{})
	b.publish(t, bus, outbox.PublishOptions{Key: "k"}, placed{Order: "1"})
	b.pause(t, "shipping")
	b.publish(t, bus, outbox.PublishOptions{Key: "k"}, placed{Order: "2"}, placed{Order: "3"})
	require.Equal(t, 3, drain(t, bus))
	require.Empty(t, shipping.list())
	require.Equal(t, []outbox.Pause{{Name: "shipping", Reason: "down", Since: b.clock.Now().UTC()}}, b.pauses(t))

	b.resume(t, "shipping")
	require.Equal(t, 3, drain(t, bus))
	require.Equal(t, []string{"1", "2", "3"}, shipping.list())
	require.Empty(t, b.pauses(t))
}

func TestPauseMethods(t *testing.T) { runLarge(t, pauseMethodTests) }

var pauseMethodTests = tests{
	"RepeatsChangeNothing_AndTextStaysText": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "", "z", "$handlers"))
		since := b.clock.Now().UTC()
		for _, handler := range []string{"z", "$handlers"} {
			changed, err := b.store.ResumeHandler(t.Context(), handler)
			require.NoError(t, err)
			require.False(t, changed)
			_, err = b.store.PauseHandler(t.Context(), handler, "$$NOW")
			require.NoError(t, err)
		}
		b.clock.Advance(time.Hour)
		changed, err := b.store.PauseHandler(t.Context(), "z", "again")
		require.NoError(t, err)
		require.False(t, changed)
		want := []outbox.Pause{{Name: "$handlers", Reason: "$$NOW", Since: since}, {Name: "z", Reason: "$$NOW", Since: since}}
		require.Equal(t, want, b.pauses(t))
		require.Empty(t, b.claim(t, 10, "z", "$handlers"))

		b.resume(t, "$handlers")
		changed, err = b.store.ResumeHandler(t.Context(), "$handlers")
		require.NoError(t, err)
		require.False(t, changed)
		require.Equal(t, want[1:], b.pauses(t))
	},

	"BadInput": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "", "shipping"))
		inTxn, _ := b.begin(t)
		for _, c := range []struct {
			ctx                    context.Context //nolint:containedctx // an input of the call
			handler, reason, field string
		}{
			{t.Context(), "", "", "handler"}, {t.Context(), "a:b", "", "handler"}, {inTxn, "shipping", "", "ctx"},
			{t.Context(), "shipping", "\xff", "reason"}, {t.Context(), "shipping", strings.Repeat("x", 1001), "reason"},
		} {
			_, err := b.store.PauseHandler(c.ctx, c.handler, c.reason)
			require.Equal(t, c.field, invalidField(err))
			if c.field != "reason" {
				_, err = b.store.ResumeHandler(c.ctx, c.handler)
				require.Equal(t, c.field, invalidField(err))
			}
		}
		for _, misspelt := range []string{"shippin", "shippingg"} {
			_, err := b.store.PauseHandler(t.Context(), misspelt, "")
			require.ErrorIs(t, err, mongostore.ErrNotFound)
			_, err = b.store.ResumeHandler(t.Context(), misspelt)
			require.ErrorIs(t, err, mongostore.ErrNotFound)
		}
		require.Empty(t, allDocs(t, b.keys))
	},

	"OfManyOperatorsExactlyOneChangesEachHandler": func(t *testing.T, b *bundle) {
		handlers := []string{"a", "b"}
		b.append(t, msg("e", "", handlers...))
		countChanges := func(change func(ctx context.Context, handler string) (bool, error)) int64 {
			var changes atomic.Int64
			errs := make([]error, 8)
			mongotest.Concurrently(len(errs), func(i int) {
				var changed bool
				changed, errs[i] = change(t.Context(), handlers[i%2])
				if changed {
					changes.Add(1)
				}
			})
			require.NoError(t, errors.Join(errs...))
			return changes.Load()
		}
		pause := func(ctx context.Context, handler string) (bool, error) { return b.store.PauseHandler(ctx, handler, "") }
		require.EqualValues(t, 2, countChanges(pause))
		require.Len(t, b.pauses(t), 2)
		require.EqualValues(t, 2, countChanges(b.store.ResumeHandler))
		require.Empty(t, b.pauses(t))
	},

	"RecordingKeepsAPause_AndRetiringEndsIt": func(t *testing.T, b *bundle) {
		bus := b.worker(t, "h", noopHandler[placed])
		b.pause(t, "h")
		require.NoError(t, bus.RecordNow(t.Context()))
		require.Len(t, b.pauses(t), 1)
		b.clock.Advance(time.Hour)
		b.store.SkipRetirementDelay()
		_, err := b.store.RetireHandler(t.Context(), "h")
		require.NoError(t, err)
		require.Empty(t, b.pauses(t))
	},

	"APausedBacklogIsNeitherDueNorStuck": func(t *testing.T, b *bundle) {
		b.append(t, msg("failed", ""))
		require.NoError(t, b.store.Retry(t.Context(), b.claimOne(t), time.Hour, errors.New("down")))
		b.append(t, msgs("e", "k", 2)...)
		b.pause(t, "h")
		stats, err := b.store.Backlog(t.Context())
		require.NoError(t, err)
		require.Equal(t, outbox.Stats{Pending: 2, Waiting: 1, Paused: 2}, stats)
		queries := admin.ForOutbox(b.store)
		active, err := queries.Active(t.Context(), "h", 10)
		require.NoError(t, err)
		require.Equal(t, admin.ActiveCounts{Paused: 1, Later: 1}, active)
		failure, err := queries.OldestFailure(t.Context())
		require.NoError(t, err)
		require.Zero(t, failure)
		bus := b.program(t)
		subscribe(t, bus, "h", noopHandler[placed], outbox.SubscribeOptions{})
		pending, err := admin.ForBus(bus).Pending(t.Context())
		require.NoError(t, err)
		require.Empty(t, pending)

		b.resume(t, "h")
		stats, err = b.store.Backlog(t.Context())
		require.NoError(t, err)
		require.Equal(t, outbox.Stats{Pending: 2, Waiting: 1, Due: 1, BackingOff: 1, OldestDue: b.clock.Now().UTC()}, stats)
		failure, err = queries.OldestFailure(t.Context())
		require.NoError(t, err)
		require.Equal(t, "h:failed", failure.ID)
	},
}

func TestPausedWorkers(t *testing.T) { runLarge(t, pausedWorkerTests) }

var pausedWorkerTests = tests{
	"ClaimChangesNoPausedDelivery_AndServesTheOthers": func(t *testing.T, b *bundle) {
		b.append(t, append(msgs("unordered", "", 30), msgs("ordered", "k", 2)...)...)
		b.clock.Advance(time.Second)
		b.append(t, msg("e", "", "g"))
		b.pause(t, "h")
		before := []any{b.doc(t, "h:unordered-0"), b.doc(t, "h:ordered-0")}
		require.Equal(t, []string{"g:e"}, idsOf(b.claim(t, 5, "h", "g")))
		require.Equal(t, before, []any{b.doc(t, "h:unordered-0"), b.doc(t, "h:ordered-0")})
	},

	"ARunningBusStopsAndContinues": func(t *testing.T, b *bundle) {
		for name, opts := range map[string]outbox.SubscribeOptions{"plain": {}, "transactional": {Transactional: true}} {
			var got, control recorder
			b.store.SetWallClock(b.clock.Now)
			bus := b.newBus(t, outbox.BusConfig{PollEvery: 20 * time.Millisecond})
			subscribe(t, bus, name, func(ctx context.Context, e outbox.Event[placed]) error {
				assert.Equal(t, 1, e.Attempt)
				return got.handle(ctx, e)
			}, opts)
			subscribe(t, bus, name+" control", control.handle, outbox.SubscribeOptions{})
			stop := startBus(t, bus)
			b.publish(t, bus, outbox.PublishOptions{Key: "k"}, placed{Order: "before"})
			eventually(t, func() bool { return len(got.list()) == 1 }, "the first event is handled")
			b.pause(t, name)
			b.clock.Advance(time.Second)
			b.publish(t, bus, outbox.PublishOptions{Key: "k"}, orders(5)...)
			eventually(t, func() bool { return len(control.list()) == 6 }, "the other handler goes on")
			require.Len(t, got.list(), 1)
			b.resume(t, name)
			b.clock.Advance(time.Second)
			eventually(t, func() bool { return len(got.list()) == 6 }, "the handler continues")
			require.Equal(t, []string{"before", "0", "1", "2", "3", "4"}, got.list())
			stop()
		}
	},

	"AClaimedDeliveryDoesNotBegin": func(t *testing.T, b *bundle) {
		var claims recorder
		var calls atomic.Int64
		s := b.operator(t)
		s.SetWallClock(b.clock.Now)
		pauseOnce := func() { // between the claim and the call
			if _, err := b.store.PauseHandler(t.Context(), "h", ""); assert.NoError(t, err) {
				b.clock.Advance(time.Second)
			}
		}
		bus := newBusOn(t, s, outbox.BusConfig{Observe: func(e mongostore.RelayEvent) {
			claims.observe(e)
			if e.What == "claimed" && len(claims.eventsOf("claimed")) == 2 {
				pauseOnce()
			}
		}})
		subscribe(t, bus, "h", func(context.Context, outbox.Event[placed]) error {
			if calls.Add(1) == 1 {
				assert.NoError(t, s.Transaction(t.Context(), func(ctx context.Context) error {
					return bus.Publish(ctx, outbox.PublishOptions{ID: "second"}, placed{})
				}))
			}
			return nil
		}, outbox.SubscribeOptions{MaxAttempts: 1})
		b.publish(t, bus, outbox.PublishOptions{ID: "first"}, placed{})
		require.Equal(t, 1, drain(t, bus))
		require.Len(t, claims.eventsOf("claimed"), 2)
		require.Equal(t, "pending", b.status(t, "h:second"))
		require.Zero(t, b.doc(t, "h:second").Lookup("attempts").AsInt64())
		b.resume(t, "h")
		require.Equal(t, 1, drain(t, bus))
	},

	"APauseDoesNotCountTowardsGivingUp": func(t *testing.T, b *bundle) {
		bus := b.program(t)
		fail := func(context.Context, outbox.Event[placed]) error { return errors.New("down") }
		subscribe(t, bus, "h", fail, outbox.SubscribeOptions{MaxAttempts: 1, GiveUpAfter: time.Hour})
		b.publish(t, bus, outbox.PublishOptions{ID: "e"}, placed{})
		for range 3 { // the first pause precedes the first failure, so it must not extend the time either
			b.pause(t, "h")
			b.clock.Advance(24 * time.Hour)
			b.resume(t, "h")
			drain(t, bus)
			require.Equal(t, "pending", b.status(t, "h:e"))
			b.clock.Advance(20 * time.Minute)
		}
		drain(t, bus)
		require.Equal(t, "dead", b.status(t, "h:e"))
	},

	"ThePausesAreReadOnlyForWork_OnceASecond": func(t *testing.T, b *bundle) {
		s, sent := b.monitoredStore(t)
		claim := func() {
			_, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}, Limit: 1})
			require.NoError(t, err)
		}
		claim()
		require.Zero(t, countRecordReads(sent))
		b.append(t, msgs("e", "", 6)...)
		for seconds := range 2 {
			for range 3 {
				claim()
			}
			require.Equal(t, seconds+1, countRecordReads(sent))
			b.clock.Advance(time.Second)
		}
	},
}
