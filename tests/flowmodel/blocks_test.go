package flowmodel

import (
	"regexp"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
)

// This file has the causes for which the runs of TestModel may be blocked, and applies their remedies.

// Each of these is part of the error of a run that is blocked for one cause.
const (
	missedCallMessage       = "does not reach the stored call"
	changedInputMessage     = "passes another input to the stored call"
	unreachedKeptMessage    = "which a rewind has kept"
	unexpectedSignalMessage = "is unexpected"
)

var unreadableSignalMessage = regexp.MustCompile(`because the signal "([^"]*)" cannot be (?:decoded|read)`)

// unreadableSignalIn returns the name of the unreadable signal that the error of a blocked run reports, or "".
func unreadableSignalIn(outcome string) string {
	match := unreadableSignalMessage.FindStringSubmatch(outcome)
	if match == nil {
		return ""
	}
	return match[1]
}

// mayBeBlockedBy reports whether the test has given the run the cause that outcome names. TestDeployModel and TestSignalModel predict
// these blocks exactly, because their engines never stall.
func (r *runRecord) mayBeBlockedBy(outcome string) bool {
	if strings.Contains(outcome, missedCallMessage) {
		return r.hasSeenDeploy()
	}
	return slices.Contains(r.unreadableNames, unreadableSignalIn(outcome))
}

// applyRemedy does what the error of a blocked run advises, and reports whether that has ended the run. An engine has just drained, and
// none is stalled.
func (s *scenario) applyRemedy(id string) (hasEnded bool) {
	if isHeldBySignal(s.runs[id]) {
		s.discardUnreadable(id)
		return false
	}
	if !s.hasFix {
		s.journal.logf("deploy the fix")
		s.hasFix = true
	}
	s.journal.update(s.nameOf(id), func(r *runRecord) {
		hasEnded = r.latest.version == fixedVersion
		// A stalled engine can store the failure of an optional step after another version has gone past that step. No code reaches both.
		s.journal.reportIf(hasEnded && !r.isDisturbed, "%s is still blocked after the fix", s.nameOf(id))
	})
	if hasEnded {
		s.terminateRun(id)
	}
	return hasEnded
}

func isHeldBySignal(run mongostore.Summary) bool {
	return run.ActivePath == blocked && unreadableSignalIn(run.Outcome) != ""
}

func (s *scenario) discard() bool { return onRun(isHeldBySignal, (*scenario).discardUnreadable)(s) }

// discardUnreadable forgets the unreadable signals. The readable ones must stay, and still be timely.
func (s *scenario) discardUnreadable(id string) {
	name := unreadableSignalIn(s.runs[id].Outcome)
	s.journal.logf("discard the signals %s of %s", name, s.nameOf(id))
	s.requireNoError(s.operator.DiscardSignals(s.ctx, id, name))
	s.journal.update(s.nameOf(id), func(r *runRecord) {
		r.signals = slices.DeleteFunc(r.signals, func(sent *sentSignal) bool { return sent.name == name && sent.token == 0 })
	})
	s.refresh()
}
