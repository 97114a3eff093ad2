package flowmodel

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// input is the input of every run.
type input struct {
	Workflow, Round int
	// Name identifies the run in the journal. It is the ID of a child. The ID of a root is used again after its
	// deletion, so its Name also has a number.
	Name string
}

// receipt is the result of a step. Token identifies the attempt.
type receipt struct {
	Token   int
	Padding string
}

const (
	roundLabel = "round"
	// The error of a function that has kept its charges for Resume begins with this, and the IDs of its failed children.
	resumablePrefix = "resumable"
	retryDelay      = 10 * time.Second
)

// execution is one call of a workflow function.
type execution struct {
	input
	scenario *scenario
	process  *process
	session  *session
	record   *runRecord
	runID    string
	// The versions of the code's calls and of their tickets.
	version, ticketVersion int
	continuesAsNew         bool

	mu      sync.Mutex
	charges []string
	queued  []int // the tokens of the results that may not be stored yet
}

// interpret is the function of every workflow.
func (p *process) interpret(c *flow.Context, in input) (string, error) {
	defer p.gate.enterFunction()()
	x := &execution{input: in, scenario: p.scenario, process: p, session: p.session, runID: c.RunID(), ticketVersion: p.version}
	if !x.scenario.program.deploysOnlyTickets {
		x.version = p.version
	}
	if x.scenario.hasFix {
		x.version = fixedVersion
	}
	x.record = x.scenario.journal.beginExecution(x)
	x.enterRunSlot()
	result, err := x.runWorkflow(c)
	x.leaveRunSlot()
	return result, err
}

func (x *execution) runWorkflow(c *flow.Context) (string, error) {
	in := x.input
	c.ExpectSignals(x.scenario.program.signalNames()...) // a late signal stays unread, also in the next round
	c.SetLabel(roundLabel, fmt.Sprint(in.Round))
	w := x.scenario.program.workflows[in.Workflow]
	err := x.runCalls(c, w.calls)
	switch children, onlyStepErrors := failedChildren(err); {
	case err == nil && in.Round+1 < w.rounds:
		in.Round, x.continuesAsNew = in.Round+1, true
		return "", flow.ContinueAsNew(in)
	case err == nil:
		return in.Name, nil
	case w.isResumable && onlyStepErrors:
		return "", fmt.Errorf("%s %s: %w", resumablePrefix, strings.Join(children, " "), err)
	case len(x.charges) == 0 && !errors.Is(err, flow.ErrCancelled): // no refund would keep Resume from accepting the run
		return "", &flow.StepError{Message: err.Error()} // Resume refuses a StepError that no call has returned
	}
	slices.Sort(x.charges)
	for _, charge := range x.charges {
		refund := &call{kind: kindStep, name: refundPrefix + charge, ignoresCancel: true, tickets: x.scenario.program.calls[charge].tickets}
		err = errors.Join(err, x.runStep(c, refund))
	}
	return "", err
}

func isChildID(name string) bool { return strings.Contains(name, "/") }

// failedChildren returns the IDs of the children in err, and whether err holds only errors of steps and children.
func failedChildren(err error) (ids []string, onlyStepErrors bool) {
	switch err := err.(type) {
	case *flow.StepError:
		if isChildID(err.Step) {
			ids = []string{err.Step}
		}
		return ids, true
	case interface{ Unwrap() []error }:
		for _, cause := range err.Unwrap() {
			more, ok := failedChildren(cause)
			if !ok {
				return nil, false
			}
			ids = append(ids, more...)
		}
		return ids, true
	}
	return nil, false
}

func (x *execution) runCalls(c *flow.Context, calls []*call) error {
	for _, call := range calls {
		if !x.makesCall(c, call) {
			continue
		}
		err := x.runCall(c, call)
		if err != nil && (!call.ignoresFailure || errors.Is(err, flow.ErrCancelled)) {
			return err
		}
	}
	return nil
}

func (x *execution) makesCall(c *flow.Context, st *call) bool {
	if x.version != fixedVersion {
		return !st.absentIn[x.version]
	}
	return !st.isOptional() || c.HasCall(st.storedName())
}

