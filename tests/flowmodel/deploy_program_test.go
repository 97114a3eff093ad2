package flowmodel

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// This file generates the functions and deploys of TestDeployModel, and has its oracle.

// The variant of a step or an action.
const (
	succeedsAtOnce = iota
	needsRetry
	failsForGood
)

// A wait with this variant gets no signal, and a child with it is attached.
const timesOut, isAttached = 1, 1

var orderWeights = map[string]int{
	"step": 6, "action": 6, "keep": 2, "sleep": 3, "wait": 3, "select": 2, "child": 2, "parallel": 2, "map": 2,
}

// orderGenerator gives each statement its own name, unlike sagaGenerator.
type orderGenerator struct {
	dice
	count int
}

// generate returns n statements. With ignoresFailures, none of them ends its branch unless the run is cancelled.
func (g *orderGenerator) generate(n, depth int, ignoresFailures bool) (list []statement) {
	for len(list) < n {
		kind := pickWeighted(g.dice, orderWeights, nil)
		if kind == "keep" && len(list) == 0 || depth == 2 && (kind == "parallel" || kind == "map") {
			continue
		}
		g.count++
		st := statement{kind: kind, name: fmt.Sprint(kind, g.count), variant: g.IntN(3), ignoresFailure: ignoresFailures || g.chance(70)}
		switch kind {
		case "step", "action":
			if g.chance(50) {
				st.variant = succeedsAtOnce
			}
		case "parallel", "map":
			for range 2 + g.IntN(2) { // after a failure, timing would decide which items of a concurrent Map begin
				st.branches = append(st.branches, g.generate(1+g.IntN(2), depth+1, ignoresFailures || kind == "map" && st.variant > 0))
			}
		}
		list = append(list, st)
	}
	return list
}

// change is what a deploy does to the statement with the name target.
type change struct{ kind, target string }

// The changes of an action's input are also the values of statement.input.
const (
	raisePrice       = "raise the price"
	raisePriceSafely = "raise the price with StoredInput"
	addMember        = "add a member"
	retypeMember     = "retype a member"
)

var (
	callChanges  = []string{"rename", "remove", "add a step", "add a return"}
	inputChanges = []string{raisePrice, raisePrice, raisePrice, raisePriceSafely, addMember, retypeMember}
)

// generateOrder returns a function that sleeps at its end, and a change to it.
func generateOrder(d dice) ([]statement, change) {
	g := &orderGenerator{dice: d}
	code := g.generate(3+d.IntN(4), 0, false)
	ch := change{pick(d, callChanges...), pick(d, namesIn(code)...)}
	actions := slices.DeleteFunc(namesIn(code), func(name string) bool { return !isActionName(name) })
	if len(actions) > 0 && d.chance(40) {
		ch = change{pick(d, inputChanges...), pick(d, actions...)}
	}
	return append(code, statement{kind: "sleep", name: "last", variant: 2}), ch
}

func isActionName(name string) bool { return strings.HasPrefix(name, "action") }

func namesIn(code []statement) (names []string) {
	for _, st := range code {
		names = append(append(names, st.name), namesIn(slices.Concat(st.branches...))...)
	}
	return names
}

// applyTo returns a changed copy of code.
func (ch change) applyTo(code []statement) (changed []statement) {
	for _, st := range code {
		st.branches = slices.Clone(st.branches)
		for i, branch := range st.branches {
			st.branches[i] = ch.applyTo(branch)
		}
		switch {
		case st.name != ch.target:
		case slices.Contains(inputChanges, ch.kind):
			st.input = ch.kind
		case ch.kind == "remove":
			continue
		case ch.kind == "rename":
			st.name += "-renamed"
		case ch.kind == "add a step":
			changed = append(changed, statement{kind: "step", name: "added"})
		default:
			changed = append(changed, statement{kind: "return", name: "return"})
		}
		changed = append(changed, st)
	}
	return changed
}

type callStatus int

const (
	notCalled callStatus = iota
	hasNotReturned
	returnedResult
	returnedError
)

// trace has the calls that a function has made, by name. Once a run is suspended, they are its stored calls. The function itself writes
// the trace, so that the oracle depends on nothing that the engine reports.
type trace map[string]callStatus

// callsHiddenBy returns the calls that code misses if each branch stops at its first call without an outcome.
func (tr trace) callsHiddenBy(code []statement) []string {
	unreached := maps.Clone(tr)
	tr.walk(code, unreached)
	return slices.Sorted(maps.Keys(unreached))
}

// walk deletes the calls that a branch reaches from unreached, and returns how the branch ends.
func (tr trace) walk(code []statement, unreached trace) callStatus {
	for _, st := range code {
		delete(unreached, st.name)
		status := tr[st.name]
		switch st.kind {
		case "return":
			return returnedResult
		case "keep": // its checkpoint belongs to the actions that it has kept
			continue
		case "parallel", "map":
			status = tr.walkBranches(st, unreached)
		}
		if status == notCalled || status == hasNotReturned {
			return hasNotReturned
		}
		if status == returnedError && !st.ignoresFailure {
			return returnedError
		}
	}
	return returnedResult
}

func (tr trace) walkBranches(st statement, unreached trace) callStatus {
	status := returnedResult
	for _, branch := range st.branches {
		if status == returnedError && st.kind == "map" { // only a Map with a limit of 1 has items that fail
			break
		}
		if end := tr.walk(branch, unreached); end != returnedResult && status != hasNotReturned {
			status = end
		}
	}
	return status
}
