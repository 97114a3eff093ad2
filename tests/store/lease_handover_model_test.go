package store_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/leasewatch"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func exerciseHandoverModel(t *testing.T, h *harness) {
	mongotest.SkipIfShort(t, "sends many commands")
	run(t, h.withOwnIndexes, tests{"RandomCommitsAndFaults": func(t *testing.T, b *bundle) {
		m := newHandoverModel(t, b)
		for n := 0; n < 100 && m.watch.Counts().HandedOver == 0; n++ { // a commit with a due timer takes no lease
			m.commitWhenIdle()
			m.settle()
		}
		for range mongotest.EnvInt(t, "MONGOSTORE_TEST_STEPS", 300) {
			if m.step(); t.Failed() {
				return
			}
		}
		m.finish()
	}})
}

// modelLease is so long that a lease expires only if the model wants it to. One that is left behind blocks its execution.
const modelLease = 24 * time.Hour

// handoverModel applies random calls and faults to a local process, whose relay is running, and to a remote one.
type handoverModel struct {
	*proxiedBundle
	t       *testing.T
	random  *rand.Rand
	watch   *leasewatch.Watch
	remote  *mongostore.Relay
	cancel  func()
	ended   <-chan struct{}
	history []string
	ids     []string
	commits int

	mu      sync.Mutex
	models  map[string]*executionModel
	blocked chan struct{} // if not nil, the local handlers wait until it is closed
}

// executionModel is the expected and the observed state of one execution. An entry's name is its payload or its path.
type executionModel struct {
	emitted, delivered []string             // events, in order
	timers             map[string]time.Time // those that have yet to fire
	effects            []string             // entries whose handlers have committed, in order
	heldBack           []string             // entries that were added during the current pause
	isPaused           bool
	isInHandler        bool
	hasLostLease       bool // a lease has expired before its handler began
}

func newHandoverModel(t *testing.T, b *bundle) *handoverModel {
	m := &handoverModel{t: t, random: rand.New(rand.NewPCG(mongotest.Seed(t), 0)), watch: leasewatch.New()}
	m.models = map[string]*executionModel{}
	opts := options.Client().SetRetryWrites(false).SetMonitor(m.watch.Monitor())
	m.proxiedBundle = b.withProxyOptions(t, opts, func(c *mongostore.Config) {
		c.OpTimeout, c.OutcomeTimeout = mongotest.Timeout, mongotest.Timeout
	})
	m.remote = m.newRelay(m.direct)
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(m.history[max(0, len(m.history)-30):])
		}
	})
	m.start()
	return m
}

func (m *handoverModel) newRelay(store *mongostore.Store) *mongostore.Relay {
	return newRelay(m.t, store, mongostore.RelayConfig{
		Workers: 2, MaxAttempts: 1, LeaseFor: modelLease, PollEvery: 10 * time.Millisecond, StopTimeout: mongotest.Timeout, StuckAfter: -1,
	}, func(ctx context.Context, e mongostore.Entry) error { return m.handle(ctx, store, e) })
}

func (m *handoverModel) step() {
	steps := []struct {
		name   string
		weight int
		run    func()
	}{
		{"local", 10, func() { m.prepareCommit(m.store, m.pickID())() }},
		{"idle", 4, m.commitWhenIdle},
		{"remote", 4, func() { m.prepareCommit(m.direct, m.pickID())() }},
		{"drain", 3, func() { drain(m.t, m.remote) }},
		{"advance", 3, func() { m.clock.Advance(10 * time.Second) }},
		{"pause", 2, func() { m.setPaused(m.pickID(), true) }},
		{"resume", 4, func() { m.setPaused(m.pickID(), false) }},
		{"block", 2, m.block},
		{"restart", 1, func() { m.stop(); m.start() }},
		{"lose reply", 1, func() { m.commitWithFault(m.proxy.OnReply, mongotest.Cut) }},
		{"send twice", 2, func() { m.commitWithFault(m.proxy.OnRequest, mongotest.Twice) }},
		{"stop during commit", 1, func() { m.stopDuringCommit(m.pickID(), false) }},
		{"expire during commit", 1, func() { m.stopDuringCommit(m.newID(), true) }},
	}
	var urn []int
	for i, step := range steps {
		urn = append(urn, slices.Repeat([]int{i}, step.weight)...)
	}
	step := steps[urn[m.random.IntN(len(urn))]]
	m.history = append(m.history, step.name)
	step.run()
}

func (m *handoverModel) newID() string {
	id := fmt.Sprint("o-", len(m.ids))
	m.ids = append(m.ids, id)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.models[id] = &executionModel{timers: map[string]time.Time{}}
	return id
}

