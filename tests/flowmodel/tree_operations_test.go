package flowmodel

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// treeOperations is like operations, for TestTreeModel.
var treeOperations = map[string]struct {
	weight int
	apply  func(*treeScenario) bool
}{
	"start":             {5, (*treeScenario).start},
	"start and stall":   {4, (*treeScenario).startAndStall},
	"signal with start": {3, (*treeScenario).signalWithStart},
	"signal":            {2, (*treeScenario).signal},
	"advance":           {10, (*treeScenario).advance},
	"cancel":            {3, onTreeRun(isUnfinished, (*treeScenario).cancelRun)},
	"terminate":         {1, onTreeRun(isUnfinished, (*treeScenario).terminateRun)},
	"delete":            {1, onTreeRun(isFinished, (*treeScenario).deleteRun)},
	"resume":            {3, onTreeRun(hasFailure, (*treeScenario).resumeRun)},
	"resume and cancel": {3, onTreeRun(isFailedRoot, (*treeScenario).resumeAndCancel)},
	"interrupt":         {3, (*treeScenario).interruptStep},
	"take over":         {5, (*treeScenario).takeOver},
	"release":           {5, (*treeScenario).release},
	"shut down":         {2, (*treeScenario).shutDown},
	"deploy":            {2, (*treeScenario).deploy},
}

var treeOperationsDuringStall = map[string]int{
	"take over": 8, "release": 4, "shut down": 2, "cancel": 4, "terminate": 1, "signal with start": 2, "advance": 2,
}

func (s *treeScenario) applyRandomOperation() {
	weights, overrides := map[string]int{}, s.theme.operations
	for name, op := range treeOperations {
		weights[name] = op.weight
	}
	if len(s.held) > 0 && s.chance(60) {
		weights, overrides = treeOperationsDuringStall, s.theme.operationsDuringStall
	}
	for !treeOperations[pickWeighted(s.dice, weights, overrides)].apply(s) {
	}
}

func onTreeRun(matches func(mongostore.Summary) bool, apply func(*treeScenario, string)) func(*treeScenario) bool {
	return func(s *treeScenario) bool {
		id, ok := s.pickRun(matches)
		if ok {
			apply(s, id)
			s.refresh()
		}
		return ok
	}
}

var rootIDs = []string{"x", "y"}

func (s *treeScenario) newRoot(id string, p *plan) (treeInput, flow.StartOptions) {
	s.starts++
	o := pickRunOptions(s.dice, 30)
	if s.theme.hasLimits {
		o.ticket = pickTicket(s.dice, runLimit, runLimit, "")
	}
	opts := o.at(s.clock.Now())
	return treeInput{Plan: p.index, Name: fmt.Sprint(id, s.starts), At: opts.At, Timeout: opts.Timeout}, opts
}

// start also tries IDs that have a run.
func (s *treeScenario) start() bool {
	id := pick(s.dice, rootIDs...)
	in, opts := s.newRoot(id, pick(s.dice, s.code.roots...))
	opts.Rerun = s.chance(85)
	s.journal.logf("start %+v, ticket %v, rerun %t", in, opts.Ticket, opts.Rerun)
	before, exists := s.runs[id]
	_, err := s.tree.Start(s.ctx, id, in, opts)
	if exists && !opts.Rerun { // each start has another input
		require.ErrorIs(s.t, err, mongostore.ErrExists)
	} else {
		s.requireNoError(err)
	}
	s.refresh()
	s.checkStart(id, in, !exists || opts.Rerun && isFinished(before))
	return true
}

func (s *treeScenario) signalWithStart() bool {
	s.sendEvent(pick(s.dice, rootIDs...))
	return true
}

// sendEvent sometimes repeats its call, as after ErrUnknownOutcome.
func (s *treeScenario) sendEvent(id string) {
	in, opts := s.newRoot(id, pick(s.dice, s.code.roots...))
	token := s.journal.mark().position
	s.locked(func() { s.events[token] = &sentEvent{runID: id} })
	send := func() {
		s.journal.logf("signal %d with start %+v, ticket %v", token, in, opts.Ticket)
		_, err := s.tree.SignalWithStart(s.ctx, id, in, eventSignal, token, fmt.Sprint(token), opts)
		s.requireNoError(err)
		s.refresh()
	}
	before, exists := s.runs[id]
	send()
	s.checkStart(id, in, !exists || isFinished(before))
	if s.chance(30) {
		if s.drain(); s.runs[id].ID == id {
			send()
		}
	}
}

