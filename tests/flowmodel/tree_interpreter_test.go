package flowmodel

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// This file executes the plans of TestTreeModel.

const treeWorkflow, eventSignal = "tree", "event"

// treeInput is the input of every run.
type treeInput struct {
	Plan, Round int
	Name        string // as in input
	At          time.Time
	Timeout     time.Duration
}

// replay is one call of a plan's function.
type replay struct {
	treeInput
	scenario   *treeScenario
	process    *process // nil in CheckReplay
	session    *session
	workflow   *flow.Workflow[treeInput, string]
	runID      string
	began      moment
	stored     storedRun // when the function was called
	generation *generation
	version    int // the result of Version
	lastEvent  int // part of the children's IDs, because a run that starts over for a signal has the same input

	// The journal guards these fields.
	hasReturned bool
	results     map[string]callResult
	effects     []string // the steps that have succeeded
}

func (x *replay) String() string { return fmt.Sprintf("%s, round %d", x.Name, x.Round) }

// registerOn adds the workflow to e, which belongs to p unless that is nil.
func (s *treeScenario) registerOn(e *flow.Engine, p *process) (w *flow.Workflow[treeInput, string]) {
	w = flow.Register(e, treeWorkflow, func(c *flow.Context, in treeInput) (string, error) {
		x := &replay{treeInput: in, scenario: s, process: p, workflow: w, runID: c.RunID(), results: map[string]callResult{}}
		codeVersion := codeVersions - 1
		if p != nil {
			defer p.gate.enterFunction()()
			x.session, codeVersion = p.session, p.version
		}
		isFirst := s.beginReplay(x)
		if codeVersion > 0 { // the first version of the code lacks the call
			x.version = flow.Version(c, codeVersion)
			x.require(x.version <= codeVersion && (!isFirst || x.version == codeVersion), "Version(%d) returned %d", codeVersion, x.version)
			_ = x.record("Version", x.version, nil)
		}
		c.ExpectSignals(s.code.signals...) // a signal can outlast its wait, and even its run
		err := x.runPlan(c, s.code.plans[in.Plan])
		s.locked(func() { x.hasReturned, x.generation.hasReturned = true, x.generation.hasReturned || p != nil })
		return in.Name, err
	})
	return w
}

func (x *replay) runPlan(c *flow.Context, p *plan) error {
	err := x.readEvents(c, p)
	if err == nil {
		err = x.runNodes(c, p.nodes)
	}
	isCancelled := errors.Is(err, flow.ErrCancelled)
	switch _, onlyStepErrors := failedChildren(err); {
	case err == nil && x.Round+1 < p.rounds:
		next := x.treeInput
		next.Round++
		return flow.ContinueAsNew(next)
	case err == nil, p.isResumable && onlyStepErrors:
		return err
	case isCancelled && p.compensatesByRun:
		child, err := x.startChild(c, "compensation", childSpec{plan: x.scenario.code.trivial})
		if err == nil {
			err = x.wait(c, child)
		}
		x.require(!errors.Is(err, flow.ErrCancelled), "the cancellation has reached a child that compensates")
	}
	for _, name := range slices.Sorted(slices.Values(x.effects)) {
		undoErr := flow.Do(c, "undo-"+name, func(ctx context.Context) error {
			x.process.gate.pass(inStep)
			x.require(!errors.Is(context.Cause(ctx), flow.ErrCancelled), "a step with IgnoreCancel was interrupted")
			return nil
		}, flow.StepOptions{IgnoreCancel: true, Interruptible: true})
		x.require(undoErr == nil, "the undoing of %s returned %v", name, undoErr)
	}
	if !isCancelled {
		return errors.New(err.Error()) // resumable only if no call has followed a failure
	}
	return err
}

func (x *replay) readEvents(c *flow.Context, p *plan) error {
	for i := 0; p.eventTimeout != 0; i++ {
		token, err := flow.WaitForSignal[int](c, eventSignal, p.eventTimeout)
		x.recordEvent(fmt.Sprint(eventSignal, i), token, err)
		if errors.Is(err, flow.ErrTimeout) {
			break
		} else if err != nil {
			return err
		}
		x.lastEvent = token
	}
	return nil
}

func (x *replay) runNodes(c *flow.Context, nodes []*node) error {
	for _, n := range nodes {
		if n.minVersion > x.version {
			continue
		}
		if err := x.runNode(c, n); err != nil && (!n.ignoresFailure || errors.Is(err, flow.ErrCancelled)) {
			return err
		}
	}
	return nil
}