// pickID returns one of the latest executions, so that the calls meet.
func (m *handoverModel) pickID() string {
	if len(m.ids) == 0 || m.random.IntN(10) == 0 {
		return m.newID()
	}
	return m.ids[len(m.ids)-1-m.random.IntN(min(3, len(m.ids)))]
}

func (m *handoverModel) change(id string, change func(x *executionModel)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	change(m.models[id])
}

// eventID returns the event ID of the latest commit that was prepared. No other commit's command contains it.
func (m *handoverModel) eventID() string { return fmt.Sprintf("<commit %d>", m.commits) }

// prepareCommit adds some events, and at times a timer, to the model. commit stores them.
func (m *handoverModel) prepareCommit(store *mongostore.Store, id string) (commit func()) {
	m.commits++
	m.history = append(m.history, fmt.Sprint(id, "#", m.commits))
	var changes mongostore.Changes
	m.change(id, func(x *executionModel) {
		var names []string
		for i := range 1 + m.random.IntN(3) {
			names = append(names, fmt.Sprintf("e%d-%d", m.commits, i))
			changes.Emits = append(changes.Emits, mongostore.Emit{Event: names[i]})
		}
		x.emitted = append(x.emitted, names...)
		if path := fmt.Sprint("t", m.commits); m.random.IntN(4) == 0 {
			x.timers[path] = m.clock.Now().Add(time.Duration(m.random.IntN(3)) * 10 * time.Second)
			changes.Timers, names = []mongostore.TimerOp{{Path: path, FireAt: x.timers[path]}}, append(names, path)
		}
		if x.isPaused {
			x.heldBack = append(x.heldBack, names...)
		}
	})
	opts := mongostore.UpdateOptions{Create: true, EventID: m.eventID()}
	return func() {
		assert.NoError(m.t, updateUntilApplied(m.t.Context(), store, id, opts, func(_ *order, ch *mongostore.Changes) {
			ch.Emits, ch.Timers = changes.Emits, changes.Timers
		}))
	}
}

// updateUntilApplied repeats an Update, because a cut connection also fails the calls that are waiting for another.
func updateUntilApplied(
	ctx context.Context, store *mongostore.Store, id string, opts mongostore.UpdateOptions, change func(*order, *mongostore.Changes),
) (err error) {
	for range 10 {
		var o order
		_, err = store.Update(ctx, id, &o, opts, func(ch *mongostore.Changes) error { change(&o, ch); return nil })
		if err == nil || errors.Is(err, mongostore.ErrLeaseLost) {
			break
		}
	}
	return err
}

func (m *handoverModel) commitWhenIdle() {
	m.settle()
	m.prepareCommit(m.store, m.pickID())()
}

// onNextCommit returns a hook that applies action to the first send of the prepared commit. The channel receives
// whether that send tries to take the lease.
func (m *handoverModel) onNextCommit(action mongotest.Action) (mongotest.Hook, <-chan bool) {
	var once sync.Once
	eventID, takesLease := []byte(m.eventID()), make(chan bool, 1)
	return func(message *mongotest.Message) (chosen mongotest.Action) {
		if leasewatch.IsCommit(message.Request) && bytes.Contains(message.Request, eventID) {
			once.Do(func() { chosen = action; takesLease <- leasewatch.TakesLease(message.Request) })
		}
		return chosen
	}, takesLease
}

func (m *handoverModel) commitWithFault(setHook func(mongotest.Hook), fault mongotest.Action) {
	m.settle()
	commit := m.prepareCommit(m.store, m.pickID())
	hook, _ := m.onNextCommit(fault)
	setHook(hook)
	commit()
}

// stopDuringCommit stops the relay while a commit waits for its reply. If expires is set, the remote relay meanwhile
// takes over the commit's lease, as it would after a crash.
func (m *handoverModel) stopDuringCommit(id string, expires bool) {
	m.settle()
	commit, release := m.prepareCommit(m.store, id), make(chan struct{})
	hook, takesLease := m.onNextCommit(mongotest.Hold(release))
	m.proxy.OnReply(hook)
	var committer sync.WaitGroup
	committer.Go(commit)
	if hasTakenLease := mongotest.Receive(m.t, takesLease); expires && hasTakenLease {
		resume := m.holdPolls(m.t) // or a poll that began before the stop could take a lease that has already expired
		m.cancel()
		m.change(id, func(x *executionModel) { x.hasLostLease = true })
		m.clock.Advance(modelLease)
		drain(m.t, m.remote)
		resume()
	}
	m.cancel()
	close(release)
	committer.Wait()
	m.stop()
	m.start()
}

func (m *handoverModel) start() { m.cancel, m.ended = startRelay(m.t, m.newRelay(m.store)) }

func (m *handoverModel) stop() {
	m.cancel()
	m.unblock()
	mongotest.Receive(m.t, m.ended)
	require.False(m.t, m.hasLease(), "a lease has outlasted Run")
}

