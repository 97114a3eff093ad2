package runformat

import (
	"encoding/json"
	"strings"
	"time"
)

// This file defines the run that holds a schedule of cron.Register. Its input and its signals are JSON even with a custom codec.
//
// If CronState.Due is set, a generation first calls "step start", whose result is true if the scheduled run was started. It then waits in
// "select next", and calls ContinueAsNew. That commit removes the edits that the new input includes, so no checkpoint holds an edit.

const (
	// CronPrefix begins the run's workflow, "cron NAME", and its ID, "cron NAME/ID".
	CronPrefix = "cron "
	// CronSignal is the name of the signals that carry a CronEdit.
	CronSignal = "edit"
	// CronFormat is the value of CronState.Format.
	CronFormat = 1
)

// HasCronName reports whether a run's ID and workflow have the form that cron.Register uses for the run that holds a schedule.
func HasCronName(id, workflow string) bool {
	return strings.HasPrefix(workflow, CronPrefix) && strings.HasPrefix(id, workflow+"/")
}

// IsCron reports whether a run holds a schedule of cron.Register.
func IsCron(id, workflow string, input Payload) (ok bool) {
	if HasCronName(id, workflow) {
		_, ok = ParseCronState([]byte(input.JSON))
	}
	return ok
}

// CronSpec has the fields of cron.Spec. The zero value means that there is no schedule.
type CronSpec struct {
	Cron        string `json:"cron,omitempty"`
	Zone        string `json:"zone,omitempty"`
	SkipOverlap bool   `json:"skip_overlap,omitempty"`
}

// CronEdit is the payload of the signal by which Set or Delete of package cron changes a schedule.
type CronEdit struct {
	CronSpec
	Delete bool `json:"delete,omitempty"`
}

// CronState is the input of each generation of a schedule's run.
type CronState struct {
	Format   int       `json:"cron_format"` // distinguishes the run from an ordinary workflow with a similar name
	CronSpec           // zero before the first edit and after a deletion
	After    time.Time `json:"after,omitzero"`    // the times up to this one are handled; zero before the first edit
	Next     time.Time `json:"next,omitzero"`     // stored, so that engines with different time zone data agree on it
	Due      time.Time `json:"due,omitzero"`      // this generation starts the run for this time
	LastRun  time.Time `json:"last_run,omitzero"` // the time of the latest run that an earlier generation has started

	// AfterLocal is the local wall-clock time up to which the scheduled times are handled, stored as if it were UTC. Next stands for
	// the first matching wall-clock time after it. It is zero if the cron expression matches every hour, and in older states.
	AfterLocal time.Time `json:"after_local,omitzero"`
}

// ParseCronState decodes the input of a schedule's run. ok is false for any other input.
func ParseCronState(input []byte) (s CronState, ok bool) {
	err := json.Unmarshal(input, &s)
	return s, err == nil && s.Format == CronFormat
}

// ParseCronEdit returns the spec that a signal sets. ok is false if the signal is no edit, for example because an operator has sent it.
func ParseCronEdit(s Signal) (_ CronSpec, ok bool) {
	var edit CronEdit
	if s.Name != CronSignal || json.Unmarshal([]byte(s.Payload.JSON), &edit) != nil {
		return CronSpec{}, false
	}
	if edit.Delete {
		return CronSpec{}, true
	}
	return edit.CronSpec, edit.Cron != ""
}

// CurrentCron returns the state of a schedule's run with the spec of its latest edit. If no engine has applied that edit yet, Next is
// zero. The spec is zero if the schedule is deleted or cancelled, or if the run is no schedule.
func (s *State) CurrentCron(status string) CronState {
	state, ok := ParseCronState([]byte(s.Input.JSON))
	if !ok || IsFinished(status) {
		return CronState{}
	}
	isCancelled := s.Cancel
	if isCancelled {
		state = CronState{}
	}
	for _, signal := range s.Signals {
		isCancelled = isCancelled && (!signal.Starts || !signal.AfterCancel) // a later SignalWithStart restarts a cancelled run
		if spec, ok := ParseCronEdit(signal); ok && !isCancelled && spec != state.CronSpec {
			state.CronSpec = spec
			state.Next = time.Time{}
		}
	}
	return state
}
