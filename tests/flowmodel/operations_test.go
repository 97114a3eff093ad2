package flowmodel

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// operations has the default weight of each operation. apply returns false if the operation has no target.
var operations = map[string]struct {
	weight int
	apply  func(*scenario) bool
}{
	"start":               {5, (*scenario).start},
	"advance":             {6, (*scenario).advance},
	"expire":              {1, (*scenario).expire},
	"signal":              {3, (*scenario).signal},
	"bad signal":          {1, (*scenario).signalUndecodable},
	"late signal":         {1, (*scenario).signalLate},
	"cancel":              {2, onRun(isUnfinished, (*scenario).cancelRun)},
	"terminate":           {1, onRun(isUnfinished, (*scenario).terminateRun)},
	"delete":              {2, onRun(isFinished, (*scenario).deleteRun)},
	"erase":               {1, onRun(isUnfinished, (*scenario).eraseRun)},
	"resume":              {2, onRun(hasFailure, (*scenario).resumeRun)},
	"pause":               {1, onRun(isUnfinished, (*scenario).pauseRun)},
	"unpause":             {3, (*scenario).unpause},
	"take over":           {6, (*scenario).takeOver},
	"release":             {8, (*scenario).release},
	"shut down":           {3, (*scenario).shutDown},
	"deploy":              {1, (*scenario).deploy},
	"deploy and cancel":   {1, onRun(isSuspended, (*scenario).deployAndCancel)},
	"deploy and wake":     {1, onRun(waitsForChild, (*scenario).deployAndWake)},
	"start and cancel":    {1, (*scenario).startAndCancel},
	"start and stall":     {1, (*scenario).startAndStall},
	"start and shut down": {1, (*scenario).startAndShutDown},
	"erase during a read": {1, onRun(isSuspended, (*scenario).eraseDuringRead)},

	// Only the theme of signals gives this a weight.
	"discard": {0, (*scenario).discard},

	// Only a theme with limits gives these a weight.
	"set quota":                {0, (*scenario).setQuota},
	"stall and compete":        {0, (*scenario).stallAndCompete},
	"stall, deploy and cancel": {0, (*scenario).stallDeployAndCancel},
}

// operationsDuringStall has the weights that usually apply while a stalled engine holds a run.
var operationsDuringStall = map[string]int{"take over": 5, "release": 5, "shut down": 2, "erase": 2, "cancel": 2, "terminate": 1, "pause": 1}

func (s *scenario) applyRandomOperation() {
	weights := map[string]int{}
	for name, op := range operations {
		weights[name] = op.weight
	}
	overrides := s.theme.operations
	if len(s.held) > 0 && s.chance(70) {
		weights, overrides = operationsDuringStall, s.theme.operationsDuringStall
	}
	for !operations[pickWeighted(s.dice, weights, overrides)].apply(s) {
	}
}

func onRun(matches func(mongostore.Summary) bool, apply func(*scenario, string)) func(*scenario) bool {
	return func(s *scenario) bool {
		id, ok := s.pickRun(matches)
		if ok {
			apply(s, id)
		}
		return ok
	}
}

func hasFailure(run mongostore.Summary) bool {
	return run.Status == "FAILED" || run.Status == "RETRYING"
}

func waitsForChild(run mongostore.Summary) bool { return strings.Contains(run.ActivePath, "child ") }

func (s *scenario) start() bool {
	_, ok := s.startRun()
	return ok
}

// startRun uses few IDs, so that new runs get those of deleted ones.
func (s *scenario) startRun() (id string, ok bool) {
	id = pick(s.dice, "x", "y", "z")
	if run, exists := s.runs[id]; exists {
		if isUnfinished(run) || s.isResumableRoot(run) && s.chance(70) {
			return "", false
		}
		if s.deleteRun(id); s.runs[id].ID == id { // it keeps a slot
			return "", false
		}
	}
	s.starts++
	in := input{Workflow: pick(s.dice, s.program.roots...).index, Name: fmt.Sprint(id, s.starts)}
	s.rootNames[id] = in.Name
	ticket := s.pickRunTicket()
	s.journal.update(in.Name, func(r *runRecord) { r.ticket = ticket })
	s.journal.logf("start %s with workflow %d and ticket %v", in.Name, in.Workflow, ticket)
	_, err := s.starter.Start(s.ctx, id, in, flow.StartOptions{Ticket: ticket})
	s.requireNoError(err)
	s.refresh()
	return id, true
}

func (s *scenario) advance() bool {
	s.advanceBy(pick(s.dice, 2*time.Second, 20*time.Second, 20*time.Second, time.Minute, time.Minute, longestWait, longestWait, leaseFor+time.Second))
	return true
}

