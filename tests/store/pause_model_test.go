package store_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var pauseModelTests = tests{
	"HoldUnderRandomRemedies": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		m := &remedyModel{bundle: b, t: t, random: rand.New(rand.NewPCG(mongotest.Seed(t), 0)), undelivered: map[string]bool{}}
		m.relay = newRelay(t, b.store, mongostore.RelayConfig{TimersPassBackoff: true, GiveUpAfter: -1, MaxAttempts: -1}, m.handle)
		b.create(t, "o")
		defer func() {
			if t.Failed() {
				t.Log(m.history[max(0, len(m.history)-30):], b.doc(t, "o").Lookup("lease"))
			}
		}()
		for range mongotest.EnvInt(t, "MONGOSTORE_TEST_STEPS", 200) {
			m.step()
			if m.check(); t.Failed() {
				return
			}
		}
		m.finish()
	},
}

// remedyModel applies random calls to the execution "o", and tracks when it may be delivered.
type remedyModel struct {
	*bundle
	t       *testing.T
	random  *rand.Rand
	relay   *mongostore.Relay
	history []string

	isPaused, isFinishing bool
	undelivered           map[string]bool   // by entry ID
	held                  *mongostore.Lease // from Claim, and not finished
	interruptedUntil      time.Time
	handlerToken          string
}

func (m *remedyModel) step() {
	steps := []struct {
		name string
		run  func()
	}{
		{"emit", m.emit}, {"arm", m.arm}, {"claim", m.claimLease}, {"finish", m.finishLease}, {"drain", m.drain}, {"drain", m.drain},
		{"pause", m.pause}, {"resume", m.resume}, {"resume", m.resume}, {"retry", m.retryNow}, {"interrupt", m.interrupt},
		{"bury", m.bury}, {"requeue", m.requeue}, {"adopt", func() { m.adopt(m.t) }},
		{"wait", func() { m.clock.Advance(10 * time.Second) }}, {"sleep", func() { m.clock.Advance(20 * time.Minute) }},
	}
	step := steps[m.random.IntN(len(steps))]
	m.history = append(m.history, step.name)
	step.run()
}

func (m *remedyModel) emit() {
	m.commit(m.t, m.load(m.t, "o"), emit("x"))
	m.recordPending()
}

func (m *remedyModel) arm() {
	m.commit(m.t, m.load(m.t, "o"), timerChanges(mongostore.TimerOp{Path: fmt.Sprint("t", len(m.history)), FireAt: m.clock.Now().Add(time.Minute)}))
	m.recordPending()
}

func (m *remedyModel) recordPending() {
	in := m.inspect(m.t, "o")
	for _, e := range modelEntries(in.Outbox, in.Timers) {
		if _, isKnown := m.undelivered[e.EntryID()]; !isKnown {
			m.undelivered[e.EntryID()] = true
		}
	}
}

func modelEntries(events []mongostore.OutboxEntry, timers []mongostore.Timer) (all []mongostore.Entry) {
	for _, e := range events {
		all = append(all, e)
	}
	for _, e := range timers {
		all = append(all, e)
	}
	return all
}

func (m *remedyModel) assertMayClaim() {
	assert.False(m.t, m.isPaused, "claimed during a pause")
	assert.False(m.t, m.clock.Now().Before(m.interruptedUntil), "claimed before an interrupted lease would have expired")
	assert.False(m.t, m.held != nil && m.clock.Now().Before(m.held.Until), "claimed during a lease")
	m.held = nil
}

func (m *remedyModel) claimLease() {
	for _, l := range m.claim(m.t, 0) {
		m.assertMayClaim()
		m.held = l
	}
}

func (m *remedyModel) finishLease() {
	switch {
	case m.held == nil:
	case m.random.IntN(2) == 0:
		require.NoError(m.t, m.store.Retry(m.t.Context(), m.held, time.Hour, errReceiverDown))
	default:
		require.NoError(m.t, m.store.Complete(m.t.Context(), m.held))
		for _, e := range modelEntries(m.held.Outbox, m.held.Timers) {
			m.undelivered[e.EntryID()] = false
		}
	}
	m.held = nil
}

func (m *remedyModel) drain() { drain(m.t, m.relay) }

func (m *remedyModel) handle(_ context.Context, e mongostore.Entry) error {
	var token string
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		token = e.Token
	case mongostore.Timer:
		token = e.Token
	}
	if token != m.handlerToken {
		m.handlerToken = token
		m.assertMayClaim()
	}
	if !m.isFinishing {
		outcome := m.random.IntN(8)
		m.history = append(m.history, fmt.Sprint(e.EntryID(), "=", outcome))
		switch outcome {
		case 0:
			m.interrupt()
			return errReceiverDown
		case 1:
			m.pause()
		case 2, 3, 4:
			return mongostore.RetryAfter(time.Hour, errReceiverDown)
		}
	}
	m.undelivered[e.EntryID()] = false
	return nil
}

func (m *remedyModel) change(call scheduleChange) bool {
	changed, err := call(m.t.Context(), "o")
	assert.NoError(m.t, err)
	return changed
}

func (m *remedyModel) pause() {
	assert.Equal(m.t, !m.isPaused, m.change(m.store.Pause))
	m.isPaused = true
}

func (m *remedyModel) resume() {
	if assert.Equal(m.t, m.isPaused, m.change(m.store.Resume)); m.isPaused {
		m.isPaused = false
		m.assertNoBackoff()
	}
}

func (m *remedyModel) retryNow() {
	if m.change(m.store.RetryNow) {
		m.interruptedUntil = time.Time{}
		m.assertNoBackoff()
	}
}

func (m *remedyModel) assertNoBackoff() {
	if stuck := m.inspect(m.t, "o").Stuck; stuck != nil && stuck.LeasedUntil.IsZero() {
		assert.False(m.t, stuck.RetryAt.After(m.interruptedUntil), "a backoff remains")
	}
}

func (m *remedyModel) interrupt() {
	until := m.inspect(m.t, "o").LeasedUntil
	if assert.Equal(m.t, until.After(m.clock.Now()), m.change(m.store.Interrupt)); until.After(m.clock.Now()) {
		m.held, m.interruptedUntil = nil, until
	}
}

func (m *remedyModel) bury() {
	in := m.inspect(m.t, "o")
	if pending := modelEntries(in.Outbox, in.Timers); len(pending) > 0 {
		require.NoError(m.t, m.store.Bury(m.t.Context(), pending[0], nil))
	}
}

func (m *remedyModel) requeue() {
	for _, letter := range m.inspect(m.t, "o").Dead {
		_, err := m.store.Requeue(m.t.Context(), letter.Entry)
		require.NoError(m.t, err)
	}
}

func (m *remedyModel) check() {
	stats, err := m.store.Stats(m.t.Context())
	require.NoError(m.t, err)
	assert.Equal(m.t, m.isPaused, stats.Paused == 1, "Stats.Paused")
	assert.Equal(m.t, m.isPaused, len(m.list(m.t, mongostore.ListOptions{Paused: true})) == 1, "ListOptions.Paused")
	repaired, err := m.store.Repair(m.t.Context(), "o")
	require.NoError(m.t, err)
	assert.Empty(m.t, repaired, "fields repaired in a healthy document")
}

func (m *remedyModel) finish() {
	m.isFinishing = true
	m.resume()
	m.requeue()
	m.clock.RunFor(m.t, 3*time.Hour, m.relay)
	for id, isUndelivered := range m.undelivered {
		assert.False(m.t, isUndelivered, id)
	}
}