func (x *execution) runCall(c *flow.Context, st *call) error {
	j := x.scenario.journal
	switch st.kind {
	case kindSleep:
		return flow.Sleep(c, st.name, st.duration)
	case kindWait:
		token, err := flow.WaitForSignal[int](c, st.signal, st.duration)
		j.endWait(x, st, token, err)
		return err
	case kindChild:
		id := fmt.Sprintf("%s.%d/%s", x.Name, x.Round, st.name)
		j.reachChild(x, id)
		name, err := flow.RunChild(c, x.process.workflow, id, input{Workflow: st.child.index, Name: id})
		if err == nil && name != id {
			j.reportViolation("child %s returned the result of %s", id, name)
		}
		return err
	case kindParallel:
		return flow.ForEach(c, st.branches, len(st.branches), func(c *flow.Context, _ int, branch []*call) error { return x.runCalls(c, branch) })
	case kindLoop:
		return flow.ForEach(c, make([]struct{}, loopItems), 13, func(c *flow.Context, i int, _ struct{}) error {
			return x.runStep(c, &call{kind: kindStep, name: fmt.Sprintf("%s-%d", st.name, i), resultBytes: 100})
		})
	}
	return x.runStep(c, st)
}

func (x *execution) runStep(c *flow.Context, st *call) error {
	run := flow.Step[receipt]
	if st.kind == kindTransaction {
		run = flow.Transaction[receipt]
	}
	reachedAt := x.scenario.clock.Now()
	opts := flow.StepOptions{IgnoreCancel: st.ignoresCancel, Backoff: func(int) time.Duration { return retryDelay }}
	opts.MayRepeatAfterCrash, opts.Ticket = x.scenario.mayRepeat(st), st.tickets[x.ticketVersion]
	returnsEarly := opts.MayRepeatAfterCrash && st.kind != kindTransaction && opts.Ticket.Limit == ""
	earlier, wasAttempted := x.queuedResults(), false
	r, err := run(c, st.name, func(ctx context.Context) (receipt, error) {
		if wasAttempted = true; !returnsEarly {
			x.scenario.journal.confirmResults(x, earlier)
		}
		return x.attemptStep(ctx, st, reachedAt)
	}, opts)
	if err == nil && returnsEarly && wasAttempted {
		x.addQueuedResult(r.Token)
	} else {
		x.scenario.journal.endStep(x, st, r.Token, err)
	}
	if err == nil && st.kind == kindCharge {
		x.mu.Lock()
		defer x.mu.Unlock()
		x.charges = append(x.charges, st.name)
	}
	return err
}

// mayRepeat reports whether a step has MayRepeatAfterCrash. The last digit of its name decides, which takes no random number.
func (s *scenario) mayRepeat(st *call) bool {
	return s.hasRepeatableSteps && !strings.ContainsAny(st.name[len(st.name)-1:], "37")
}

func (x *execution) queuedResults() []int {
	x.mu.Lock()
	defer x.mu.Unlock()
	return slices.Clone(x.queued)
}

func (x *execution) addQueuedResult(token int) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.queued = append(x.queued, token)
}

// attemptStep is the function of every step.
func (x *execution) attemptStep(ctx context.Context, st *call, reachedAt time.Time) (receipt, error) {
	j, key := x.scenario.journal, flow.IdempotencyKey(ctx)
	a := j.beginAttempt(x, st, key, reachedAt)
	defer j.enterStep(a)()
	if a.ticket().Limit != "" {
		time.Sleep(2 * time.Millisecond) // makes an overlap likelier
	}
	point := inStep
	if st.kind == kindTransaction {
		point = inTransaction
	}
	if x.process.gate.pass(point) && x.session.isCutOff.Load() {
		if <-ctx.Done(); a.token%2 == 0 { // other steps ignore their ctx
			return receipt{}, ctx.Err()
		}
	}
	switch err := errors.New("out of order"); {
	case a.number <= st.transientFailures:
		j.endAttempt(a, failedTransiently)
		if a.number > 1 {
			err = mongostore.RetryAfter(2*retryDelay, err)
		}
		return receipt{}, err
	case a.number <= st.transientFailures+st.permanentFailures:
		j.endAttempt(a, failedPermanently)
		return receipt{}, mongostore.Permanent(err)
	}
	j.endAttempt(a, succeeded)
	r := receipt{Token: a.token, Padding: strings.Repeat("x", st.resultBytes)}
	if st.kind != kindTransaction {
		return r, nil
	}
	_, err := x.process.client.Database(x.scenario.db).Collection(ledgerCollection).InsertOne(ctx, bson.M{"_id": a.token})
	return r, err
}