// readRemainingEvents gives a run to the signals that a failed run has left. Each payload must then have been read.
func (s *treeScenario) readRemainingEvents() {
	for _, id := range rootIDs {
		if len(s.stored[id].Signals) > 0 {
			_, err := s.tree.Start(s.ctx, id, treeInput{Plan: s.code.reader.index, Name: id + "-reader"}, flow.StartOptions{Rerun: true})
			s.requireNoError(err)
			s.finishAllRuns()
		}
	}
	s.locked(func() {
		for token, sent := range s.events {
			s.journal.reportIf(sent.reader == nil && !sent.mayBeUnread, "the payload %d was never read", token)
		}
	})
}

func (s *treeScenario) waiveEvents(id string) {
	s.locked(func() {
		for _, sent := range s.events {
			sent.mayBeUnread = sent.mayBeUnread || sent.runID == id
		}
	})
}

// selectedSignals returns the names of the signals that a run's calls of Select wait for.
func (s *treeScenario) selectedSignals(id string) (names []string) {
	calls := s.stored[id].Calls
	for _, name := range slices.Sorted(maps.Keys(calls)) {
		if calls[name].Select != "" {
			names = append(names, calls[name].Signal)
		}
	}
	return names
}

func (s *treeScenario) signal() bool {
	selects := func(run mongostore.Summary) bool { return len(s.selectedSignals(run.ID)) > 0 }
	return onTreeRun(selects, func(s *treeScenario, id string) { s.sendSignal(id, pick(s.dice, s.selectedSignals(id)...)) })(s)
}

func (s *treeScenario) sendSignal(id, name string) {
	s.journal.logf("send %s the signal %s", id, name)
	s.requireNoError(s.operator.Signal(s.ctx, id, name, s.journal.mark().position, ""))
}

func (s *treeScenario) cancelRun(id string) {
	before := s.stored[id]
	s.requireNoError(s.cancelOn(s.operator, before))
	if after, _ := s.load(id); before.ActivePath == "start" && after.Status != "CANCELLED" {
		s.journal.reportViolation("%s was delayed, but is %s after Cancel", id, after.Status)
	}
}

// cancelOn and terminateOn may be called in any goroutine.
func (s *treeScenario) cancelOn(e *flow.Engine, r storedRun) error {
	s.journal.logf("cancel %s", r.in.Name)
	now := s.journal.mark()
	s.locked(func() { s.recordLocked(r.in.Name).cancelled = now })
	s.waiveEvents(r.ID)
	return e.Cancel(s.ctx, r.ID)
}

func (s *treeScenario) terminateOn(e *flow.Engine, r storedRun) error {
	s.journal.logf("terminate %s", r.in.Name)
	now := s.journal.mark()
	s.locked(func() { s.recordLocked(r.in.Name).terminated = now })
	s.waiveEvents(r.ID)
	return e.Terminate(s.ctx, r.ID, "")
}

func (s *treeScenario) terminateRun(id string) {
	s.requireNoError(s.terminateOn(s.operator, s.stored[id]))
}

func (s *treeScenario) deleteRun(id string) {
	err := s.operator.Delete(s.ctx, id)
	if s.journal.logf("delete %s: %v", id, err); !errors.Is(err, mongostore.ErrConflict) {
		s.requireNoError(err)
	}
}

func (s *treeScenario) resumeRun(id string) {
	err := s.operator.Resume(s.ctx, id)
	if s.journal.logf("resume %s: %v", id, err); !errors.Is(err, flow.ErrFinished) {
		s.requireNoError(err)
	}
	if now := s.journal.mark(); err == nil && isFinished(s.runs[id]) {
		s.locked(func() { s.resumedAt = now.position })
	}
}

func isFailedRoot(run mongostore.Summary) bool { return run.Status == "FAILED" && run.ParentID == "" }

func (s *treeScenario) resumeAndCancel(id string) {
	s.resumeRun(id)
	if s.refresh(); isUnfinished(s.runs[id]) {
		s.cancelRun(id)
	}
}

// interruption says how the next interruptible step gets stopped.
type interruption string

const (
	byCancel         interruption = "Cancel"
	byCancelOfParent interruption = "Cancel of the parent"
	byTerminate      interruption = "Terminate"
	byDeadline       interruption = "the deadline"
)

// interruptStep uses an engine with one worker, so that no other run changes during the step.
func (s *treeScenario) interruptStep() bool {
	p := s.processes[1]
	if p.session != nil {
		return false
	}
	how := pick(s.dice, byCancel, byCancel, byCancelOfParent, byTerminate, byDeadline)
	s.start()
	s.advanceBy(retryDelay)
	s.interruption.Store(&how)
	s.drainOn(p, nowhere, 0)
	s.interruption.Store(nil)
	return true
}