// expire lets the retention of the finished runs end.
func (s *scenario) expire() bool {
	_, ok := s.pickRun(isFinished)
	if ok {
		s.advanceBy(retention + time.Minute)
	}
	return ok
}

func (s *scenario) advanceBy(d time.Duration) {
	s.isIdle = false
	s.journal.logf("advance the clock by %v", d)
	s.clock.Advance(d)
}

// pickWait returns a wait at which a run is suspended.
func (s *scenario) pickWait() (id string, wait flow.Pending, ok bool) {
	if id, ok = s.pickRun(waitsForSignal); ok {
		if waits := s.pendingWaits(id); len(waits) > 0 {
			return id, pick(s.dice, waits...), true
		}
	}
	return "", wait, false
}

func (s *scenario) signal() bool {
	if id, wait, ok := s.pickWait(); ok && s.chance(70) {
		s.sendSignal(id, signalOf(wait))
		return true
	}
	return onRun(isUnfinished, func(s *scenario, id string) { s.sendSignal(id, sharedSignal) })(s)
}

func (s *scenario) signalUndecodable() bool {
	id, wait, ok := s.pickWait()
	if ok {
		s.sendPayload(id, signalOf(wait), false)
	}
	return ok
}

// signalLate lets a deadline pass while no engine runs.
func (s *scenario) signalLate() bool {
	id, wait, ok := s.pickWait()
	if !ok || wait.Until.IsZero() {
		return false
	}
	s.advanceBy(max(wait.Until.Sub(s.clock.Now()), 0) + pick(s.dice, 0, time.Minute))
	s.sendSignal(id, signalOf(wait))
	return true
}

func (s *scenario) sendSignal(id, name string) { s.sendPayload(id, name, true) }

func (s *scenario) sendPayload(id, name string, isReadable bool) {
	now, d := s.journal.mark(), s.describe(id)
	sent := &sentSignal{name: name}
	var payload any = "not a number"
	if isReadable {
		sent.token = now.position
		payload = sent.token
	}
	for _, wait := range d.Pending {
		if signalOf(wait) == name {
			sent.wait, sent.isLate = callID{roundOf(d.Summary), wait.Name}, !wait.Until.IsZero() && !now.time.Before(wait.Until)
		}
	}
	s.journal.logf("send %s the signal %s with %#v (late: %t)", s.nameOf(id), name, payload, sent.isLate)
	s.requireNoError(s.operator.Signal(s.ctx, id, name, payload, ""))
	s.journal.update(s.nameOf(id), func(r *runRecord) {
		r.signals = append(r.signals, sent)
		if !isReadable {
			r.unreadableNames = append(r.unreadableNames, name)
		}
	})
	s.refresh()
}

func (s *scenario) cancelRun(id string) {
	s.journal.logf("cancel %s", s.nameOf(id))
	s.requireNoError(s.operator.Cancel(s.ctx, id))
	now := s.journal.mark()
	s.journal.update(s.nameOf(id), func(r *runRecord) { r.cancelled = cmp.Or(r.cancelled, now) })
	before := s.runs[id]
	s.refresh()
	s.checkCancelOfQueuedRun(before)
}

func (s *scenario) terminateRun(id string) {
	s.journal.logf("terminate %s", s.nameOf(id))
	s.requireNoError(s.operator.Terminate(s.ctx, id, ""))
	now := s.journal.mark()
	s.journal.update(s.nameOf(id), func(r *runRecord) { r.terminated = now })
	s.refresh()
}

func (s *scenario) deleteRun(id string) {
	err := s.operator.Delete(s.ctx, id)
	s.journal.logf("delete %s: %v", s.nameOf(id), err)
	if mayHaveToNotify := s.runs[id].ParentID != ""; !errors.Is(err, mongostore.ErrConflict) || !mayHaveToNotify && !s.mayKeepSlots(id) {
		s.requireNoError(err)
	}
	s.refresh()
}

func (s *scenario) eraseRun(id string) {
	s.terminateRun(id)
	s.deleteRun(id)
}

func (s *scenario) resumeRun(id string) {
	err := s.operator.Resume(s.ctx, id)
	s.journal.logf("resume %s: %v", s.nameOf(id), err)
	if !errors.Is(err, flow.ErrFinished) {
		s.requireNoError(err)
	}
	if isFinished(s.runs[id]) {
		if s.checkResume(id, err == nil); err == nil {
			s.journal.recordResume()
		}
	}
	s.refresh()
}

