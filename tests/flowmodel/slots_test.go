package flowmodel

import (
	"cmp"
	"encoding/json"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file has the invariants of limits. It measures their use inside the functions and steps.

// slotJournal is the part of the journal that concerns limits.
type slotJournal struct {
	ceilings map[quotaID]int // replace the declared Concurrency after SetQuota
	running  map[*attempt]bool
	starts   map[quotaID][]ratedStart // of the latest period
	rateUse  rateUse
}

// slotRecord is the part of a runRecord that concerns the run's own ticket.
type slotRecord struct {
	ticket      flow.Ticket
	wasCalled   bool
	isInSlot    bool // its function has been called, and has not returned a final result since
	mustNotCall bool // it was cancelled before it was ever admitted
}

// mayHaveLostLease is true for a stalled engine whose steps can outlive their lease, and so exceed a Concurrency.
func (j *journal) mayHaveLostLease(se *session) bool {
	return se.wasInterrupted.Load() || se.hasStalled.Load() && j.clock.Now().Sub(se.beganAt) >= leaseFor
}

func slotsOf(concurrency int) int { return max(cmp.Or(concurrency, math.MaxInt), 0) }

// ceiling returns how many slots may be in use. j.mu must be held.
func (j *journal) ceiling(id quotaID) int {
	if n, ok := j.ceilings[id]; ok {
		return n
	}
	return slotsOf(j.program.declaredQuota(id).Concurrency)
}

// setCeiling allows for the current holders of the limit, because a lower quota stops none of them.
func (j *journal) setCeiling(id quotaID, concurrency, holders int) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.ceilings[id] = max(slotsOf(concurrency), min(j.ceiling(id), holders))
}

// usersOf names the steps and runs that use a slot. A terminated run does so while one of its steps runs. j.mu must be held.
func (j *journal) usersOf(id quotaID) (users []string) {
	hasRunningStep := map[*runRecord]bool{}
	for a := range j.running {
		if j.mayHaveLostLease(a.execution.session) {
			continue
		}
		if hasRunningStep[a.execution.record] = true; slices.Contains(quotasOf(a.ticket()), id) {
			users = append(users, a.String())
		}
	}
	for name, r := range j.runs {
		if slices.Contains(quotasOf(r.ticket), id) && (r.isInSlot && r.terminated.position == 0 || hasRunningStep[r]) {
			users = append(users, name)
		}
	}
	return users
}

// checkQuotas is called when work with a ticket begins. j.mu must be held.
func (j *journal) checkQuotas(t flow.Ticket, countsAsStart bool) {
	for _, id := range quotasOf(t) {
		users := j.usersOf(id)
		j.reportIf(len(users) > j.ceiling(id), "%s has %d slots, but is used by %q", id, j.ceiling(id), users)
		if q := j.program.declaredQuota(id); q.Rate > 0 && countsAsStart {
			j.checkRate(id, q, max(t.Cost, 1))
		}
	}
}

func (a *attempt) ticket() flow.Ticket { return a.call.tickets[a.execution.ticketVersion] }

// enterStep counts an attempt as running until leave is called.
func (j *journal) enterStep(a *attempt) (leave func()) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.running[a] = true; !j.mayHaveLostLease(a.execution.session) {
		// A transaction calls its function again after a write conflict, in the same attempt.
		isRepeated := a.number > 1 && a.step.attempts[a.number-2].outcome == succeeded
		j.checkQuotas(a.ticket(), !isRepeated && !a.execution.record.isDisturbed)
	}
	return func() {
		j.mu.Lock()
		defer j.mu.Unlock()
		delete(j.running, a)
	}
}

// enterRunSlot checks a call of a workflow function against the run's own ticket.
func (x *execution) enterRunSlot() {
	j, r := x.scenario.journal, x.record
	var needsSlot bool
	j.update(x.Name, func(*runRecord) {
		j.reportIf(r.mustNotCall, "a run that was cancelled before its admission was called: %s", x.Name)
		if needsSlot = r.ticket.Limit != "" && r.terminated.position == 0 && !j.mayHaveLostLease(x.session); needsSlot {
			r.isInSlot = true
			j.checkQuotas(r.ticket, !r.wasCalled && !r.isDisturbed)
		}
		r.wasCalled = true
	})
	if !needsSlot {
		return
	}
	x.scenario.checkSlotIsStored(x.runID, r.ticket)
	tickets, err := x.scenario.storedTickets(x.runID)
	if !slices.ContainsFunc(tickets, func(t runformat.IssuedTicket) bool { return t.Call == "" && !t.IsWaiting() }) {
		j.reportViolation("the function of %s was called without the run's slot: tickets %v, error %v", x.Name, tickets, err)
	}
}

// leaveRunSlot is called when the function returns.
func (x *execution) leaveRunSlot() {
	if !x.continuesAsNew {
		x.scenario.journal.update(x.Name, func(*runRecord) { x.record.isInSlot = false })
	}
}

