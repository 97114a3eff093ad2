package store_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// testRelayModel drains random work. Between drains and inside handlers, operators dead-letter, requeue,
// discard and delete, timers are rearmed, and the counters are restored. No process crashes, so every entry
// must succeed exactly once unless an operator has removed it.
func testRelayModel(t *testing.T, b *bundle) {
	mongotest.SkipIfShort(t, "sends many commands")
	rnd := rand.New(rand.NewPCG(mongotest.Seed(t), 2))
	m := &relayModel{bundle: b, t: t, rnd: rnd, ledger: map[string]*account{}, actionCounts: map[string]int{}}
	var proxy *mongotest.Proxy
	m.relayStore, proxy = b.newProxiedStore(t, func(*mongostore.Config) {})
	proxy.OnRequest(mongotest.Always(mongotest.Delay(10*time.Millisecond), "update")) // lets acks share commands
	r, err := m.relayStore.NewRelay(handleAll(m.handle), mongostore.RelayConfig{Workers: 1, MaxAttempts: -1})
	require.NoError(t, err)
	for range max(b.rounds(t, mongotest.EnvInt(t, "MONGOSTORE_TEST_STEPS", 400)), 150) / 10 {
		for range 6 {
			m.commit(m.anyID())
		}
		m.interfere(m.anyID())
		drain(t, r)
		b.clock.Advance(time.Minute)
	}
	m.alwaysSucceed = true
	for _, letter := range b.deadLetters(t, mongostore.DeadLetterOptions{}) {
		_, err := b.store.Requeue(t.Context(), letter.Entry)
		require.NoError(t, err)
	}
	drain(t, r)
	t.Logf("%d entries, %v", len(m.ledger), m.actionCounts)
	for name, a := range m.ledger {
		assert.LessOrEqual(t, a.succeeded, a.committed, "%s of %s took effect twice", name, a.execution)
		assert.GreaterOrEqual(t, a.succeeded, a.committed-a.removed, "%s of %s is lost", name, a.execution)
	}
}

// relayModel is used by one goroutine at a time: the test's, or that of the relay's only worker.
type relayModel struct {
	*bundle
	t             *testing.T
	rnd           *rand.Rand
	relayStore    *mongostore.Store
	ledger        map[string]*account // by payload, child ID or timer path
	actionCounts  map[string]int
	alwaysSucceed bool // if set, handlers always succeed
}

// account counts the outcomes of one entry, or of all timers of one path.
type account struct {
	execution                     string
	committed, succeeded, removed int
}

func (m *relayModel) anyID() string { return fmt.Sprint("x-", m.rnd.IntN(8)) }

func (m *relayModel) accountOf(e mongostore.Entry) *account {
	var name string
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		assertNoError(m.t, e.Decode(&name))
	case mongostore.SpawnEntry:
		name = e.ChildID
	case mongostore.Timer:
		name = e.Path
	}
	return m.ledger[name]
}

// commit adds a random entry to an execution, usually an event.
func (m *relayModel) commit(id string) {
	name := fmt.Sprint("entry.", len(m.ledger))
	m.ledger[name] = &account{execution: id, committed: 1}
	m.clock.Advance(time.Millisecond)
	_, err := m.store.Update(m.t.Context(), id, &order{}, mongostore.UpdateOptions{Create: true}, func(ch *mongostore.Changes) error {
		switch m.rnd.IntN(6) {
		case 0:
			ch.Spawns = []mongostore.Spawn{{ChildID: name}}
		case 1:
			ch.Timers = []mongostore.TimerOp{{Path: name, FireAt: m.clock.Now()}}
		default:
			*ch = emit(name)
		}
		return nil
	})
	assertNoError(m.t, err)
}

// handle may interfere with the execution, and then randomly succeeds or fails, with or without a commit.
func (m *relayModel) handle(ctx context.Context, e mongostore.Entry) error {
	if !m.alwaysSucceed && m.rnd.IntN(2) == 0 {
		m.interfere(ownerOf(e))
	}
	switch choice := m.rnd.IntN(10); {
	case m.alwaysSucceed || choice < 5:
		m.accountOf(e).succeeded++
		return nil
	case choice < 6:
		return m.consume(ctx, e)
	case choice < 8:
		return errors.Join(m.consume(ctx, e), mongostore.RetryAfter(time.Second, errors.New("after the commit")))
	case choice < 9:
		return mongostore.RetryAfter(time.Second, errors.New("not now"))
	}
	return mongostore.Permanent(errors.New("never"))
}

// consume acks an entry by a commit, which may arm a timer again.
func (m *relayModel) consume(ctx context.Context, e mongostore.Entry) error {
	changes, a := acks(e), m.accountOf(e)
	if tm, is := e.(mongostore.Timer); is && m.rnd.IntN(3) > 0 {
		changes = ackAndArmAgain(tm)
	}
	store := []*mongostore.Store{m.store, m.relayStore}[m.rnd.IntN(2)]
	_, err := store.Update(ctx, ownerOf(e), &order{}, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
		*ch = changes
		return nil
	})
	if err == nil {
		a.succeeded++
		a.committed += len(changes.Timers)
		m.actionCounts["arm again"] += len(changes.Timers)
	}
	return err
}

// interfere applies a random operator action to an execution.
func (m *relayModel) interfere(id string) {
	in, err := m.store.Inspect(m.t.Context(), id)
	if errors.Is(err, mongostore.ErrNotFound) || !assertNoError(m.t, err) {
		return
	}
	pending := entriesOf(&mongostore.Lease{Outbox: in.Outbox, Spawns: in.Spawns, Timers: in.Timers})
	switch choice := m.rnd.IntN(20); {
	case choice < 7 && len(pending) > 0:
		m.actionCounts["bury"]++
		assertNoError(m.t, m.store.Bury(m.t.Context(), pending[m.rnd.IntN(len(pending))], nil))
	case choice < 10 && len(in.Dead) > 0:
		n, err := m.store.Requeue(m.t.Context(), in.Dead[m.rnd.IntN(len(in.Dead))].Entry)
		assertNoError(m.t, err)
		m.actionCounts["requeue"] += n
	case choice < 12 && len(in.Dead) > 0:
		e := in.Dead[m.rnd.IntN(len(in.Dead))].Entry
		n, err := m.store.Discard(m.t.Context(), e)
		assertNoError(m.t, err)
		m.accountOf(e).removed += n
		m.actionCounts["discard"] += n
	case choice == 12:
		m.delete(id, in, pending)
	default:
		m.reuseSequenceNumber(id)
	}
}

func (m *relayModel) delete(id string, in *mongostore.Inspection, pending []mongostore.Entry) {
	m.actionCounts["delete"]++
	for _, letter := range in.Dead {
		pending = append(pending, letter.Entry)
	}
	for _, e := range pending {
		m.accountOf(e).removed++
	}
	assertNoError(m.t, m.store.Delete(m.t.Context(), id, in.Summary.Version))
}

// reuseSequenceNumber restores the counters so that the execution's next event gets the number of
// another execution's pending one.
func (m *relayModel) reuseSequenceNumber(id string) {
	if events := m.outbox(m.t, 0); len(events) > 0 && events[len(events)-1].ExecutionID != id {
		m.actionCounts["restore"]++
		m.restoreCounters(m.t, events[len(events)-1].Seq-1)
	}
	m.commit(id)
}