func (m *handoverModel) hasLease() bool {
	n, err := m.executions.CountDocuments(m.t.Context(), d("lease.token", d("$exists", true)))
	return err != nil || n > 0
}

func (m *handoverModel) block() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.blocked == nil {
		m.blocked = make(chan struct{})
	}
}

func (m *handoverModel) unblock() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.blocked != nil {
		close(m.blocked)
		m.blocked = nil
	}
}

func (m *handoverModel) setPaused(id string, isPaused bool) {
	call := m.direct.Pause
	if !isPaused {
		call = m.direct.Resume
		m.change(id, func(x *executionModel) { x.isPaused, x.heldBack = false, nil })
	}
	m.history = append(m.history, id)
	if _, err := call(m.t.Context(), id); !errors.Is(err, mongostore.ErrNotFound) {
		require.NoError(m.t, err)
		m.change(id, func(x *executionModel) { x.isPaused = isPaused })
	}
}

// settle waits until all due work is done, and the local relay knows it.
func (m *handoverModel) settle() {
	m.unblock()
	isSettled := func() bool { return m.t.Failed() || !m.hasDueWork() && !m.hasLease() }
	require.Eventually(m.t, isSettled, mongotest.Timeout, 2*time.Millisecond, "an entry or a lease is left")
	mongotest.Receive(m.t, m.watch.NextIdlePoll())
}

func (m *handoverModel) hasDueWork() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, x := range m.models {
		isDue := len(x.delivered) < len(x.emitted)
		for _, fireAt := range x.timers {
			isDue = isDue || !fireAt.After(m.clock.Now())
		}
		if isDue && !x.isPaused {
			return true
		}
	}
	return false
}

// handle acks timers and most events with a commit that has an effect. The completion of the lease acks the others.
func (m *handoverModel) handle(ctx context.Context, store *mongostore.Store, e mongostore.Entry) error {
	id, name, blocked := m.enterHandler(e)
	defer m.change(id, func(x *executionModel) { x.isInHandler = false })
	if blocked != nil && store == m.store {
		select {
		case <-blocked:
		case <-m.t.Context().Done():
		}
	}
	if _, isEvent := e.(mongostore.OutboxEntry); isEvent && name[len(name)-1] == '1' {
		return nil
	}
	m.change(id, func(x *executionModel) { x.effects = append(x.effects, name) })
	err := updateUntilApplied(ctx, store, id, mongostore.UpdateOptions{}, func(o *order, ch *mongostore.Changes) {
		o.Notes, ch.Acks = append(o.Notes, name), []mongostore.Entry{e}
	})
	assert.NoError(m.t, err, "ack of %s", name)
	return err
}

// enterHandler checks that the handler of e may start now.
func (m *handoverModel) enterHandler(e mongostore.Entry) (id, name string, blocked <-chan struct{}) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		assertNoError(m.t, e.Decode(&name))
		id = e.ExecutionID
		x := m.models[id]
		x.delivered = append(x.delivered, name)
		assert.Equal(m.t, x.emitted[:min(len(x.delivered), len(x.emitted))], x.delivered, "events of %s", id)
	case mongostore.Timer:
		id, name = e.ExecutionID, e.Path
		fireAt, isArmed := m.models[id].timers[name]
		assert.True(m.t, isArmed && !fireAt.After(m.clock.Now()), "%s of %s has fired twice or early", name, id)
		delete(m.models[id].timers, name)
	}
	x := m.models[id]
	assert.False(m.t, x.isInHandler, "%s overlaps with another handler of %s", name, id)
	assert.NotContains(m.t, x.heldBack, name, "delivered during the pause of %s", id)
	assert.True(m.t, attemptOf(e) == 1 || x.hasLostLease, "%s of %s begins with attempt %d", name, id, attemptOf(e))
	x.isInHandler = true
	return id, name, m.blocked
}

func (m *handoverModel) finish() {
	for _, id := range m.ids {
		m.setPaused(id, false)
	}
	m.clock.Advance(time.Minute)
	m.settle()
	m.stop()
	for id, x := range m.models {
		if len(x.emitted) > 0 {
			assert.Equal(m.t, x.effects, m.load(m.t, id).Notes, "effects on %s", id)
			assert.Zero(m.t, m.doc(m.t, id).Lookup("lease").Type, "lease of %s", id)
		}
	}
	stats, err := m.direct.Stats(m.t.Context())
	require.NoError(m.t, err)
	assert.Zero(m.t, stats, "no entry may be pending or dead-lettered")
	counts := m.watch.Counts()
	m.t.Logf("%d commits: %+v", m.commits, counts)
	assert.Positive(m.t, counts.HandedOver, "handovers")
	assert.Zero(m.t, counts.Ended, "only package flow may end a lease with a commit")
}
