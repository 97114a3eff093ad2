package flowmodel

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const defaultRewindScenarios, rewindsPerScenario = 4, 36

// TestRewindModel rewinds suspended runs with random exceptions, and then cancels them, lets their steps fail, or leaves them alone. A run
// must be blocked exactly if its function fails before it has reached a successful step or child among the exceptions. Its actions must be
// undone by then. A deploy raises the price of each excepted action, which must block no run.
func TestRewindModel(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	counts := newEventCounts()
	runScenarios(t, defaultRewindScenarios, func(t *testing.T, server *mongotest.Server, seed, index uint64) *rewindScenario {
		return &rewindScenario{newOrderWorld(t, server, seed, index), counts}
	})
	counts.check(t, defaultRewindScenarios, "blocked: would end FAILED", "blocked: would end CANCELLED", "blocked: for a step",
		"blocked: for a child", "blocked: with undone actions", "not blocked: failed after reaching each successful exception",
		"not blocked: failed before another kind of exception", "not blocked: DONE", "excepted actions that got another input")
}

type rewindScenario struct {
	*orderWorld
	counts *eventCounts
}

// rewoundOrder is an order whose field before has the state at the rewind.
type rewoundOrder struct {
	*order
	from       string
	exceptions []string // the names of statements
}

func (o rewoundOrder) String() string {
	return fmt.Sprintf("%s\nrewound to %s, except %v", o.order, o.from, o.exceptions)
}

var rewindWeights = map[string]int{"step": 10, "action": 4, "sleep": 2, "wait": 1, "child": 2, "parallel": 2}

// generateRewindable returns statements that have no Keep, and no Parallel whose error is ignored. So a function that succeeds has reached
// all its calls, and one that fails must undo all its actions.
func (g *orderGenerator) generateRewindable(n int, isBranch bool) (list []statement) {
	for len(list) < n {
		kind := pickWeighted(g.dice, rewindWeights, nil)
		if kind == "parallel" && isBranch {
			continue
		}
		g.count++
		st := statement{kind: kind, name: fmt.Sprint(kind, g.count)}
		if kind == "parallel" {
			st.branches = [][]statement{g.generateRewindable(1+g.IntN(2), true), g.generateRewindable(1+g.IntN(2), true)}
		} else if kind != "child" && g.chance(25) {
			st.variant = pick(g.dice, needsRetry, failsForGood) // needsRetry lets a wait time out
			st.ignoresFailure = true
		}
		list = append(list, st)
	}
	return list
}

func (s *rewindScenario) run() {
	var orders []*order
	for i := range rewindsPerScenario {
		g := &orderGenerator{dice: s.dice}
		o := &order{id: fmt.Sprint("order", i)}
		o.before.code = append(g.generateRewindable(5+s.IntN(4), false), statement{kind: "sleep", name: "last", variant: 2})
		orders = append(orders, o)
	}
	s.startInWaves(orders)
	var rewound []rewoundOrder
	for _, o := range orders {
		r, ok := s.rewind(o)
		if ok {
			rewound = append(rewound, r)
		}
	}
	isActive := func(o *order) bool { return isUnfinished(s.runs[o.id]) && s.runs[o.id].ActivePath != blocked }
	for round := 0; round == 0 || slices.ContainsFunc(orders, isActive); round++ {
		require.Less(s.t, round, maxFinishingRounds, "runs never finish: %v", s.selectRuns(isUnfinished))
		s.wakeAll(orders)
	}
	s.wakeAll(orders) // the retry of a blocked run must repeat no effect
	for _, o := range rewound {
		s.checkVerdict(o)
		s.checkEffects(o)
	}
	s.counts.count(scenarioEvent)
}

// rewind returns false if the run has no checkpoint to rewind to, or Rewind has refused it.
func (s *rewindScenario) rewind(o *order) (r rewoundOrder, ok bool) {
	if isFinished(s.runs[o.id]) {
		return r, false
	}
	d := diceFor(s.Uint64())
	o.before = s.stateOf(o.id)
	from, except := pickRewind(d, s.describe(o.id))
	if from == "" {
		return r, false
	}
	_, err := s.operator.Store().Pause(s.ctx, o.id)
	s.requireNoError(err)
	rewindErr := s.operator.Rewind(s.ctx, o.id, from, except...)
	_, err = s.operator.Store().Resume(s.ctx, o.id)
	s.requireNoError(err)
	if errors.Is(rewindErr, mongostore.ErrConflict) { // as for an unfinished child
		s.counts.count("rewinds refused")
		return r, false
	}
	s.requireNoError(rewindErr)
	r = rewoundOrder{order: o, from: from}
	for _, call := range except {
		r.exceptions = append(r.exceptions, statementOf(call))
	}
	s.disturb(d, r)
	return r, true
}

// pickRewind chooses a step, a sleep or a wait, and exceptions among the later calls. They include all actions, as Rewind demands.
func pickRewind(d dice, run *flow.Description) (from string, except []string) {
	percent := pick(d, 50, 100)
	for _, cp := range run.Checkpoints {
		isAction := isActionName(statementOf(cp.Name))
		switch {
		case cp.Kind == "action" || strings.HasPrefix(cp.Name, "child "): // it shares the fate of its step or start
		case from == "":
			if !isAction && !strings.HasPrefix(cp.Name, "start ") && d.chance(75) {
				from = cp.Name
			}
		case isAction || d.chance(percent):
			except = append(except, cp.Name)
		}
	}
	return from, except
}

// statementOf returns the name of the statement that has stored a checkpoint.
func statementOf(checkpoint string) string {
	return statementName.FindString(checkpoint)
}

var statementName = regexp.MustCompile(`(?:step|action|sleep|wait|child)\d+`)

