package runformat

import (
	"bytes"
	"encoding/json"
	"maps"
	"slices"
)

// IsFinished reports whether a run with this status has ended.
func IsFinished(status string) bool { return slices.Contains(FinishedStatuses, status) }

// IsSuspended reports whether a run with this status waits for a timer, a signal, a child or a slot.
func IsSuspended(status string) bool { return status == Waiting || status == Retrying }

// IsDelayed reports whether a run is still waiting for its StartAt. It checks the status and the active path instead of StartAt, because an
// older run may have begun before that time.
func IsDelayed(status, activePath string) bool { return status == Waiting && activePath == StartCall }

// OwnTicket returns the ticket of the run itself, as opposed to those of its steps. ok is false if there is none.
func (s *State) OwnTicket() (_ IssuedTicket, ok bool) {
	if i := slices.IndexFunc(s.Tickets, func(t IssuedTicket) bool { return t.Call == "" }); i >= 0 {
		return s.Tickets[i], true
	}
	return IssuedTicket{}, false
}

// IsQueued reports whether the run itself, and not just one of its steps, is waiting for a slot. A waiting ticket is not enough to show
// that, because an older run may have begun without its slot.
func (s *State) IsQueued(status, activePath string) bool {
	own, ok := s.OwnTicket()
	return ok && own.IsWaiting() && status == Waiting && activePath == own.CallName()
}

// IsQueuedInDoubt reports whether the run as a whole is waiting for a slot, although one of its steps may have begun without a
// stored outcome.
func (s *State) IsQueuedInDoubt() bool {
	own, _ := s.OwnTicket()
	return own.MayHaveBegun && own.IsWaiting()
}

// WasNeverAdmitted reports whether the run is queued, and its function has never been called. Cancel ends such a run at once. A run that
// Resume has reopened still waits for its slot, because it may have effects to undo.
func (s *State) WasNeverAdmitted(status, activePath string) bool {
	return s.IsQueued(status, activePath) && !s.IsQueuedInDoubt() && !s.WasResumed()
}

// WasResumed reports whether Resume has reopened the run in this generation.
func (s *GenerationState) WasResumed() bool { return len(s.Resumes) > 0 || len(s.ResumedChildren) > 0 }

// CurrentChildWaits returns the count in ChildWaits. It returns 0 if the count belongs to a former generation, as it may in an older run
// that was continued or rewound.
func (s *GenerationState) CurrentChildWaits() int {
	if s.ChildWaits.ValidIn != s.Generation {
		return 0
	}
	return s.ChildWaits.Count
}

// RetriedCall returns the state of the call with the given name, as found in Failing.Call. The run is retrying that call if the
// result's Attempts is above 0.
func (s *GenerationState) RetriedCall(name string) CallState {
	if name == BlockedCall {
		return s.Blocked
	}
	if call := s.Calls[name]; !call.Cancelled {
		return call
	}
	return CallState{}
}

// AwaitsOperator reports whether the step blocks its run, because another attempt could repeat its effect. Resume allows such attempts by
// setting MayRepeat.
func (c CallState) AwaitsOperator() bool { return c.MustResolve && !c.MayRepeat }

// AwaitsResume is like AwaitsOperator, but only for a result that could not be stored. After a rewind, an attempt would have a new
// idempotency key, so only ResolveStep helps.
func (c CallState) AwaitsResume() bool { return c.AwaitsOperator() && c.Error != "" }

// HasStepAwaitingResume reports whether Resume would repeat a step that has succeeded.
func (s *GenerationState) HasStepAwaitingResume() bool {
	return slices.ContainsFunc(slices.Collect(maps.Values(s.Calls)), CallState.AwaitsResume)
}

// FailedCalls returns the calls that Resume would retry. The arguments are the fields of the run.
func FailedCalls(status, outcome string, failedSteps []string, failure Failure) (calls []FailedCall) {
	if status != Failed {
		return nil
	}
	if len(failedSteps) == 0 && failure.Outcome == outcome {
		return failure.Calls
	}
	for _, name := range failedSteps {
		calls = append(calls, FailedCall{Step: name})
	}
	return calls
}

// ParseFamilyEvent decodes an event of a run, if it is the one that cancels the run's children.
func ParseFamilyEvent(event []byte) (f Family, ok bool) {
	if !bytes.HasPrefix(event, []byte("{")) {
		return f, false
	}
	err := json.Unmarshal(event, &f)
	return f, err == nil && f.ParentID != ""
}
