package flowmodel

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// This file executes the functions of TestDeployModel and TestRewindModel.

// orderState is what the function of a run and its steps have seen and done.
type orderState struct {
	code      []statement
	trace     trace
	effects   []string       // sorted; one for each attempt of a step, an action or an undo
	prices    map[string]int // by action: the input of its latest attempt
	faults    []string
	hasOutage bool // each step fails for good, except for the clean-up
	// The function has returned, and has done so with an error.
	hasReturned, hasFailed bool
}

// orderWorld is an engine with its own database and clock.
type orderWorld struct {
	*scenario
	orders *flow.Workflow[int, int]
	child  *flow.Workflow[orderCall, int]
	action *flow.Action[charge[int], int]
	// These have the input types of later deploys.
	notedAction   *flow.Action[notedCharge, int]
	retypedAction *flow.Action[charge[string], int]

	mu     sync.Mutex
	states map[string]*orderState // by the ID of a root
}

type orderCall struct {
	Run, Name string
	Variant   int
}

type charge[Price any] struct {
	Call  orderCall
	Price Price
}

type notedCharge struct {
	charge[int]
	Note string
}

const (
	childSignal = "go"
	cleanUpStep = "clean up"
	// An action has oldPrice, unless a deploy has raised it.
	oldPrice, newPrice = 10, 12
)

func newOrderWorld(t *testing.T, server *mongotest.Server, seed, index uint64) *orderWorld {
	w := &orderWorld{scenario: newEmptyScenario(t, server, seed, index, theme{}), states: map[string]*orderState{}}
	w.codec = codecOfScenario(t, index)
	w.setUpDatabase(seed, index)
	w.register()
	return w
}

func newOrderState(code []statement) *orderState {
	return &orderState{code: code, trace: trace{}, prices: map[string]int{}}
}

// register replaces the operator by an engine that also executes the runs.
func (w *orderWorld) register() {
	cfg := mongostore.Config{Database: w.db, Clock: w.clock, Codec: w.codec, OpTimeout: mongotest.Timeout, OutcomeTimeout: mongotest.Timeout}
	store, err := mongostore.New(w.ledger.Database().Client(), cfg)
	w.requireNoError(err)
	w.t.Cleanup(func() { w.requireNoError(store.Close(context.Background())) })
	w.operator, err = flow.New(store, flow.Options{
		Workers: 8, LeaseFor: leaseFor, Retention: 1000 * time.Hour, StuckAfter: -1,
		Step: flow.StepOptions{Backoff: func(int) time.Duration { return retryDelay }},
	})
	w.requireNoError(err)
	w.orders = flow.Register(w.operator, "order", w.interpret)
	w.action = registerCharge(w, "charge", func(in charge[int]) charge[int] { return in })
	w.notedAction = registerCharge(w, "noted charge", func(in notedCharge) charge[int] { return in.charge })
	w.retypedAction = registerCharge(w, "retyped charge", func(in charge[string]) charge[int] { return charge[int]{in.Call, oldPrice} })
	w.child = flow.Register(w.operator, "child", func(c *flow.Context, in orderCall) (int, error) {
		if _, err := w.runStep(c, in); err != nil {
			return 0, err
		}
		return flow.WaitForSignal[int](c, childSignal, 0)
	})
}

// registerCharge adds an action whose input can be converted to a charge.
func registerCharge[In any](w *orderWorld, name string, convert func(In) charge[int]) *flow.Action[In, int] {
	do := func(ctx context.Context, input In) (int, error) {
		in := convert(input)
		w.update(in.Call.Run, func(o *orderState) { o.prices[in.Call.Name] = in.Price })
		return w.makeEffect(ctx, in.Call)
	}
	return flow.RegisterAction(w.operator, name, do, func(ctx context.Context, input In, _ int) error {
		call := convert(input).Call
		_, err := w.makeEffect(ctx, orderCall{Run: call.Run, Name: "undo " + call.Name})
		return err
	})
}

func (w *orderWorld) update(id string, change func(*orderState)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	change(w.states[id])
}

func (w *orderWorld) stateOf(id string) (state orderState) {
	w.update(id, func(o *orderState) {
		state = *o
		state.trace = maps.Clone(o.trace)
		state.effects = slices.Clone(o.effects)
		state.prices = maps.Clone(o.prices)
		state.faults = slices.Clone(o.faults)
	})
	return state
}

func (w *orderWorld) makeEffect(_ context.Context, in orderCall) (result int, err error) {
	w.update(in.Run, func(o *orderState) {
		i, isRetry := slices.BinarySearch(o.effects, in.Name)
		o.effects = slices.Insert(o.effects, i, in.Name)
		switch {
		case in.Variant == failsForGood, o.hasOutage && strings.HasPrefix(in.Name, "step"):
			err = mongostore.Permanent(errRejected)
		case in.Variant == needsRetry && !isRetry:
			err = errors.New("out of order")
		}
	})
	return 1, err
}

