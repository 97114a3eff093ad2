package flowmodel

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const defaultDeployScenarios, ordersPerScenario = 4, 40

// TestStrictDeploys changes one call of each suspended run, and cancels some of the runs. Strict must block a run exactly if the change
// hides a stored call. After a rollback, a blocked run must end like a twin that has seen no deploy.
func TestStrictDeploys(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	var mu sync.Mutex
	totals := map[string]int{}
	count := func(event string) {
		mu.Lock()
		defer mu.Unlock()
		totals[event]++
	}
	runScenarios(t, defaultDeployScenarios, func(t *testing.T, server *mongotest.Server, seed, index uint64) *deployScenario {
		newWorld := func(isStrict bool) *orderWorld {
			w := &orderWorld{scenario: newEmptyScenario(t, server, seed, index, theme{}), states: map[string]*orderState{}}
			w.isStrict = isStrict
			w.setUpDatabase(seed, index)
			w.register()
			return w
		}
		return &deployScenario{t: t, count: count, strict: newWorld(true), twin: newWorld(true), control: newWorld(false)}
	})
	for _, event := range slices.Sorted(maps.Keys(totals)) {
		t.Logf("%6d %s", totals[event], event)
	}
	if totals["scenarios"] < defaultDeployScenarios {
		return
	}
	for _, class := range []string{"blocked", "not blocked"} {
		assert.Greater(t, totals[class], totals["runs"]/4, class)
		for _, kind := range append([]string{"cancelled"}, changeKinds...) {
			assert.Greater(t, totals[class+": "+kind], totals["runs"]/50, "%s: %s", class, kind)
		}
	}
	assert.Greater(t, totals[wrongEffectEvent], totals["blocked"]/10, wrongEffectEvent)
}

const wrongEffectEvent = "without Strict, an effect that the twin never makes"

// deployScenario executes the same runs three times. The twin gets no deploy, and the control is not Strict.
type deployScenario struct {
	t                     *testing.T
	count                 func(event string)
	strict, twin, control *orderWorld
}

// order is a run that is suspended at the deploy.
type order struct {
	id          string
	change      change
	isCancelled bool
	before      orderState
	checkpoints []string
	hidden      []string
}

func (o *order) String() string {
	return fmt.Sprintf("%s: %v\nchange %v, cancelled %t, trace %v, hidden %v", o.id, o.before.code, o.change, o.isCancelled,
		o.before.trace, o.hidden)
}

func (s *deployScenario) run() {
	orders := s.startOrders()
	for _, w := range []*orderWorld{s.strict, s.twin, s.control} {
		for _, o := range orders {
			if w != s.twin {
				w.update(o.id, func(state *orderState) { state.code = o.change.applyTo(o.before.code) })
			}
			if o.isCancelled {
				w.requireNoError(w.operator.Cancel(w.ctx, o.id))
			}
		}
		w.wakeAll(orders)
	}
	for _, o := range orders {
		s.checkVerdict(o)
	}
	for _, o := range orders {
		if len(o.hidden) > 0 {
			s.strict.update(o.id, func(state *orderState) { state.code = o.before.code })
		}
	}
	s.strict.finishOrders(orders)
	s.twin.finishOrders(slices.DeleteFunc(slices.Clone(orders), func(o *order) bool { return len(o.hidden) == 0 }))
	for _, o := range orders {
		require.Zero(s.t, s.strict.stateOf(o.id).guesses, "guesses of %s", o)
		if len(o.hidden) > 0 {
			s.compareWithTwin(o)
		}
	}
	s.count("scenarios")
}

// startOrders returns the runs that are still suspended after up to two of their waits.
func (s *deployScenario) startOrders() (orders []*order) {
	d := s.strict.dice
	for i := range ordersPerScenario {
		o := &order{id: fmt.Sprint("order", i)}
		o.before.code, o.change = generateOrder(d)
		orders = append(orders, o)
	}
	for _, w := range []*orderWorld{s.strict, s.twin, s.control} {
		for _, o := range orders {
			w.states[o.id] = &orderState{code: o.before.code, trace: trace{}}
		}
		for wave := range slices.Chunk(orders, ordersPerScenario/3+1) {
			for _, o := range wave {
				_, err := w.orders.Start(w.ctx, o.id, 0)
				w.requireNoError(err)
			}
			w.wakeAll(orders)
		}
	}
	orders = slices.DeleteFunc(orders, func(o *order) bool { return isFinished(s.strict.runs[o.id]) })
	for _, o := range orders {
		o.before, o.isCancelled, o.checkpoints = s.strict.stateOf(o.id), d.chance(35), s.strict.ownCheckpoints(o.id)
		o.hidden = o.before.trace.callsHiddenBy(o.change.applyTo(o.before.code))
		require.Equal(s.t, o.before, s.twin.stateOf(o.id), "the twin differs before the deploy: %s", o)
	}
	return orders
}