// disturb starts a new trace, and gives most runs a reason to fail.
func (s *rewindScenario) disturb(d dice, o rewoundOrder) {
	fate := pick(d, "cancel", "cancel", "outage", "outage", "none")
	s.update(o.id, func(state *orderState) {
		state.trace = trace{}
		state.hasOutage = fate == "outage"
		for _, name := range o.exceptions {
			state.code = change{raisePrice, name}.applyTo(state.code)
		}
	})
	o.isCancelled = fate == "cancel"
	if o.isCancelled {
		s.requireNoError(s.operator.Cancel(s.ctx, o.id))
	}
}

// classifyExceptions uses only the traces that the function has written. needsUndo has the successful steps and children that it has not
// reached since the rewind.
func (o rewoundOrder) classifyExceptions(after trace) (needsUndo, otherUnreached, reached []string) {
	for _, name := range o.exceptions {
		isStepOrChild := strings.HasPrefix(name, "step") || strings.HasPrefix(name, "child")
		switch {
		case after[name] != notCalled:
			reached = append(reached, name)
		case isStepOrChild && o.before.trace[name] == returnedResult:
			needsUndo = append(needsUndo, name)
		default:
			otherUnreached = append(otherUnreached, name)
		}
	}
	return needsUndo, otherUnreached, reached
}

func (s *rewindScenario) checkVerdict(o rewoundOrder) {
	run := s.runs[o.id]
	after := s.stateOf(o.id)
	details := fmt.Sprintf("%s\nis %s %s %q, trace %v", o, run.Status, run.ActivePath, run.Outcome, after.trace)
	needsUndo, otherUnreached, reached := o.classifyExceptions(after.trace)
	require.True(s.t, after.hasReturned, details)
	require.Equal(s.t, after.hasFailed && len(needsUndo) > 0, run.ActivePath == blocked, details)
	s.counts.countIf(slices.ContainsFunc(reached, isActionName), "excepted actions that got another input")
	if run.ActivePath != blocked {
		require.Equal(s.t, after.hasFailed, run.Status != "DONE", details)
		s.counts.count("not blocked")
		s.counts.countIf(!after.hasFailed, "not blocked: DONE")
		s.counts.countIf(after.hasFailed && len(reached) > 0, "not blocked: failed after reaching each successful exception")
		s.counts.countIf(after.hasFailed && len(otherUnreached) > 0, "not blocked: failed before another kind of exception")
		return
	}
	cause, _, _ := strings.Cut(run.Outcome, "\n")
	require.Contains(s.t, cause, unreachedKeptMessage, details)
	named := statementName.FindAllString(cause, -1)
	require.ElementsMatch(s.t, needsUndo, slices.Compact(slices.Sorted(slices.Values(named))), details)
	s.counts.count("blocked")
	s.counts.countIf(strings.Contains(cause, "FAILED"), "blocked: would end FAILED")
	s.counts.countIf(strings.Contains(cause, "CANCELLED"), "blocked: would end CANCELLED")
	s.counts.countIf(strings.Contains(cause, `"step `), "blocked: for a step")
	s.counts.countIf(strings.Contains(cause, "child"), "blocked: for a child")
	s.requireNoError(s.operator.Terminate(s.ctx, o.id, ""))
}

// checkEffects requires that no exception is repeated, and that a function which has failed has had each successful action undone once.
func (s *rewindScenario) checkEffects(o rewoundOrder) {
	after := s.stateOf(o.id)
	require.Empty(s.t, after.faults, o)
	for _, name := range o.exceptions {
		require.Equal(s.t, countOf(o.before.effects, name), countOf(after.effects, name), "effects of %s in %s", name, o)
	}
	undone := 0
	for name, price := range after.prices {
		want := 0
		if after.hasFailed && max(o.before.trace[name], after.trace[name]) == returnedResult {
			want = 1
		}
		require.Equal(s.t, want, countOf(after.effects, "undo "+name), "undos of %s in %s", name, o)
		require.Equal(s.t, oldPrice, price, "price of %s in %s", name, o)
		undone += want
	}
	s.counts.countIf(undone > 0 && s.runs[o.id].ActivePath == blocked, "blocked: with undone actions")
}

func countOf(effects []string, name string) int {
	return len(slices.DeleteFunc(slices.Clone(effects), func(effect string) bool { return effect != name }))
}

// TestResolveOfRewoundException repeats a rare case of TestRepairModel. The resolved step follows a wait that an earlier rewind has
// dropped, so a replay cannot reach it yet.
func TestResolveOfRewoundException(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	w := newOrderWorld(t, mongotest.ReplicaSet(t), defaultSeed, 0)
	code := []statement{{kind: "wait", name: "approval"}, {kind: "step", name: "pay"}, {kind: "sleep", name: "last"}}
	w.states["order"] = newOrderState(code)
	_, err := w.orders.Start(w.ctx, "order", 0)
	require.NoError(t, err)
	orders := []*order{{id: "order"}}
	w.wakeAll(orders)
	w.wakeAll(orders)
	require.Equal(t, "sleep last", w.runs["order"].ActivePath)

	_, err = w.operator.Store().Pause(w.ctx, "order")
	require.NoError(t, err)
	require.NoError(t, w.operator.Rewind(w.ctx, "order", "signal approval#1", "step pay"))
	require.NoError(t, w.operator.Rewind(w.ctx, "order", "step pay"))
	require.NoError(t, w.operator.ResolveStep(w.ctx, "order", "step pay", 1, nil))
	_, err = w.operator.Store().Resume(w.ctx, "order")
	require.NoError(t, err)

	w.finishOrders(orders)
	require.Equal(t, "DONE", w.runs["order"].Status)
	require.Equal(t, []string{"pay"}, w.stateOf("order").effects)
}
