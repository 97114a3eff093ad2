package flowmodel

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const defaultDeployScenarios, ordersPerScenario = 4, 60

// TestDeployModel changes one call of each suspended run, and cancels some of the runs. A run must be blocked exactly if the change hides a
// stored call, or passes another input to an action that has begun. After a rollback, it must end like a twin that has seen no deploy.
func TestDeployModel(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	counts := newEventCounts()
	runScenarios(t, defaultDeployScenarios, func(t *testing.T, server *mongotest.Server, seed, index uint64) *deployScenario {
		s := &deployScenario{t: t, counts: counts}
		s.changed = newOrderWorld(t, server, seed, index)
		s.twin = newOrderWorld(t, server, seed, index)
		return s
	})
	harmlessChanges := []string{"begun: " + raisePriceSafely, "begun: " + addMember, "begun: " + retypeMember}
	if !counts.check(t, defaultDeployScenarios, harmlessChanges...) {
		return
	}
	totals := counts.totals
	for _, class := range []string{"blocked", "not blocked"} {
		assert.Greater(t, totals[class], totals["runs"]/4, class)
		for _, kind := range append([]string{"cancelled", raisePrice}, callChanges...) {
			assert.Greater(t, totals[class+": "+kind], totals["runs"]/50, "%s: %s", class, kind)
		}
	}
}

// deployScenario executes the same runs twice. The twin gets no deploy.
type deployScenario struct {
	t             *testing.T
	counts        *eventCounts
	changed, twin *orderWorld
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

// hasBegunTarget reports whether the changed call is an action that had an attempt before the deploy.
func (o *order) hasBegunTarget() bool { return o.before.prices[o.change.target] != 0 }

// predictBlock returns a part of the error with which the deploy must block the run, or "".
func (o *order) predictBlock() string {
	switch {
	case len(o.hidden) > 0:
		return missedCallMessage
	case o.change.kind == raisePrice && o.hasBegunTarget():
		return fmt.Sprintf(`%s "action %s"`, changedInputMessage, o.change.target)
	}
	return ""
}

func (s *deployScenario) run() {
	orders := s.startOrders()
	for _, w := range []*orderWorld{s.changed, s.twin} {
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
	blockedOrders := slices.DeleteFunc(slices.Clone(orders), func(o *order) bool { return o.predictBlock() == "" })
	for _, o := range blockedOrders {
		s.changed.update(o.id, func(state *orderState) { state.code = o.before.code })
	}
	s.changed.finishOrders(orders)
	s.twin.finishOrders(blockedOrders)
	for _, o := range blockedOrders {
		s.compareWithTwin(o)
	}
	for _, o := range orders {
		require.Empty(s.t, s.changed.stateOf(o.id).faults, o)
		s.checkPrices(o)
	}
	s.counts.count(scenarioEvent)
}

// startOrders returns the runs that are still suspended after up to two of their waits.
func (s *deployScenario) startOrders() (orders []*order) {
	d := s.changed.dice
	for i := range ordersPerScenario {
		o := &order{id: fmt.Sprint("order", i)}
		o.before.code, o.change = generateOrder(d)
		orders = append(orders, o)
	}
	s.changed.startInWaves(orders)
	s.twin.startInWaves(orders)
	orders = slices.DeleteFunc(orders, func(o *order) bool { return isFinished(s.changed.runs[o.id]) })
	for _, o := range orders {
		o.before = s.changed.stateOf(o.id)
		o.isCancelled = d.chance(35)
		o.checkpoints = s.changed.ownCheckpoints(o.id)
		o.hidden = o.before.trace.callsHiddenBy(o.change.applyTo(o.before.code))
		require.Equal(s.t, o.before, s.twin.stateOf(o.id), "the twin differs before the deploy: %s", o)
	}
	return orders
}

func (s *deployScenario) checkVerdict(o *order) {
	run := s.changed.runs[o.id]
	message := o.predictBlock()
	require.Equal(s.t, message != "", run.ActivePath == blocked, "%s\nis %s %s %q", o, run.Status, run.ActivePath, run.Outcome)
	class := "not blocked"
	if message != "" {
		class = "blocked"
		after := s.changed.stateOf(o.id)
		require.Contains(s.t, run.Outcome, message, o)
		require.Equal(s.t, o.before.effects, after.effects, "effects of %s", o)
		require.Equal(s.t, o.checkpoints, s.changed.ownCheckpoints(o.id), "checkpoints of %s", o)
		for name, status := range after.trace {
			isNewOutcome := status > max(o.before.trace[name], hasNotReturned)
			// A child finishes without its parent. A Map has the outcome of its items.
			isExcused := strings.HasPrefix(name, "child") || strings.HasPrefix(name, "map")
			require.False(s.t, isNewOutcome && !isExcused, "%s has returned in %s", name, o)
		}
	}
	s.counts.count("runs")
	s.counts.count(class)
	s.counts.count(class + ": " + o.change.kind)
	s.counts.countIf(o.isCancelled, class+": cancelled")
	s.counts.countIf(slices.Contains(inputChanges, o.change.kind) && o.hasBegunTarget(), "begun: "+o.change.kind)
}

func (s *deployScenario) compareWithTwin(o *order) {
	status := s.changed.runs[o.id].Status
	require.Equal(s.t, s.twin.stateOf(o.id).effects, s.changed.stateOf(o.id).effects, "effects after the rollback of %s", o)
	require.Equal(s.t, s.twin.runs[o.id].Status, status, "status after the rollback of %s", o)
	s.counts.count("rolled back, and " + status + " like the twin")
}

// checkPrices requires that each action has the price of the deploy in which it began.
func (s *deployScenario) checkPrices(o *order) {
	isRaised := (o.change.kind == raisePrice || o.change.kind == raisePriceSafely) && !o.hasBegunTarget()
	for name, price := range s.changed.stateOf(o.id).prices {
		want := oldPrice
		if isRaised && name == o.change.target {
			want = newPrice
		}
		require.Equal(s.t, want, price, "price of %s in %s", name, o)
	}
}

// startInWaves starts the orders with their code from before the deploy, and ends up to two of their waits.
func (w *orderWorld) startInWaves(orders []*order) {
	for _, o := range orders {
		w.states[o.id] = newOrderState(o.before.code)
	}
	for wave := range slices.Chunk(orders, len(orders)/3+1) {
		for _, o := range wave {
			_, err := w.orders.Start(w.ctx, o.id, 0)
			w.requireNoError(err)
		}
		w.wakeAll(orders)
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
