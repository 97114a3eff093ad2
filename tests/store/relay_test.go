package store_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseRelay tests ordered, at-least-once delivery, and how a relay starts and stops.
func exerciseRelay(t *testing.T, h *harness) {
	run(t, h.withIndexes, relayTests)
}

// deliveries records handler calls and relay events. If fail is set, the handlers return its result.
type deliveries struct {
	mu     sync.Mutex
	ids    []string
	events []mongostore.RelayEvent
	fail   func(e mongostore.Entry, attempt int) error
}

func (d *deliveries) record(e mongostore.Entry, attempt int) error {
	d.mu.Lock()
	d.ids = append(d.ids, e.EntryID())
	fail := d.fail
	d.mu.Unlock()
	if fail != nil {
		return fail(e, attempt)
	}
	return nil
}

func (d *deliveries) handlers() mongostore.Handlers {
	return mongostore.Handlers{
		Outbox: func(_ context.Context, e mongostore.OutboxEntry) error { return d.record(e, e.Attempt) },
		Spawn:  func(_ context.Context, e mongostore.SpawnEntry) error { return d.record(e, e.Attempt) },
		Timer:  func(_ context.Context, e mongostore.Timer) error { return d.record(e, e.Attempt) },
	}
}

func (d *deliveries) observe(e mongostore.RelayEvent) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.events = append(d.events, e)
}

func (d *deliveries) list() []string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Clone(d.ids)
}

// countEvents returns the number of relay events of a kind.
func (d *deliveries) countEvents(kind string) (n int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, e := range d.events {
		if e.What == kind {
			n++
		}
	}
	return n
}

func (b *bundle) relay(t *testing.T, d *deliveries, cfg mongostore.RelayConfig) *mongostore.Relay {
	t.Helper()
	cfg.Observe = d.observe
	if cfg.Backoff == nil {
		cfg.Backoff = func(int) time.Duration { return time.Second }
	}
	r, err := b.store.NewRelay(d.handlers(), cfg)
	require.NoError(t, err)
	return r
}

func drain(t *testing.T, r *mongostore.Relay) int {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	n, err := r.Drain(ctx)
	require.NoError(t, err)
	return n
}

