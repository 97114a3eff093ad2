package store_test

import (
	"context"
	"log/slog"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// hungRelay is a running relay whose handler hangs at the second of three events of the execution "o".
type hungRelay struct {
	*bundle
	log     mongotest.LogBuffer
	entry   mongostore.OutboxEntry
	began   time.Time
	unblock func()
}

func startHungRelay(t *testing.T, b *bundle, stuckAfter time.Duration) *hungRelay {
	t.Helper()
	entered, blocked := make(chan mongostore.OutboxEntry, 10), make(chan struct{})
	h := &hungRelay{bundle: b, began: b.clock.Now(), unblock: sync.OnceFunc(func() { close(blocked) })}
	b.store = b.newStore(t, func(c *mongostore.Config) {
		c.Logger = slog.New(slog.NewTextHandler(&h.log, &slog.HandlerOptions{Level: slog.LevelWarn}))
	})
	b.create(t, "o", emit("before", "hangs", "after"))
	r, err := b.store.NewRelay(handleAll(func(_ context.Context, e mongostore.Entry) error {
		if e := e.(mongostore.OutboxEntry); string(e.Event) == `"hangs"` {
			entered <- e
			<-blocked
		}
		return nil
	}), mongostore.RelayConfig{Workers: 1, LeaseFor: heartbeatLease, PollEvery: time.Hour, StuckAfter: stuckAfter})
	require.NoError(t, err)
	t.Cleanup(runInBackground(t, r))
	t.Cleanup(h.unblock)
	select {
	case h.entry = <-entered:
	case <-time.After(mongotest.Timeout):
		require.FailNow(t, "the handler was not called")
	}
	return h
}

// advance moves the clock, and waits for the next renewal of the lease.
func (h *hungRelay) advance(t *testing.T, by time.Duration) {
	t.Helper()
	until := h.clock.Advance(by).Add(heartbeatLease)
	require.Eventually(t, func() bool { return h.inspect(t, "o").LeasedUntil.Equal(until) }, mongotest.Timeout, 20*time.Millisecond)
}

func (h *hungRelay) awaitStats(t *testing.T, want mongostore.Stats) {
	t.Helper()
	require.Eventually(t, func() bool {
		got, err := h.store.Stats(t.Context())
		return err == nil && got == want
	}, mongotest.Timeout, 20*time.Millisecond, "Stats never became %+v", want)
}

// requireUnreportedAfter advances the clock by elapsed and checks that the handler is not reported as stuck.
// It waits for two lease renewals, so that the first has taken effect.
func (h *hungRelay) requireUnreportedAfter(t *testing.T, elapsed time.Duration) {
	t.Helper()
	h.advance(t, elapsed-time.Second)
	h.advance(t, time.Second)
	require.Empty(t, h.stuck(t, 10))
	require.NotContains(t, h.log.String(), h.entry.EntryID())
}

var longRunningTests = tests{
	"AHungHandlerIsReportedByDefault": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		h := startHungRelay(t, b, 0)
		h.requireUnreportedAfter(t, 5*time.Minute-time.Second)
		h.advance(t, time.Second)
		h.awaitStats(t, mongostore.Stats{Pending: 1, Leased: 1, LongRunning: 1})
		stuck := b.stuck(t, 10)
		require.Len(t, stuck, 1)
		require.Equal(t, h.entry.EntryID(), stuck[0].Entry.EntryID())
		require.Equal(t, h.began, stuck[0].RunningSince)

		h.unblock()
		h.awaitStats(t, mongostore.Stats{})
		require.Empty(t, b.stuck(t, 10))
		require.Contains(t, h.log.String(), h.entry.EntryID())
	},

	"ANegativeStuckAfterReportsNoHungHandler": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		startHungRelay(t, b, -1).requireUnreportedAfter(t, 6*time.Hour)
	},
}