// interruptIfArmed stops the run of an interruptible step, and requires that the step's ctx ends.
func (s *treeScenario) interruptIfArmed(ctx context.Context, x *replay) {
	how := s.interruption.Swap(nil)
	if how == nil {
		return
	}
	r, _ := s.load(x.runID)
	parent, _ := s.load(cmp.Or(r.ParentID, r.ID))
	hasParent := r.ParentID != "" && !r.Parent.Compensates && parent.Generation == r.Parent.Generation && isUnfinished(parent.Summary)
	var err error
	switch {
	case *how == byTerminate:
		err = s.terminateOn(x.process.engine, r)
	case *how == byCancelOfParent && hasParent:
		err = s.cancelOn(x.process.engine, parent)
	case *how == byDeadline && !r.deadline().IsZero():
		s.journal.logf("advance the clock to the deadline of %s", x)
		s.clock.Advance(max(r.deadline().Sub(s.clock.Now()), 0))
	default:
		err = s.cancelOn(x.process.engine, r)
	}
	select {
	case <-ctx.Done():
	case <-time.After(mongotest.Timeout):
	}
	cause := context.Cause(ctx)
	x.require(err == nil && errors.Is(cause, flow.ErrCancelled), "after %s (%v), a step's ctx has %v", *how, err, cause)
}

func (s *treeScenario) drain() {
	if p := pick(s.dice, s.processes[1:]...); s.mayStall(p) && s.chance(s.theme.stalls) {
		s.drainAndStall(p)
		return
	}
	p, _ := s.pickProcess(false)
	s.drainOn(p, nowhere, 0)
}

func (s *treeScenario) drainAndStall(p *process) {
	point := pick(s.dice, beforeWrite, beforeWrite, beforeWrite, inStep, inStep, beforeRead, beforeChild, afterChild)
	s.drainOn(p, point, s.IntN(map[stallPoint]int{beforeWrite: 14, inStep: 4, beforeRead: 2, beforeChild: 2, afterChild: 2}[point]))
}

// startAndStall often lets another engine overtake the stalled one, after a cancellation or not.
func (s *treeScenario) startAndStall() bool {
	p := pick(s.dice, s.processes[1:]...)
	if !s.mayStall(p) {
		return false
	}
	s.start()
	s.advanceBy(pick(s.dice, 0, 0, retryDelay, time.Minute))
	if s.drainAndStall(p); p.session == nil || s.chance(30) {
		return true
	}
	if s.chance(50) {
		onTreeRun(s.isHeldAndUnfinished, (*treeScenario).cancelRun)(s)
	}
	if s.chance(40) { // the children of the held run continue
		s.drainOn(s.processes[0], nowhere, 0)
		s.checkHeldRuns()
	}
	if s.takeOver() && s.chance(60) {
		s.release()
	}
	return true
}

func (s *treeScenario) drainOn(p *process, point stallPoint, skip int) {
	s.journal.logf("%s drains", p)
	if p.drain(point, skip) {
		s.refresh()
		s.checkIdleRuns()
		s.isIdle = true
		return
	}
	s.journal.logf("%s stalls %s, after %d others", p, point, skip)
	s.stalls++
	s.refresh()
	s.held = s.selectRuns(func(run mongostore.Summary) bool { return !s.inspect(run.ID).LeasedUntil.IsZero() })
	s.locked(func() {
		s.heldBy[p.session] = s.held
		for _, id := range s.held {
			s.recordLocked(s.stored[id].in.Name).isDisturbed = true
		}
	})
	s.checkHeldRuns()
}

func (s *treeScenario) takeOver() bool {
	held := s.interruptHeldRuns()
	for _, id := range held {
		if isFinished(s.runs[id]) {
			s.delayedUntil[id] = s.clock.Now().Add(leaseFor + time.Second)
		}
	}
	if len(held) > 0 {
		s.drain()
	}
	return len(held) > 0
}

func (s *treeScenario) release() bool { return s.endStall("release", (*process).release) }

func (s *treeScenario) shutDown() bool { return s.endStall("shut down", (*process).shutDown) }

func (s *treeScenario) endStall(name string, end func(*process)) bool {
	p, ok := s.pickProcess(true)
	if !ok {
		return false
	}
	s.journal.logf("%s %s", name, p)
	end(p)
	s.refresh()
	s.checkHeldRuns()
	if !slices.ContainsFunc(s.processes, func(p *process) bool { return p.session != nil }) {
		s.held = nil
	}
	return true
}