var relayTests = tests{
	"DrainDeliversEverythingThatIsDueInOrder": func(t *testing.T, b *bundle) {
		var got deliveries
		for _, id := range numberedIDs("o-", 30) {
			b.create(t, id, b.allChanges("ev-1"))
		}
		r := b.relay(t, &got, mongostore.RelayConfig{})
		require.Equal(t, 30*5, drain(t, r))
		b.clock.Advance(time.Hour)
		require.Equal(t, 30*2, drain(t, r), "the timers")
		require.Zero(t, drain(t, r))
		byExecution := map[string][]string{}
		for _, id := range got.list() {
			kind, execution := "", ""
			for _, o := range numberedIDs("o-", 30) {
				for _, k := range []string{"spawn:", "outbox:", "timeout:"} {
					if len(id) > len(k+o) && id[:len(k+o)+1] == k+o+":" {
						kind, execution = k, o
					}
				}
			}
			byExecution[execution] = append(byExecution[execution], kind)
		}
		for id, kinds := range byExecution {
			require.Equal(t, []string{"spawn:", "spawn:", "outbox:", "outbox:", "outbox:", "timeout:", "timeout:"}, kinds, id)
		}
		st, err := b.store.Stats(t.Context())
		require.NoError(t, err)
		require.Zero(t, st)
		require.Equal(t, 30*7, got.countEvents("delivered"))
		claimed := map[string]bool{} // a prefetched lease may be released, and claimed again
		for _, e := range got.events {
			if e.What == "claimed" {
				claimed[e.ID] = true
			}
		}
		require.Len(t, claimed, 30*7)
	},

	"RunIsWokenByCommitsOfItsOwnProcess": func(t *testing.T, b *bundle) {
		delivered := make(chan string, 100)
		got := deliveries{fail: func(e mongostore.Entry, _ int) error { delivered <- e.EntryID(); return nil }}
		r := b.relay(t, &got, mongostore.RelayConfig{PollEvery: time.Hour})
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- r.Run(ctx) }()
		o := b.create(t, "o-1", emit("1"))
		for n := 2; n < 20; n++ {
			require.Equal(t, fmt.Sprintf("outbox:o-1:%d", n-1), <-delivered)
			b.commit(t, o, emit("more"))
		}
		<-delivered
		stop()
		require.NoError(t, <-ended)
	},

	"RunPollsForCommitsOfOtherProcesses": func(t *testing.T, b *bundle) {
		delivered := make(chan string, 100)
		got := deliveries{fail: func(e mongostore.Entry, _ int) error { delivered <- e.EntryID(); return nil }}
		r := b.relay(t, &got, mongostore.RelayConfig{PollEvery: 10 * time.Millisecond})
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- r.Run(ctx) }()
		other := b.newStore(t, func(*mongostore.Config) {})
		_, err := other.Commit(t.Context(), newOrder("o-1"), emit("1"))
		require.NoError(t, err)
		require.Equal(t, "outbox:o-1:1", <-delivered)
		require.ErrorIs(t, r.Run(t.Context()), mongostore.ErrInvalid, "the relay is already running")
		stop()
		require.NoError(t, <-ended)
		require.Zero(t, drain(t, r), "a stopped relay can run again")
	},

	"StopReleasesUnstartedLeasesAndWaitsForHandlers": func(t *testing.T, b *bundle) {
		begun, resume := make(chan bool, 100), make(chan bool)
		got := deliveries{fail: func(e mongostore.Entry, _ int) error { begun <- true; <-resume; return nil }}
		for _, id := range numberedIDs("o-", 6) {
			b.create(t, id, emit("1"))
		}
		r := b.relay(t, &got, mongostore.RelayConfig{Workers: 2})
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- r.Run(ctx) }()
		<-begun
		<-begun
		stop()
		require.Eventually(t, func() bool {
			st, err := b.store.Stats(t.Context())
			return err == nil && st.Leased == 2
		}, time.Minute, 5*time.Millisecond, "four are released at once")
		close(resume)
		require.NoError(t, <-ended)
		st, err := b.store.Stats(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, 4, st.Due)
		require.Zero(t, st.Leased)
		for _, l := range b.claim(t, 0) {
			require.Equal(t, 1, l.Attempt, "a release counts no attempt")
		}
	},

	"StopCancelsHandlersAfterStopTimeout": func(t *testing.T, b *bundle) {
		begun := make(chan bool, 1)
		var cause error
		b.create(t, "o-1", emit("1"))
		h := (&deliveries{}).handlers()
		h.Outbox = func(ctx context.Context, _ mongostore.OutboxEntry) error {
			begun <- true
			<-ctx.Done()
			cause = context.Cause(ctx)
			return ctx.Err()
		}
		r, err := b.store.NewRelay(h, mongostore.RelayConfig{StopTimeout: time.Millisecond})
		require.NoError(t, err)
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- r.Run(ctx) }()
		<-begun
		stop()
		require.NoError(t, <-ended)
		require.ErrorContains(t, cause, "StopTimeout has elapsed")
		require.Equal(t, 1, b.claimOnly(t).Attempt, "the lease was released")
	},

	"HeartbeatExtendsTheLeaseOfASlowHandler": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit("1"))
		begun, resume := make(chan bool, 1), make(chan bool)
		h := (&deliveries{}).handlers()
		h.Outbox = func(ctx context.Context, _ mongostore.OutboxEntry) error {
			begun <- true
			<-resume
			return context.Cause(ctx)
		}
		r, err := b.store.NewRelay(h, mongostore.RelayConfig{})
		require.NoError(t, err)
		done := make(chan int, 1)
		go func() { n, _ := r.Drain(t.Context()); done <- n }()
		<-begun
		b.requireRenewed(t, "o-1")
		close(resume)
		require.Equal(t, 1, <-done)
	},

	"RejectsInvalidConfig": func(t *testing.T, b *bundle) {
		h := (&deliveries{}).handlers()
		for field, cfg := range map[string]mongostore.RelayConfig{
			"RelayConfig.Workers": {Workers: -1}, "RelayConfig.Batch": {Batch: -1}, "RelayConfig.LeaseFor": {LeaseFor: -1},
			"RelayConfig.PollEvery": {PollEvery: -1}, "RelayConfig.StopTimeout": {StopTimeout: -1},
		} {
			_, err := b.store.NewRelay(h, cfg)
			requireInvalid(t, err, field)
		}
		for _, d := range []time.Duration{400 * 24 * time.Hour, time.Millisecond} {
			_, err := b.store.NewRelay(h, mongostore.RelayConfig{LeaseFor: d})
			requireInvalid(t, err, "RelayConfig.LeaseFor")
		}
		for _, cfg := range []mongostore.RelayConfig{{Workers: 10_001}, {Batch: 1 << 40}} {
			_, err := b.store.NewRelay(h, cfg)
			requireInvalid(t, err, "RelayConfig.Workers and Batch")
		}
		require.NoError(t, mongostore.Permanent(nil))
		require.Error(t, mongostore.RetryAfter(time.Second, nil))
		for field, change := range map[string]func(*mongostore.Handlers){
			"Handlers.Outbox": func(h *mongostore.Handlers) { h.Outbox = nil }, "Handlers.Spawn": func(h *mongostore.Handlers) { h.Spawn = nil },
			"Handlers.Timer": func(h *mongostore.Handlers) { h.Timer = nil },
		} {
			other := h
			change(&other)
			_, err := b.store.NewRelay(other, mongostore.RelayConfig{})
			requireInvalid(t, err, field)
		}
		events := b.newStore(t, func(cfg *mongostore.Config) { cfg.RelayKinds = mongostore.KindOutbox })
		_, err := events.NewRelay(mongostore.Handlers{Outbox: h.Outbox}, mongostore.RelayConfig{})
		require.NoError(t, err)
	},

	"DrainReturnsTheErrorThatEndedIt": func(t *testing.T, b *bundle) {
		begun, resume := make(chan bool, 1), make(chan bool)
		got := deliveries{fail: func(mongostore.Entry, int) error { begun <- true; <-resume; return nil }}
		b.create(t, "o-1", emit("x"))
		r := b.relay(t, &got, mongostore.RelayConfig{})
		done := make(chan error, 1)
		go func() { _, err := r.Drain(t.Context()); done <- err }()
		<-begun
		_, err := r.Drain(t.Context())
		requireInvalid(t, err, "Relay")
		close(resume)
		require.NoError(t, <-done)

		ended, cancel := context.WithCancel(t.Context())
		cancel()
		_, err = r.Drain(ended)
		require.ErrorIs(t, err, context.Canceled)

		client := b.server.Client(t)
		gone, err := b.newStoreOn(t, client, func(*mongostore.Config) {}).NewRelay(got.handlers(), mongostore.RelayConfig{})
		require.NoError(t, err)
		require.NoError(t, client.Disconnect(t.Context()))
		_, err = gone.Drain(t.Context())
		require.ErrorIs(t, err, mongo.ErrClientDisconnected)
	},

	"LocalCommitsDoNotStarveOtherProcesses": func(t *testing.T, b *bundle) {
		got := make(chan string, 10_000)
		d := deliveries{fail: func(e mongostore.Entry, _ int) error { got <- e.EntryID(); return nil }}
		stop := runInBackground(t, b.relay(t, &d, mongostore.RelayConfig{}))
		defer stop()
		other := b.newStore(t, func(*mongostore.Config) {})
		ctx, quiet := context.WithCancel(t.Context())
		defer quiet()
		busy := make(chan bool)
		go func() {
			defer close(busy)
			for i := 0; ctx.Err() == nil; i++ {
				_, _ = b.store.Commit(ctx, newOrder(fmt.Sprintf("own-%d", i)), emit("x"))
				<-time.After(10 * time.Millisecond)
			}
		}()
		_, err := other.Commit(t.Context(), newOrder("foreign"), emit("x"))
		require.NoError(t, err)
		for timeout := time.After(time.Minute); ; {
			select {
			case id := <-got:
				if strings.HasPrefix(id, "outbox:foreign:") {
					quiet()
					<-busy
					return
				}
			case <-timeout:
				require.Fail(t, "never delivered")
			}
		}
	},

	"RunEndsInTheMiddleOfABacklog": func(t *testing.T, b *bundle) {
		for _, id := range numberedIDs("o-", 200) {
			b.create(t, id, emit("x"))
		}
		begun := make(chan bool, 1000)
		d := deliveries{fail: func(mongostore.Entry, int) error { begun <- true; return nil }}
		ctx, cancel := context.WithCancel(t.Context())
		r := b.relay(t, &d, mongostore.RelayConfig{Batch: 1, Workers: 1})
		ended := make(chan error, 1)
		go func() { ended <- r.Run(ctx) }()
		<-begun
		cancel()
		require.NoError(t, <-ended)
		require.Less(t, len(d.list()), 100)
		require.NoError(t, r.Run(ctx), "the context is already cancelled")
		require.Less(t, len(d.list()), 100)
	},

	"CommitToALeasedExecutionIsDeliveredWithoutAPoll": func(t *testing.T, b *bundle) {
		begun, resume, second := make(chan bool, 1), make(chan bool), make(chan bool, 1)
		d := deliveries{fail: func(e mongostore.Entry, _ int) error {
			if e.(mongostore.OutboxEntry).Seq > 1 {
				second <- true
				return nil
			}
			begun <- true
			<-resume
			return nil
		}}
		stop := runInBackground(t, b.relay(t, &d, mongostore.RelayConfig{PollEvery: time.Hour}))
		defer stop()
		o := b.create(t, "o-1", emit("x"))
		<-begun
		b.commit(t, o, emit("y"))
		close(resume)
		select {
		case <-second:
		case <-time.After(time.Minute):
			require.Fail(t, "the second event was never delivered")
		}
	},

	"RejectedSecondRunDoesNotAffectTheFirst": func(t *testing.T, b *bundle) {
		got := make(chan bool, 10)
		d := deliveries{fail: func(mongostore.Entry, int) error { got <- true; return nil }}
		r := b.relay(t, &d, mongostore.RelayConfig{PollEvery: time.Hour})
		stop := runInBackground(t, r)
		defer stop()
		b.create(t, "o-1", emit("x"))
		<-got
		require.ErrorIs(t, r.Run(t.Context()), mongostore.ErrInvalid)
		b.create(t, "o-2", emit("x"))
		<-got
	},

	"AStoppedRelayHoldsItsLeaseUntilTheHandlerHasEnded": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit("1"))
		ctx, stop := context.WithCancel(t.Context())
		cancelled, finish := make(chan bool), make(chan bool)
		h := (&deliveries{}).handlers()
		h.Outbox = func(ctx context.Context, _ mongostore.OutboxEntry) error {
			stop()
			<-ctx.Done()
			close(cancelled)
			<-finish
			return ctx.Err()
		}
		r, err := b.store.NewRelay(h, mongostore.RelayConfig{StopTimeout: time.Millisecond})
		require.NoError(t, err)
		ended := make(chan error, 1)
		go func() { ended <- r.Run(ctx) }()
		<-cancelled
		b.requireRenewed(t, "o-1")
		close(finish)
		require.NoError(t, <-ended)
		b.claimOnly(t)
	},
}

// requireRenewed waits for the heartbeat to extend a lease of 30 s, then moves the clock past the
// lease's former end. Nothing may be claimable then.
func (b *bundle) requireRenewed(t *testing.T, id string) {
	t.Helper()
	until := b.inspect(t, id).LeasedUntil
	b.clock.Advance(20 * time.Second)
	require.Eventually(t, func() bool { return b.inspect(t, id).LeasedUntil.After(until) }, mongotest.Timeout, 100*time.Millisecond)
	b.clock.Advance(20 * time.Second)
	require.Empty(t, b.claim(t, 1))
}

// runInBackground runs r in a goroutine. stop cancels Run and waits for it to return.
func runInBackground(t *testing.T, r *mongostore.Relay) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- r.Run(ctx) }()
	return func() {
		cancel()
		select {
		case err := <-ended:
			require.NoError(t, err)
		case <-time.After(time.Minute):
			require.Fail(t, "Run did not return")
		}
	}
}
