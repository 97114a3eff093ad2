package flowmodel

import (
	"errors"
	"slices"
	"strings"

	"github.com/execstore/mongostore/flow"
)

// This file states the rules in flow/dryrun.go: the extra calls that a cancelled run may make after a dry run has missed a call that a
// deploy removed. Calls that a deploy added need no such reason. Unless a function locks j.mu itself, j.mu must be held.

const maxCallsAfterFailure, maxStepsAfterMissedStop, maxStepsAfterBoth = 5, 20, 1000

// dryRunRecord has the inputs of those rules for one run.
type dryRunRecord struct {
	checkpoints map[callID]bool // the optional calls that had a checkpoint when the run was last listed
	stops       map[callID]bool // the optional calls at which it has been suspended

	// A deploy or a new round resets these fields.
	dryRuns     []*execution    // those since a guessed call last got a real result
	guessed     map[string]bool // the calls that a dry run has guessed, and that have no real result yet
	realResults int             // of guessed calls; the limits apply to this number, because branches begin calls concurrently
}

// guesses is what the function has seen in one dry run.
type guesses struct {
	returnedAt    map[*call]int // positions in the journal
	lastReachedAt int
	hasFailed     bool
}

// mayBeLast is true for the last guess, and for guesses in other branches that overlap with it.
func (g *guesses) mayBeLast(c *call) bool { return g.returnedAt[c] > g.lastReachedAt }

// noteStoredCalls records the optional calls in the description of a run.
func (r *runRecord) noteStoredCalls(d *flow.Description) {
	add := func(calls map[callID]bool, name string) {
		if name, _, _ = strings.Cut(callNameOf(name), "#"); strings.HasPrefix(name, optionalPrefix) {
			calls[callID{roundOf(d.Summary), name}] = true
		}
	}
	clear(r.checkpoints)
	for _, cp := range d.Checkpoints {
		add(r.checkpoints, cp.Name)
	}
	for _, pending := range d.Pending {
		add(r.stops, pending.Name)
	}
}

// reachCall decides whether c may be an extra call of x. It returns the position in the journal.
func (j *journal) reachCall(x *execution, c *call) int {
	j.mu.Lock()
	defer j.mu.Unlock()
	if slices.ContainsFunc(x.record.dryRuns, func(d *execution) bool { return d.session == x.session && d.allowsExtraCall(c) }) {
		x.extraCalls = append(x.extraCalls, c)
	}
	return j.nextPosition()
}

// noteResult records whether a step, a child or a wait for a signal has returned a guess or a real result.
func (j *journal) noteResult(x *execution, c *call, reachedAt int, isZero bool, err error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	switch r := x.record; {
	case isZero && err == nil:
		x.isDryRun.Store(true)
		x.guesses.returnedAt[c], x.guesses.lastReachedAt = j.nextPosition(), max(x.guesses.lastReachedAt, reachedAt)
		r.guessed[c.name] = true
	case r.guessed[c.name] && !errors.Is(err, flow.ErrCancelled):
		delete(r.guessed, c.name)
		r.dryRuns, r.realResults = nil, r.realResults+1
	}
}

// endDryRun records a dry run that has made a guess and has reached the end of its calls.
func (j *journal) endDryRun(x *execution, hasFailed bool) {
	j.mu.Lock()
	defer j.mu.Unlock()
	x.guesses.hasFailed = hasFailed
	x.record.dryRuns = append(x.record.dryRuns, x)
}

// allowsExtraCall reports whether the dry run x lets the engine make c in spite of the cancellation. It does not check
// sleeps, which end at once, or the limit of 20 attempts, which no generated step reaches.
func (x *execution) allowsExtraCall(c *call) bool {
	var steps int
	var allowsChild, allowsWait bool
	missesCheckpoint, missesStop, missesMustFinishStep := x.missedCalls()
	switch hasFailed := x.guesses.hasFailed; {
	case missesCheckpoint && hasFailed && missesStop:
		steps, allowsChild, allowsWait = maxStepsAfterBoth, true, x.guesses.mayBeLast(c)
	case missesCheckpoint && missesStop && len(x.guesses.returnedAt) <= maxStepsAfterMissedStop:
		steps, allowsChild = maxStepsAfterMissedStop, true
	case hasFailed && (missesCheckpoint || missesMustFinishStep):
		steps = maxCallsAfterFailure
	}
	switch made := x.record.realResults; c.kind {
	case kindChild:
		return allowsChild && made < maxCallsAfterFailure
	case kindWait:
		return allowsWait && made < maxCallsAfterFailure
	default:
		return made < steps
	}
}

// missedCalls classifies the calls of the run that the code of x lacks.
func (x *execution) missedCalls() (checkpoint, stop, mustFinishStep bool) {
	r := x.record
	for name, c := range x.scenario.program.calls {
		switch id := (callID{x.Round, name}); {
		case !c.absentIn[x.version]:
		case r.checkpoints[id]:
			checkpoint = true
		case r.steps[id] != nil && len(r.steps[id].attempts) > 0:
			stop, mustFinishStep = true, mustFinishStep || c.ignoresCancel
		case r.stops[id]:
			stop = true
		}
	}
	return checkpoint, stop, mustFinishStep
}

// mayRefusePayment reports whether c is a payment that has not begun, and the code of x lacks a call of the run, but no begun payment.
func (x *execution) mayRefusePayment(c *call) bool {
	r := x.record
	for name, other := range x.scenario.program.calls {
		// The attempt of an engine that has stalled may not be stored.
		hasBegun := slices.ContainsFunc(r.step(x.Round, name).attempts, func(a *attempt) bool { return !a.execution.session.hasStalled.Load() })
		if hasBegun && other.ignoresCancel && (other == c || other.absentIn[x.version]) {
			return false
		}
	}
	missesCheckpoint, missesStop, _ := x.missedCalls()
	return c.ignoresCancel && (missesCheckpoint || missesStop)
}

// hasExtraCall reports whether the latest execution of the run was allowed an extra call that matches.
func (r *runRecord) hasExtraCall(matches func(*call) bool) bool {
	return r.latest != nil && slices.ContainsFunc(r.latest.extraCalls, matches)
}
