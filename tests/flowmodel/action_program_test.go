package flowmodel

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/execstore/mongostore/flow"
)

// diceFor returns random choices that depend only on the values, and not on the order in which workers run.
func diceFor(values ...any) dice {
	h := fnv.New64a()
	_, _ = fmt.Fprintln(h, values...) // a hash never fails
	return dice{rand.New(rand.NewPCG(h.Sum64(), 0))}
}

type sagaInput struct {
	Round   int // the number of calls of ContinueAsNew so far
	IsChild bool

	HasNoActions bool // steps replace the actions, so that most rewinds are accepted
}

// statement is a part of a generated function.
type statement struct {
	kind, name     string
	variant        int  // selects the registered action, the duration, or the limit of a Map
	ignoresFailure bool // but never ErrCancelled
	branches       [][]statement
	input          string // how a deploy has changed the input of an order's action; see inputChanges
}

func (st statement) String() string {
	text := fmt.Sprintf("%s/%d", st.name, st.variant)
	if st.ignoresFailure {
		text += "?"
	}
	if st.branches != nil {
		text += fmt.Sprint(st.branches)
	}
	return text
}

var (
	registeredActions = []string{"book", "charge", "reserve"}
	statementWeights  = map[string]int{
		"action": 16, "keep": 5, "step": 3, "wait": 4, "sleep": 3, "parallel": 2, "map": 1, "child": 1, "reject": 1, "return": 1,
	}
	// namesPerKind is small, so that unrelated functions often share calls.
	namesPerKind = map[string]int{"action": 4, "step": 2, "wait": 2, "sleep": 2, "parallel": 1, "map": 1, "child": 1}
)

type sagaGenerator struct {
	dice
	sagaInput
	usedNames map[string]bool
}

// generateSaga returns a version of a run's function. Most versions begin with some statements of the previous one, so that a run may
// continue with them.
func generateSaga(seed uint64, version int, id string, in sagaInput) []statement {
	d := diceFor(seed, version, id, in.Round)
	var code []statement
	if version > 0 && d.chance(75) {
		previous := generateSaga(seed, version-1, id, in)
		code = previous[:1+d.IntN(len(previous)-1)]
	}
	g := sagaGenerator{d, in, map[string]bool{"child0": in.IsChild}}
	for _, name := range namesIn(code) {
		g.usedNames[name] = true
	}
	last := pick(d, "return", "return", "reject", "reject", "continue")
	if last == "continue" && in.Round > 0 {
		last = "return"
	}
	return slices.Concat(code, g.generate(max(2+d.IntN(4)-len(code), 0), ""), []statement{{kind: last, name: last}})
}

// generate returns n statements. item is the suffix of the names inside a Map.
func (g sagaGenerator) generate(n int, item string) (list []statement) {
	var weights map[string]int
	if g.HasNoActions {
		weights = map[string]int{"child": 7, "wait": 8, "parallel": 4, "map": 2, "keep": 1}
	}
	for len(list) < n {
		kind := pickWeighted(g.dice, statementWeights, weights)
		st := statement{kind: kind, name: kind, variant: g.IntN(len(registeredActions))}
		if count := namesPerKind[kind]; count > 0 {
			if st.name += fmt.Sprint(g.IntN(count)); kind == "action" {
				st.name += item
			}
			if g.usedNames[st.name] {
				continue
			}
			g.usedNames[st.name], st.ignoresFailure = true, g.chance(40)
		}
		switch kind {
		case "action":
			if g.HasNoActions {
				st.kind = "step"
			}
		case "parallel":
			st.branches = [][]statement{g.generate(2, item), g.generate(1+g.IntN(2), item)}
		case "map":
			st.branches = [][]statement{g.generate(1, "a"), g.generate(2, "b"), g.generate(1, "c")}
		}
		list = append(list, st)
	}
	return list
}

// nameInRound makes the names of a run's calls unique across ContinueAsNew.
func nameInRound(name string, round int) string { return fmt.Sprintf("%s.%d", name, round) }

// sagaReplay is one call of a generated function.
type sagaReplay struct {
	*sagaProcess
	sagaInput
}

// interpret is the function of every run. Its result lists the successful actions that it has reached.
func (p *sagaProcess) interpret(c *flow.Context, in sagaInput) ([]string, error) {
	c.ExpectSignals("wait0", "wait1")
	version, code := p.service.beginFunction(p, c.RunID(), in)
	passed, err := sagaReplay{p, in}.runBranch(c, code)
	if errors.Is(err, flow.ErrCancelled) && diceFor(p.service.seed, version, c.RunID()).chance(15) {
		return passed, nil
	}
	return passed, err
}

// runBranch returns the successful actions of the branch, and of those that it has joined.
func (x sagaReplay) runBranch(c *flow.Context, code []statement) (passed []string, _ error) {
	for _, st := range code {
		switch st.kind {
		case "return":
			return passed, nil
		case "reject":
			return passed, errors.New("a check has failed")
		case "continue":
			return passed, flow.ContinueAsNew(sagaInput{x.Round + 1, x.IsChild, x.HasNoActions})
		case "keep":
			x.service.beginKeep(x.sagaProcess, c.RunID(), passed)
			flow.Keep(c)
			x.service.endKeep(x.sagaProcess, c.RunID(), passed)
		default:
			more, err := x.runCall(c, st)
			if passed = append(passed, more...); err != nil && (!st.ignoresFailure || errors.Is(err, flow.ErrCancelled)) {
				return passed, err
			}
		}
	}
	return passed, nil
}

func (x sagaReplay) runCall(c *flow.Context, st statement) (passed []string, err error) {
	name, duration := nameInRound(st.name, x.Round), time.Duration(1+st.variant)*leaseFor
	byBranch := make([][]string, len(st.branches))
	runItem := func(c *flow.Context, i int) (err error) {
		byBranch[i], err = x.runBranch(c, st.branches[i])
		return err
	}
	switch st.kind {
	case "action":
		request := x.service.newRequest(x.sagaProcess, c.RunID(), name, x.Round, registeredActions[st.variant])
		action := x.actions[request.Action]
		stored, hasBegun := action.StoredInput(c, name)
		if hasBegun {
			request = stored
		}
		var result int
		result, err = action.Do(c, name, request)
		if err == nil {
			return x.service.checkResult(request, result), nil
		}
	case "step":
		err = flow.Do(c, name, func(ctx context.Context) error {
			x.gate.pass(inStep)
			return x.service.callStep(x.sagaProcess, c.RunID(), name, flow.IdempotencyKey(ctx), x.Round)
		}, flow.StepOptions{MayRepeatAfterCrash: st.variant == 0})
	case "wait":
		_, err = flow.WaitForSignal[int](c, st.name, duration)
	case "sleep":
		err = flow.Sleep(c, name, duration)
	case "child":
		_, err = flow.RunChild(c, x.workflow, c.ChildID(name), sagaInput{IsChild: true, HasNoActions: x.HasNoActions})
	case "parallel":
		err = flow.Parallel(c, func(c *flow.Context) error { return runItem(c, 0) }, func(c *flow.Context) error { return runItem(c, 1) })
	case "map":
		_, err = flow.Map(c, name, st.branches, 1+st.variant, func(c *flow.Context, i int, _ []statement) (int, error) {
			return i, runItem(c, i)
		})
	}
	return slices.Concat(byBranch...), err
}
