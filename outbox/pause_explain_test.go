package outbox_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// insertBacklog stores n due deliveries of a handler, without their events.
func (b *bundle) insertBacklog(t testing.TB, handler string, n int) {
	t.Helper()
	docs := make([]any, n)
	for i := range docs {
		id := fmt.Sprint("backlog-", i)
		docs[i] = kv("_id", handler+":"+id, "event_id", id, "handler", handler, "status", "pending", "attempts", int64(0),
			"available_at", b.clock.Now(), "due_at", b.clock.Now())
	}
	_, err := b.deliveries.InsertMany(t.Context(), docs)
	require.NoError(t, err)
}

// examined returns the index keys and documents that the recorded commands examine in all, and resets the record.
func (b *bundle) examined(t testing.TB, sent *mongotest.Commands) (keys, docs int64) {
	t.Helper()
	for _, c := range sent.Commands() {
		if c.Name != "find" && c.Name != "aggregate" && c.Name != "update" && c.Name != "findAndModify" {
			continue
		}
		for _, statement := range splitStatements(t, c) {
			totals := mongotest.Explain(t, b.db, statement)
			require.False(t, totals.CollectionScan(), "%.600s", statement)
			keys += totals.KeysExamined
			docs += totals.DocsExamined
		}
	}
	sent.Reset()
	return keys, docs
}

// With -v, this test logs the time of each call, and the keys and documents that it examines.
func TestPauseCostsTheSameForAnyBacklog(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores many documents")
	for _, backlog := range []int{1000, 10_000, 100_000} {
		b := newFreshBundle(t)
		b.insertBacklog(t, "carrier", backlog)
		b.clock.Advance(time.Second)
		b.append(t, msgs("e", "", 3, "mail")...)
		s, sent := b.monitoredStore(t)
		measure := func(name string, limit int64, do func() error) {
			began := time.Now()
			require.NoError(t, do(), name)
			took := time.Since(began)
			keys, docs := b.examined(t, sent)
			t.Logf("backlog %d: %s took %s, and examined %d keys and %d documents", backlog, name, took, keys, docs)
			require.LessOrEqual(t, max(keys, docs), limit, name)
		}
		claim := func() error {
			ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"carrier", "mail"}, Limit: 1})
			require.Equal(t, "mail", ds[0].Handler)
			return err
		}
		measure("PausedHandlers", 1, func() error { _, err := s.PausedHandlers(t.Context()); return err })
		measure("PauseHandler", 5, func() error { _, err := s.PauseHandler(t.Context(), "carrier", ""); return err })
		measure("the claim that notices the pause", 30, claim)
		measure("a later claim", 15, claim)
		measure("ResumeHandler", 5, func() error { _, err := s.ResumeHandler(t.Context(), "carrier"); return err })
	}
}

func TestABusStopsPollingAPausedBacklog(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	b := newFreshBundle(t)
	b.insertBacklog(t, "carrier", 100)
	b.pause(t, "carrier")
	s, sent := b.monitoredStore(t)
	bus := newBusOn(t, s, outbox.BusConfig{PollEvery: time.Millisecond})
	subscribe(t, bus, "carrier", noopHandler[placed], outbox.SubscribeOptions{})
	subscribe(t, bus, "mail", noopHandler[placed], outbox.SubscribeOptions{})
	startBus(t, bus)
	eventually(t, func() bool {
		commands := sent.Commands()
		if len(commands) < 20 {
			return false
		}
		sent.Reset()
		return !strings.Contains(fmt.Sprint(commands), "carrier") && !strings.Contains(fmt.Sprint(commands), "outbox_keys")
	}, "only the other handler is polled")
}