func (s *scenario) pauseRun(id string) {
	s.journal.logf("pause %s", s.nameOf(id))
	_, err := s.operator.Store().Pause(s.ctx, id)
	s.requireNoError(err)
	now := s.journal.mark()
	s.journal.update(s.nameOf(id), func(r *runRecord) { r.paused = cmp.Or(r.paused, now) })
	s.allowForRevokedSlots(id)
	s.refresh()
}

func (s *scenario) unpause() bool {
	return onRun(isPaused, func(s *scenario, id string) {
		s.journal.logf("end the pause of %s", s.nameOf(id))
		_, err := s.operator.Store().Resume(s.ctx, id)
		s.requireNoError(err)
		s.journal.update(s.nameOf(id), func(r *runRecord) { r.paused = moment{} })
		s.refresh()
	})(s)
}

// pickProcess returns an engine that is stalled, or one that is idle.
func (s *scenario) pickProcess(isStalled bool) (p *process, ok bool) {
	matching := slices.DeleteFunc(slices.Clone(s.processes), func(p *process) bool { return (p.session != nil) != isStalled })
	if len(matching) == 0 {
		return nil, false
	}
	return pick(s.dice, matching...), true
}

// maxStalls stays below the number of crashes after which a run is dead-lettered.
const maxStalls = 7

func (s *scenario) mayStall(p *process) bool { return p.session == nil && s.stalls < maxStalls }

// drain lets an idle engine execute the runs that are due. It may stall.
func (s *scenario) drain() {
	if p := pick(s.dice, s.processes[1:]...); s.mayStall(p) && s.chance(s.theme.stalls) {
		s.drainOn(p, pick(s.dice, inStep, inStep, inTransaction, inTransaction, beforeRead))
		return
	}
	p, _ := s.pickProcess(false)
	s.drainOn(p, nowhere)
}

func (s *scenario) drainOn(p *process, point stallPoint) {
	s.journal.logf("%s drains", p)
	finished := p.drain(point, pick(s.dice, 0, 0, 0, 1))
	if finished {
		s.refresh()
		s.checkSuspendedRuns()
		s.isIdle = true
		return
	}
	s.journal.logf("%s stalls %s", p, point)
	s.refresh()
	s.stalls, s.limitsLeasedUntil = s.stalls+1, s.clock.Now().Add(limitLease)
	s.held = s.selectRuns(func(run mongostore.Summary) bool { return !s.inspect(run.ID).LeasedUntil.IsZero() })
	for _, id := range s.held {
		s.journal.update(s.nameOf(id), func(r *runRecord) { r.isDisturbed = true })
	}
}

// takeOver gives the runs of a stalled engine to another one, without advancing the clock. It may delete those that
// finish, and so their checkpoints.
func (s *scenario) takeOver() bool {
	held := s.interruptHeldRuns()
	if len(held) == 0 {
		return false
	}
	s.drain()
	for _, id := range held {
		if run, exists := s.runs[id]; exists && isFinished(run) && s.chance(60) {
			s.deleteRun(id)
		}
	}
	return true
}

// interruptHeldRuns ends the leases of the stalled engines, and returns the IDs of their runs.
func (s *scenario) interruptHeldRuns() []string {
	held := s.selectRuns(func(run mongostore.Summary) bool { return slices.Contains(s.held, run.ID) })
	for _, id := range held {
		s.journal.logf("interrupt and retry %s", s.nameOf(id))
		_, err := s.operator.Store().Interrupt(s.ctx, id)
		s.requireNoError(err)
		_, err = s.operator.Store().RetryNow(s.ctx, id)
		s.requireNoError(err)
	}
	for _, p := range s.processes {
		if p.session != nil && len(held) > 0 {
			p.session.wasInterrupted.Store(true)
		}
	}
	return held
}

func (s *scenario) release() bool {
	p, ok := s.pickProcess(true)
	if ok {
		s.journal.logf("release %s", p)
		p.release()
		s.afterStall()
	}
	return ok
}

func (s *scenario) shutDown() bool {
	p, ok := s.pickProcess(true)
	if ok {
		s.journal.logf("shut down %s with a StopTimeout of %v", p, p.stopTimeout)
		p.shutDown()
		s.afterStall()
	}
	return ok
}

func (s *scenario) afterStall() {
	if !slices.ContainsFunc(s.processes, func(p *process) bool { return p.session != nil }) {
		s.held = nil
	}
	s.refresh()
}

// deploy leaves the old code in the stalled engines, and sometimes in another one. It keeps the engines, whose
// setup is slow.
func (s *scenario) deploy() bool {
	s.version = (s.version + 1) % codeVersions
	s.journal.logf("deploy v%d", s.version)
	for _, p := range s.processes {
		if p.session == nil && s.chance(90) {
			p.version = s.version
		}
	}
	return true
}