func (s *deployScenario) checkVerdict(o *order) {
	run, class := s.strict.runs[o.id], "not blocked"
	require.Equal(s.t, len(o.hidden) > 0, run.ActivePath == blocked, "%s\nis %s %s %q", o, run.Status, run.ActivePath, run.Outcome)
	if len(o.hidden) > 0 {
		class = "blocked"
		after := s.strict.stateOf(o.id)
		require.Contains(s.t, run.Outcome, missedCallMessage, o)
		require.Equal(s.t, o.before.effects, after.effects, "effects of %s", o)
		require.Equal(s.t, o.checkpoints, s.strict.ownCheckpoints(o.id), "checkpoints of %s", o)
		for name, status := range after.trace {
			isNewOutcome := status > max(o.before.trace[name], hasNotReturned)
			// A child finishes without its parent. A Map has the outcome of its items.
			isExcused := strings.HasPrefix(name, "child") || strings.HasPrefix(name, "map")
			require.False(s.t, isNewOutcome && !isExcused, "%s has returned in %s", name, o)
		}
	}
	s.count("runs")
	s.count(class)
	s.count(class + ": " + o.change.kind)
	if o.isCancelled {
		s.count(class + ": cancelled")
	}
}

func (s *deployScenario) compareWithTwin(o *order) {
	want, control := s.twin.stateOf(o.id).effects, s.control.stateOf(o.id)
	require.Equal(s.t, want, s.strict.stateOf(o.id).effects, "effects after the rollback of %s", o)
	require.Equal(s.t, s.twin.runs[o.id].Status, s.strict.runs[o.id].Status, "status after the rollback of %s", o)
	s.count("rolled back, and " + s.strict.runs[o.id].Status + " like the twin")
	if len(control.effects) > len(o.before.effects) {
		s.count("without Strict, a new effect")
	}
	if slices.ContainsFunc(control.effects, func(effect string) bool { return !slices.Contains(want, effect) }) {
		s.count(wrongEffectEvent)
	}
	if control.guesses > 0 {
		s.count("without Strict, a guess")
	}
}

// ownCheckpoints omits the results of children, which a blocked run must keep receiving.
func (w *orderWorld) ownCheckpoints(id string) (names []string) {
	for _, cp := range w.describe(id).Checkpoints {
		if !strings.HasPrefix(cp.Name, "child ") {
			names = append(names, cp.Name)
		}
	}
	return names
}

// wakeAll ends the current waits of the orders and their children, and drains. It does not signal the child of a cancelled run, because
// the child's result would race with the cancellation.
func (w *orderWorld) wakeAll(orders []*order) {
	for _, o := range orders {
		for _, id := range w.selectRuns(func(run mongostore.Summary) bool { return run.ID == o.id || run.ParentID == o.id && !o.isCancelled }) {
			if strings.Contains(w.runs[id].ActivePath, "signal ") {
				w.sendAwaitedSignals(id)
			}
		}
	}
	w.clock.Advance(2 * longestWait)
	_, err := w.operator.Drain(w.ctx)
	w.requireNoError(err)
	w.runs = map[string]mongostore.Summary{}
	for run, err := range w.operator.Store().All(w.ctx, mongostore.ListOptions{}) {
		w.requireNoError(err)
		w.runs[run.ID] = run
	}
}

// finishOrders requires that the orders finish, and are never blocked again.
func (w *orderWorld) finishOrders(orders []*order) {
	for round := 0; slices.ContainsFunc(orders, func(o *order) bool { return isUnfinished(w.runs[o.id]) }); round++ {
		require.Less(w.t, round, maxFinishingRounds, "runs never finish: %v", w.selectRuns(isUnfinished))
		w.wakeAll(orders)
		for _, o := range orders {
			require.NotEqual(w.t, blocked, w.runs[o.id].ActivePath, "%s\n%s", o, w.runs[o.id].Outcome)
		}
	}
}