func (x *replay) runNode(c *flow.Context, n *node) error {
	switch n.kind {
	case kindSleep:
		return x.record(n.name, nil, flow.Sleep(c, n.name, n.duration))
	case kindRead:
		return flow.Do(c, n.name, func(context.Context) error { return nil }, flow.StepOptions{MayRepeatAfterCrash: true})
	case kindParallel:
		return flow.ForEach(c, n.branches, len(n.branches), func(c *flow.Context, _ int, nodes []*node) error { return x.runNodes(c, nodes) })
	case kindMap:
		return x.runMap(c, n)
	case kindSelect, kindAttach:
		return x.runChildren(c, n)
	}
	opts := flow.StepOptions{Interruptible: n.isInterruptible, Ticket: n.ticket, Backoff: func(int) time.Duration { return retryDelay }}
	token, err := flow.Step(c, n.name, func(ctx context.Context) (int, error) { return x.attempt(ctx, n) }, opts)
	if err == nil {
		x.scenario.locked(func() { x.effects = append(x.effects, n.name) })
	}
	return x.record(n.name, token, err)
}

func (x *replay) runMap(c *flow.Context, n *node) error {
	var inProgress, begun, highest atomic.Int64
	results, err := flow.Map(c, n.name, n.branches, n.limit, func(c *flow.Context, i int, nodes []*node) (int, error) {
		begun.Add(1)
		x.scenario.locked(func() { highest.Store(max(highest.Load(), int64(i+1))) })
		x.require(inProgress.Add(1) <= int64(n.limit), "%s exceeds its limit", n.name)
		err := x.runNodes(c, nodes)
		inProgress.Add(-1) // not deferred, because a suspended item keeps its place
		return i + 1, err
	})
	x.require(inProgress.Load() == 0, "%s has returned before its items", n.name)
	x.require(begun.Load() == highest.Load(), "%s has skipped an item", n.name)
	x.require(err != nil || !slices.Contains(results, 0), "%s has returned %v without an error", n.name, results)
	return x.record(n.name, fmt.Sprint(results, " of ", begun.Load()), err)
}

type startedChild struct {
	*flow.Child[string]
	id string
}

func (x *replay) startChild(c *flow.Context, name string, spec childSpec) (startedChild, error) {
	id, opts := fmt.Sprintf("%s.%d.%d/%s", x.Name, x.Round, x.lastEvent, name), spec.at(x.scenario.clock.Now())
	child, err := flow.StartChild(c, x.workflow, id, treeInput{Plan: spec.plan.index, Name: id, At: opts.At, Timeout: opts.Timeout}, opts)
	return startedChild{child, id}, x.record("start "+id, nil, err)
}

func (x *replay) wait(c *flow.Context, child startedChild) error {
	name, err := child.Wait(c)
	x.require(err != nil || name == child.id, "child %s returned the result of %s", child.id, name)
	return x.record("child "+child.id, name, err)
}

func (x *replay) runChildren(c *flow.Context, n *node) error {
	var children []startedChild
	for i, spec := range n.children {
		child, err := x.startChild(c, fmt.Sprint(n.name, "-", i), spec)
		if err != nil {
			return err
		}
		children = append(children, child)
	}
	err := x.runNodes(c, n.branches[0])
	if err == nil && n.kind == kindSelect {
		err = x.runSelect(c, n, children)
	}
	for _, child := range slices.Repeat(children, n.waits) {
		if err == nil {
			err = x.wait(c, child)
		}
	}
	return err
}

// runSelect reverses the sources in every other version of the code.
func (x *replay) runSelect(c *flow.Context, n *node, children []startedChild) error {
	sources := []flow.Source{flow.OnSignal[int](n.name)}
	for _, child := range children {
		sources = append(sources, child.Child)
	}
	arguments := slices.Clone(sources)
	isReversed := x.process != nil && x.process.version%2 == 1
	if isReversed {
		slices.Reverse(arguments)
	}
	i, err := flow.Select(c, n.name, n.duration, arguments...)
	if isReversed && err == nil {
		i = len(sources) - 1 - i
	}
	switch err = x.record(n.name, i, err); {
	case errors.Is(err, flow.ErrTimeout):
		return nil
	case err != nil:
		return err
	case i > 0:
		x.requireFinished(children[i-1].id)
		return x.wait(c, children[i-1])
	}
	token, err := flow.WaitForSignal[int](c, n.name, -1)
	x.require(err == nil, "%s has chosen a signal, but the wait for it returned %v", n.name, err)
	return x.record("signal "+n.name, token, err)
}

// attempt is the function of every step that has an effect.
func (x *replay) attempt(ctx context.Context, n *node) (token int, _ error) {
	s := x.scenario
	e := s.beginEffect(x, n, flow.IdempotencyKey(ctx))
	if err := x.emitItems(ctx, e); err != nil {
		return 0, err
	}
	x.process.gate.pass(inStep)
	if e.token%4 == 0 {
		s.checkReplay(x.runID)
	}
	if n.isInterruptible {
		s.interruptIfArmed(ctx, x)
	}
	failure := errors.New("out of order")
	switch {
	case ctx.Err() != nil && e.token%2 == 0: // other steps ignore their ctx
		return 0, s.failEffect(e, ctx.Err())
	case e.number <= n.transientFailures:
		return 0, s.failEffect(e, failure)
	case e.number <= n.transientFailures+n.permanentFailures:
		return 0, s.failEffect(e, mongostore.Permanent(failure))
	}
	return e.token, nil
}
