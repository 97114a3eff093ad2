package flowmodel

import (
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file checks the stored state of TestTreeModel between operations.

func (s *treeScenario) require(holds bool, r storedRun, format string, args ...any) {
	if !holds {
		s.journal.reportViolation("%s "+format, append([]any{r.in.Name}, args...)...)
	}
}

// checkStart requires that a call has started a run with its input if, and only if, it had to.
func (s *treeScenario) checkStart(id string, in treeInput, mustStart bool) {
	r := s.stored[id]
	s.require((r.in.Name == in.Name) == mustStart, r, "has the ID after the start of %s", in.Name)
	if mustStart && in.Timeout > 0 && len(r.Tickets) == 0 && r.Ticket.Limit == "" {
		want := slices.MaxFunc([]time.Time{s.clock.Now(), in.At}, time.Time.Compare).Add(in.Timeout)
		s.require(r.Deadline.Equal(want), r, "has the deadline %v, want %v", r.Deadline, want)
	}
	s.stopIfViolated()
}

// checkReplay may be called in any goroutine.
func (s *treeScenario) checkReplay(id string) {
	if err := s.operator.CheckReplay(s.ctx, id); err != nil && !errors.Is(err, mongostore.ErrNotFound) {
		s.journal.reportViolation("CheckReplay of %s: %v", id, err)
	}
}

// checkHeldRuns is for a stalled engine, which may have stored checkpoints without a commit.
func (s *treeScenario) checkHeldRuns() {
	for _, id := range s.held {
		s.checkReplay(id)
	}
	s.stopIfViolated()
}

func (s *treeScenario) checkChangedRun(before, r storedRun) {
	s.checkReplay(r.ID)
	var record treeRecord
	s.locked(func() {
		s.recordLocked(r.in.Name).wasListedAsCancelled = r.Cancel && len(r.Signals) == 0 // a signal can make the run start over
		record = *s.recordLocked(r.in.Name)
	})
	isBlockedByVersion := strings.Contains(r.Blocked.Error, "this engine's code has version")
	s.require(!r.Blocked.Pending || isBlockedByVersion, r, "is blocked: %s", r.Blocked.Error)
	s.require(!r.Cancel && r.Status != "CANCELLED" || s.hasCauseToCancel(r, record), r, "is cancelled without a cause")
	s.checkDeadline(before, r)
	if isUnfinished(r.Summary) {
		return
	}
	isPending := func(sent runformat.Signal) bool { return sent.Starts }
	mayPassSignalsOn := r.Status == "FAILED" || r.TimedOut // see readRemainingEvents
	s.require(mayPassSignalsOn || !slices.ContainsFunc(r.Signals, isPending), r, "has finished with a signal that needs a run")
	if record.terminated.position == 0 {
		s.locked(func() { s.checkEndedGenerationLocked(s.generationLocked(r.Generation)) })
	}
	s.checkStream(r, record)
}

// hasCauseToCancel is lenient about a run that has been cancelled before, because Resume keeps a cancellation but drops the deadlines.
func (s *treeScenario) hasCauseToCancel(r storedRun, record treeRecord) (hasCause bool) {
	parent := s.stored[r.ParentID]
	s.locked(func() {
		hasParentEnded := r.ParentID != "" && (s.hasLostParent(r) || s.generationLocked(r.Parent.Generation).hasReturned)
		isStopped := r.isOverdue(s.clock.Now()) || parent.Cancel && !r.Parent.Compensates
		if hasCause = record.cancelled.position > 0 || hasParentEnded || isStopped; hasCause {
			s.recordLocked(r.in.Name).cancelled.position = s.journal.nextPosition()
		}
	})
	return hasCause
}

func (s *treeScenario) hasLostParent(r storedRun) bool {
	parent := s.stored[r.ParentID]
	return r.ParentID != "" && (parent.Generation != r.Parent.Generation || isFinished(parent.Summary))
}

// checkDeadline requires that only Resume, or starting over for a signal, moves a deadline.
func (s *treeScenario) checkDeadline(before, r storedRun) {
	if !r.Deadline.IsZero() {
		s.require(!r.Deadline.Before(r.in.At.Add(r.in.Timeout)), r, "counts its timeout from before At")
		s.require(r.in.At.After(s.clock.Now()) || !r.Deadline.After(s.clock.Now().Add(r.in.Timeout)), r, "has too late a deadline")
	}
	s.require(r.in.Timeout == 0 || r.Status != "RUNNING" || r.HasOldTickets || !r.Deadline.IsZero(), r, "is running without its deadline")
	if isSuspended(r.Summary) && !r.Cancel && !r.deadline().IsZero() && !r.isQueued() && r.ActivePath != "start" {
		s.require(len(r.timers) > 0 && !r.timers[0].FireAt.After(r.deadline()), r, "has no timer for its deadline")
	}
	if before.in.Name != r.in.Name || before.Deadline.IsZero() || r.Deadline.Equal(before.Deadline) {
		return
	}
	mayHaveStartedOver := r.Generation != before.Generation && slices.ContainsFunc(before.Signals, isEvent)
	s.require(isFinished(before.Summary) || mayHaveStartedOver, r, "has moved its deadline from %v to %v", before.Deadline, r.Deadline)
}

func isEvent(sent runformat.Signal) bool { return sent.Name == eventSignal }

// checkIdleRuns requires that nothing that has happened is still to be acted on. An engine has just drained.
func (s *treeScenario) checkIdleRuns() {
	for _, id := range s.selectRuns(isUnfinished) {
		r, parent := s.stored[id], s.stored[s.stored[id].ParentID]
		if mustCancel := s.hasLostParent(r) || parent.Cancel && !r.Parent.Compensates; mustCancel && !r.Cancel {
			s.require(parent.ID != "" && s.isDelayed(parent.ID), r, "is not cancelled, although its parent is cancelled or has ended")
		}
		if r.Blocked.Pending || s.isDelayed(id) {
			continue
		}
		s.require(r.Status != "RUNNING", r, "is due")
		s.require(r.Cancel || !r.isOverdue(s.clock.Now()) || r.isQueued(), r, "is not cancelled after its deadline")
		s.require(r.ActivePath != "start" || s.clock.Now().Before(r.in.At), r, "is delayed after At")
		s.checkPendingCalls(r)
	}
	s.stopIfViolated()
}

func (s *treeScenario) checkPendingCalls(r storedRun) {
	if r.isQueued() {
		return
	}
	for name, call := range r.Calls {
		hasSignal := slices.ContainsFunc(r.Signals, func(sent runformat.Signal) bool { return sent.Name == call.Signal })
		isOver := !call.Until.IsZero() && !call.Until.After(s.clock.Now())
		s.require(!call.Pending || !hasSignal && !isOver && !r.Cancel, r, "still waits at %q", name)
	}
	for _, name := range strings.Split(r.ActivePath, ", ") {
		if id := callNameOf(name); isChildID(id) && !strings.HasSuffix(r.ActivePath, "...") {
			child, exists := s.runs[id]
			s.require(exists && (isUnfinished(child) || s.isDelayed(id)), r, "still waits for %s", id)
		}
	}
}

func (r storedRun) isQueued() bool {
	return slices.ContainsFunc(r.Tickets, func(t runformat.IssuedTicket) bool { return t.Call == "" && t.IsWaiting() })
}

// isDelayed is also true after Interrupt of a terminated run, which has no entry for RetryNow.
func (s *treeScenario) isDelayed(id string) bool {
	return s.clock.Now().Before(s.delayedUntil[id]) || s.scenario.isDelayed(id)
}