func (s *scenario) storedTickets(id string) ([]runformat.IssuedTicket, error) {
	stored, err := s.operator.Store().Inspect(s.ctx, id)
	if err != nil {
		return nil, err
	}
	var run struct{ Tickets []runformat.IssuedTicket }
	err = json.Unmarshal(stored.Data, &run)
	return run.Tickets, err
}

func isQueued(run mongostore.Summary) bool {
	return strings.HasPrefix(run.ActivePath, "limit "+runLimit) || strings.HasPrefix(run.ActivePath, "limit "+ratedRunLimit)
}

// checkCancelOfQueuedRun is called after Cancel. before is the run before that call.
func (s *scenario) checkCancelOfQueuedRun(before mongostore.Summary) {
	name, status := s.nameOf(before.ID), s.runs[before.ID].Status
	s.journal.update(name, func(r *runRecord) {
		r.mustNotCall = isQueued(before) && !r.wasCalled
		s.journal.reportIf(r.mustNotCall && status != "CANCELLED", "Cancel left %s %s, although it was never admitted", name, status)
	})
}

// checkWaitsForSlots requires that a suspended run waits only for limits that are in use, and that Cancel has ended the
// waits that it can end. An engine has just drained.
func (s *scenario) checkWaitsForSlots(id string) {
	if !strings.Contains(s.runs[id].ActivePath, runformat.LimitKind.Call("")) || s.isDelayed(id) {
		return
	}
	tickets, err := s.storedTickets(id)
	s.requireNoError(err)
	j, name, stats := s.journal, s.nameOf(id), s.limitStats()
	// An engine that has stalled in a step may have begun a pass since, and so hold the limit's lease.
	mayBeLeased := !s.clock.Now().After(s.limitsLeasedUntil) ||
		slices.ContainsFunc(s.processes, func(p *process) bool { return p.session != nil })
	for _, t := range tickets {
		if !t.IsWaiting() {
			j.reportViolationIf(t.Call != "", "%s is suspended with a slot for %s", name, t.Call)
			continue
		}
		isUnused := slices.ContainsFunc(stats, func(l flow.LimitStats) bool { return l.Name == t.Limit && l.Holders+l.Starts == 0 })
		isClosed := slices.ContainsFunc(quotasOf(flow.Ticket(t.Ticket)), func(id quotaID) bool { return s.overrides[id] < 0 })
		j.reportViolationIf(isUnused && !isClosed && !mayBeLeased, "%s waits for the unused %s", name, t.CallName())
		j.update(name, func(r *runRecord) {
			mayOutlast := t.Call == "" || r.isDisturbed || strings.Contains(t.Call, refundPrefix) || s.ignoresCancel(t.Call)
			j.reportIf(r.cancelled.position > 0 && !mayOutlast, "%s of %s still waits for a slot, although it was cancelled", t.Call, name)
		})
	}
}

func (j *journal) reportViolationIf(isViolated bool, format string, args ...any) {
	if isViolated {
		j.reportViolation(format, args...)
	}
}

// allowForRevokedSlots is called after Pause. A stall may have left the run's steps with slots that they have yet to use. The
// limit takes those back, and the steps then count as possibly begun.
func (s *scenario) allowForRevokedSlots(id string) {
	if !s.theme.hasLimits || s.stalls == 0 {
		return
	}
	tickets, err := s.storedTickets(id)
	s.requireNoError(err)
	if slices.ContainsFunc(tickets, func(t runformat.IssuedTicket) bool { return t.Call != "" }) {
		s.journal.update(s.nameOf(id), func(r *runRecord) { r.isDisturbed = true })
	}
}

// mayKeepSlots reports whether Delete may refuse a run, because it was terminated while a stalled engine held it.
func (s *scenario) mayKeepSlots(id string) (may bool) {
	s.journal.update(s.nameOf(id), func(r *runRecord) { may = s.theme.hasLimits && r.terminated.position > 0 && r.isDisturbed })
	return may
}

// mayReopenChildrenLater reports whether a root may have been resumed, and will reopen its children once it has a slot.
func (s *scenario) mayReopenChildrenLater(root string) (may bool) {
	s.journal.update(s.nameOf(root), func(r *runRecord) { may = r.ticket.Limit != "" && r.wasCalled && !r.isInSlot })
	return may && isUnfinished(s.runs[root])
}

// checkNoHolderRemains is called when all runs have finished.
func (s *scenario) checkNoHolderRemains() {
	if !s.theme.hasLimits {
		return
	}
	s.advanceBy(leaseFor + time.Second) // a terminated run keeps its slots until its lease ends
	s.drainOn(s.processes[0], nowhere)
	s.checkLimitsAreIdle()
}

func (s *scenario) checkLimitsAreIdle() {
	for _, l := range s.limitStats() {
		s.journal.reportViolationIf(l.Holders+l.Waiting > 0, "%s still has %d holders and %d waiting tickets", l.Name, l.Holders, l.Waiting)
	}
}