func (w *orderWorld) runStep(c *flow.Context, in orderCall) (int, error) {
	return flow.Step(c, in.Name, func(ctx context.Context) (int, error) { return w.makeEffect(ctx, in) })
}

func (w *orderWorld) interpret(c *flow.Context, _ int) (int, error) {
	code := w.stateOf(c.RunID()).code
	c.ExpectSignals(namesIn(code)...) // a rewind makes signals unread again
	err := w.runBranch(c, code)
	if err != nil {
		_, cleanUpErr := w.runStep(c, orderCall{Run: c.RunID(), Name: cleanUpStep})
		err = errors.Join(err, cleanUpErr)
	}
	w.update(c.RunID(), func(o *orderState) {
		o.hasReturned = true
		o.hasFailed = err != nil
	})
	return 1, err
}

func (w *orderWorld) runBranch(c *flow.Context, code []statement) (err error) {
	for _, st := range code {
		switch st.kind {
		case "return":
			return nil
		case "keep":
			flow.Keep(c)
			continue
		case "parallel":
			var branches []func(*flow.Context) error
			for _, branch := range st.branches {
				branches = append(branches, func(c *flow.Context) error { return w.runBranch(c, branch) })
			}
			err = flow.Parallel(c, branches...)
		default:
			err = w.traceCall(c, st)
		}
		if err != nil && (!st.ignoresFailure || errors.Is(err, flow.ErrCancelled)) {
			return err
		}
	}
	return nil
}

func (w *orderWorld) traceCall(c *flow.Context, st statement) error {
	w.update(c.RunID(), func(o *orderState) { o.trace[st.name] = max(o.trace[st.name], hasNotReturned) })
	result, err := w.runCall(c, st)
	w.update(c.RunID(), func(o *orderState) {
		if o.trace[st.name] = returnedResult; err != nil {
			o.trace[st.name] = returnedError
		} else if result != 1 {
			o.faults = append(o.faults, fmt.Sprint(st.name, " has returned ", result))
		}
	})
	return err
}

// runCall returns 1 or an error.
func (w *orderWorld) runCall(c *flow.Context, st statement) (int, error) {
	in, timeout := orderCall{c.RunID(), st.name, st.variant}, time.Duration(st.variant)*time.Minute
	switch st.kind {
	case "step":
		return w.runStep(c, in)
	case "action":
		return w.runAction(c, st, in)
	case "sleep":
		return 1, flow.Sleep(c, st.name, time.Minute+timeout)
	case "wait":
		return flow.WaitForSignal[int](c, signalFor(st), timeout)
	case "select":
		return flow.Select(c, st.name, timeout, flow.OnSignal[int](unsentPrefix+"first"), flow.OnSignal[int](signalFor(st)),
			flow.OnSignal[int](unsentPrefix+"last"))
	case "child":
		if st.variant != isAttached {
			return flow.RunChild(c, w.child, c.ChildID(st.name), in)
		}
		in.Variant = succeedsAtOnce // a retry in the child would look like an effect of a blocked parent
		child, err := flow.StartChild(c, w.child, c.ChildID(st.name), in)
		if err != nil {
			return 0, err
		}
		return child.Wait(c)
	}
	items := []int{0, 1, 2}[:len(st.branches)] // a deploy changes the code of an item, and not the item
	_, err := flow.Map(c, st.name, items, 1+st.variant, func(c *flow.Context, i, _ int) (int, error) {
		return i, w.runBranch(c, st.branches[i])
	})
	return 1, err
}

func (w *orderWorld) runAction(c *flow.Context, st statement, call orderCall) (int, error) {
	in := charge[int]{call, oldPrice}
	switch st.input {
	case addMember:
		return w.notedAction.Do(c, st.name, notedCharge{in, "new"})
	case retypeMember:
		return w.retypedAction.Do(c, st.name, charge[string]{call, fmt.Sprint(oldPrice)})
	case raisePrice:
		in.Price = newPrice
	case raisePriceSafely:
		in.Price = newPrice
		stored, hasBegun := w.action.StoredInput(c, st.name)
		if hasBegun {
			in = stored
		}
	}
	return w.action.Do(c, st.name, in)
}

// unsentPrefix begins the names of the signals that the test never sends.
const unsentPrefix = "unsent-"

func signalFor(st statement) string {
	if st.variant == timesOut {
		return unsentPrefix + st.name
	}
	return st.name
}

// sendAwaitedSignals signals the pending waits of a run, which may be a child.
func (w *orderWorld) sendAwaitedSignals(id string) {
	for _, pending := range w.pendingWaitsAndSources(id) {
		if name, _, _ := strings.Cut(callNameOf(pending.Name), "#"); !strings.HasPrefix(name, unsentPrefix) {
			w.requireNoError(w.operator.Signal(w.ctx, id, name, 1, ""))
		}
	}
}

func (w *orderWorld) pendingWaitsAndSources(id string) []flow.Pending {
	return slices.DeleteFunc(w.describe(id).Pending, func(p flow.Pending) bool { return !strings.Contains(p.Name, "signal ") })
}
