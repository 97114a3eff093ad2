package flowmodel

import (
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file checks the stored state between operations. journal_test.go checks each call as it happens.

func (s *scenario) checkListedRun(run mongostore.Summary) {
	j, name := s.journal, s.nameOf(run.ID)
	var needsDescription bool
	j.update(name, func(r *runRecord) {
		j.reportIf(r.mustNotStart && !r.wasListed, "a child that no engine can have started was started after Cancel: %s", name)
		j.reportIf(r.terminated.position > 0 && run.Status != "FAILED", "a terminated run is %s: %s", run.Status, name)
		j.reportIf(r.cancelled.position == 0 && run.Status == "CANCELLED", "a run is CANCELLED without Cancel: %s", name)
		j.reportIf(run.ActivePath == blocked && !r.mayBeBlockedBy(run.Outcome), "%s is blocked without a cause: %s", name, run.Outcome)
		needsDescription = isFinished(run) && r.terminated.position == 0 && r.checkedVersion != run.Version
		r.wasListed, r.checkedVersion = true, run.Version
	})
	if !needsDescription {
		return
	}
	d := s.describe(run.ID)
	j.update(name, func(r *runRecord) { s.checkCharges(name, r, d) })
}

// checkCharges requires that a finished run has either kept or refunded each stored charge.
func (s *scenario) checkCharges(name string, r *runRecord, d *flow.Description) {
	j, run := s.journal, d.Summary
	results := map[string]flow.Checkpoint{}
	for _, cp := range d.Checkpoints {
		if cp.Kind == "result" {
			results[callNameOf(cp.Name)] = cp
		}
	}
	keepsCharges := run.Status == "DONE" || strings.HasPrefix(run.Outcome, resumablePrefix)
	for charge, cp := range results {
		if !strings.HasPrefix(charge, string(kindCharge)) {
			continue
		}
		var stored receipt
		s.requireNoError(cp.Decode(&stored))
		// An engine with other code may have stored the charge after it had lost the run.
		mayBeLate := r.hasSeenDeploy() && j.attempts[stored.Token].execution.session.hasStalled.Load()
		_, isRefunded := results[refundPrefix+charge]
		j.reportIf(!keepsCharges && !isRefunded && !mayBeLate, "%s is %s, but did not refund %s", name, run.Status, charge)
		j.reportIf(keepsCharges && isRefunded, "%s has both kept and refunded %s", name, charge)
	}
}

// callNameOf returns the last word of the name of a checkpoint or a pending call.
func callNameOf(name string) string { return name[strings.LastIndex(name, " ")+1:] }

// checkSuspendedRuns requires that no run waits for something that has happened. An engine has just drained.
func (s *scenario) checkSuspendedRuns() {
	for _, id := range s.selectRuns(func(run mongostore.Summary) bool { return isSuspended(run) && !isPaused(run) }) {
		if s.runs[id].ActivePath == blocked { // checkListedRun has checked the cause
			continue
		}
		s.checkWaitsForSlots(id)
		for _, pending := range s.describe(id).Pending {
			if event := s.missedEvent(s.runs[id], pending); event != "" && !s.isDelayed(id) {
				s.journal.reportViolation("%s still waits at %q, although %s", s.nameOf(id), pending.Name, event)
			}
		}
	}
	s.stopIfViolated()
}

// missedEvent describes the event that should have ended a pending call, or returns "".
func (s *scenario) missedEvent(run mongostore.Summary, pending flow.Pending) (event string) {
	if runformat.IsLimitCall(pending.Name) {
		return "" // see checkWaitsForSlots
	}
	if !pending.Until.IsZero() && !pending.Until.After(s.clock.Now()) {
		return "its deadline has passed"
	}
	if id := callNameOf(pending.Name); isChildID(id) {
		if isQueued(run) {
			return "" // a resumed run reopens its children once it has its slot
		}
		if child, exists := s.runs[id]; !exists || isFinished(child) && !isPaused(child) && !s.isDelayed(id) {
			return "the child has finished"
		}
	}
	s.journal.update(s.nameOf(run.ID), func(r *runRecord) {
		if slices.ContainsFunc(r.signals, func(sent *sentSignal) bool { return !sent.isRead && sent.name == signalOf(pending) }) {
			event = "the signal has come"
		}
		if r.cancelled.position > 0 && !s.ignoresCancel(pending.Name) {
			event = "it was cancelled"
		}
	})
	return event
}

func (s *scenario) ignoresCancel(pendingCall string) bool {
	c := s.program.calls[callNameOf(pendingCall)]
	return c != nil && c.ignoresCancel
}

// isDelayed reports whether a lease or the backoff after an interrupted lease may keep engines from a run.
func (s *scenario) isDelayed(id string) bool {
	stored := s.inspect(id)
	return stored.LeasedUntil.After(s.clock.Now()) || stored.Stuck != nil
}

// resumableRuns returns a run and the descendants that Resume must reopen with it, or nil if it must refuse.
func (s *scenario) resumableRuns(id string) []string {
	children, ok := strings.CutPrefix(s.runs[id].Outcome, resumablePrefix)
	if !ok {
		return nil
	}
	children, _, _ = strings.Cut(children, ":")
	ids := []string{id}
	for _, child := range strings.Fields(children) {
		more := s.resumableRuns(child)
		if more == nil {
			return nil
		}
		ids = append(ids, more...)
	}
	return ids
}

func (s *scenario) isResumableRoot(run mongostore.Summary) bool {
	return run.ParentID == "" && s.resumableRuns(run.ID) != nil
}

// checkResume compares the answer of Resume for a finished run with the state before the call.
func (s *scenario) checkResume(id string, wasAccepted bool) {
	root := id
	for s.runs[root].ParentID != "" {
		root = s.runs[root].ParentID
	}
	isResumable := slices.Contains(s.resumableRuns(root), id)
	if wasAccepted != isResumable && (id == root || !s.mayReopenChildrenLater(root)) {
		s.journal.reportViolation("Resume of %s: accepted %t, want %t", s.nameOf(id), wasAccepted, isResumable)
	}
}

// checkLedger requires that each transaction has applied at most once, and exactly once if it has a result.
func (s *scenario) checkLedger() {
	var tokens []int
	s.requireNoError(s.ledger.Distinct(s.ctx, "_id", bson.D{}).Decode(&tokens))
	j := s.journal
	j.mu.Lock()
	defer j.mu.Unlock()
	applied := map[string]bool{}
	for _, token := range tokens {
		a := j.attempts[token]
		j.reportIf(applied[a.step.key], "a transaction applied twice: %s", a)
		j.reportIf(a.endedTerminated, "a transaction applied after Terminate: %s", a)
		applied[a.step.key] = true
	}
	for token, a := range j.attempts {
		isLost := a.call.kind == kindTransaction && a.step.token == token && !slices.Contains(tokens, token)
		j.reportIf(isLost, "a transaction has a result, but did not apply: %s", a)
	}
}
