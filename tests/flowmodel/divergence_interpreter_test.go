package flowmodel

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// This file executes the functions of TestStrictDeploys.

// orderState is what the function of a run and its steps have seen and done.
type orderState struct {
	code    []statement
	trace   trace
	effects []string // sorted; one for each attempt of a step, an action or an undo
	guesses int      // the calls that have returned a value that no step, signal or child has
}

// orderWorld is an engine with its own database and clock.
type orderWorld struct {
	*scenario
	orders *flow.Workflow[int, int]
	child  *flow.Workflow[orderCall, int]
	action *flow.Action[orderCall, int]

	mu     sync.Mutex
	states map[string]*orderState // by the ID of a root
}

type orderCall struct {
	Run, Name string
	Variant   int
}

const childSignal = "go"

// register replaces the operator by an engine that also executes the runs.
func (w *orderWorld) register() {
	cfg := mongostore.Config{Database: w.db, Clock: w.clock, OpTimeout: mongotest.Timeout, OutcomeTimeout: mongotest.Timeout}
	store, err := mongostore.New(w.ledger.Database().Client(), cfg)
	w.requireNoError(err)
	w.t.Cleanup(func() { w.requireNoError(store.Close(context.Background())) })
	w.operator, err = flow.New(store, flow.Options{
		Strict: w.isStrict, Workers: 8, LeaseFor: leaseFor, Retention: 1000 * time.Hour, StuckAfter: -1,
		Step: flow.StepOptions{Backoff: func(int) time.Duration { return retryDelay }},
	})
	w.requireNoError(err)
	w.orders = flow.Register(w.operator, "order", w.interpret)
	w.action = flow.RegisterAction(w.operator, "charge", w.makeEffect, func(ctx context.Context, in orderCall, _ int) error {
		_, err := w.makeEffect(ctx, orderCall{Run: in.Run, Name: "undo " + in.Name})
		return err
	})
	w.child = flow.Register(w.operator, "child", func(c *flow.Context, in orderCall) (int, error) {
		if _, err := w.runStep(c, in); err != nil {
			return 0, err
		}
		return flow.WaitForSignal[int](c, childSignal, 0)
	})
}

func (w *orderWorld) update(id string, change func(*orderState)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	change(w.states[id])
}

func (w *orderWorld) stateOf(id string) (state orderState) {
	w.update(id, func(o *orderState) {
		state = orderState{o.code, maps.Clone(o.trace), slices.Clone(o.effects), o.guesses}
	})
	return state
}

func (w *orderWorld) makeEffect(_ context.Context, in orderCall) (result int, err error) {
	w.update(in.Run, func(o *orderState) {
		i, isRetry := slices.BinarySearch(o.effects, in.Name)
		o.effects = slices.Insert(o.effects, i, in.Name)
		switch {
		case in.Variant == failsForGood:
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
	err := w.runBranch(c, w.stateOf(c.RunID()).code)
	if err != nil {
		_, cleanUpErr := w.runStep(c, orderCall{Run: c.RunID(), Name: "clean up"})
		err = errors.Join(err, cleanUpErr)
	}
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
			o.guesses++
		}
	})
	return err
}

// runCall returns 1 or an error, unless the engine has guessed the result.
func (w *orderWorld) runCall(c *flow.Context, st statement) (int, error) {
	in, timeout := orderCall{c.RunID(), st.name, st.variant}, time.Duration(st.variant)*time.Minute
	switch st.kind {
	case "step":
		return w.runStep(c, in)
	case "action":
		return w.action.Do(c, st.name, in)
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
	_, err := flow.Map(c, st.name, st.branches, 1+st.variant, func(c *flow.Context, i int, item []statement) (int, error) {
		return i, w.runBranch(c, item)
	})
	return 1, err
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
