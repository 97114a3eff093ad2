package flow

import (
	"maps"

	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// cancelPlan says which calls of a cancelled run are still made, so that the replay reaches its stored checkpoints. Suppose that a run has
// charged a card, and a deploy adds a fraud check before that step. If the check were cancelled, the function would return without a
// refund. A dry run finds the charge after the check, so the check executes. activation.stateMu guards the fields.
type cancelPlan struct {
	callsToReach branchPathsByCall // the calls that the function must reach before it is cancelled
	guessed      branchPathsByCall // the calls whose results the dry run had to guess
	extraCallAllowance
	forbidsPayments bool // the dry run has missed a checkpoint, but has reached every begun payment; see blockGuessedPayment
}

// extraCallAllowance says which extra calls a cancelled run may make. A dry run guesses the result of a call that has no checkpoint, and a
// wrong guess can make the function return before it has reached a stored checkpoint. An extra call executes in spite of the cancellation,
// to obtain the real result. The dry run is then repeated with that result.
type extraCallAllowance struct {
	earlierStopsToReach    branchPathsByCall // calls where the run was waiting before the deploy, and that the dry run reached after a guess
	missedEarlierStop      bool              // the dry run did not reach a call at which the run was waiting
	allowsStepsAndMaps     bool
	allowsChildrenAndWaits bool   // children and sleeps may execute; a wait for a signal or a Select may do so only if it is lastGuessed
	lastGuessed            string // the last call with a guessed result, which has most likely made the dry run fail
	retriesForever         bool
}

// maxExtraStepAttempts limits the attempts of a step that a cancelled run executes only to replace a dry run's guess with a real result. It
// amounts to about five minutes with the default backoff. Attempts from before the cancellation count too.
const maxExtraStepAttempts = 20

// These constants limit the calls that a cancelled run makes to find checkpoints that a dry run has missed. Otherwise a removed step could
// delay the cancellation forever. "MissedStop" means that the dry run did not reach a call at which the real run had been waiting.
//
// The outcome of the dry run decides what the cancelled run may execute. A run can exceed these bounds; see chooseExtraCalls.
//   - If the dry run made a guess and then reached the call at which the run had been waiting, the calls before it may execute.
//   - If the dry run missed that call and failed, up to 1,000 steps may execute.
//   - If the dry run missed that call and did not fail, up to 20 steps may execute, or none if it needed more than 20 guesses.
//   - If the dry run failed in any other case, up to 5 steps may execute.
const maxCallsAfterFailedDryRun, maxStepsAfterMissedStop, maxStepsAfterFailureAndMissedStop = 5, 20, 1000

// planIfCancelled makes the dry runs of a cancelled run, and sets the cancelPlan for precedesCheckpoint. Call it before the real replay.
func (dr *dryRunner) planIfCancelled() {
	if a := dr.activation; a.initial.Cancel && dr.cancelPlan == nil && !a.initial.IsUndoing() && a.position.unreachedCount() > 0 {
		dr.cancelPlan = dr.planCancellation()
	}
}

func (dr *dryRunner) planCancellation() *cancelPlan {
	if dr.reachesAllToUndo(dryRun{}) {
		return &cancelPlan{}
	}
	// Unless the code has changed, the first dry run reaches every checkpoint without a guess.
	exact := dr.runDry(dryRunOptions{})
	if exact.unreachedCount == 0 {
		return &cancelPlan{callsToReach: exact.reached}
	}
	dr.keptCallsAhead = dr.activation.keptCallsAhead(exact)
	d := dr.runDry(dryRunOptions{skipsLeft: maxSkippedCalls})
	if d.unreachedCount > 0 && len(d.guessed) > 0 {
		other := dr.runDry(dryRunOptions{skipsLeft: maxSkippedCalls, guessesTrue: true})
		if other.unreachedCount < d.unreachedCount || other.unreachedCount == d.unreachedCount && d.endedInFailure {
			d = other
		}
	}
	if dr.reachesAllToUndo(exact) { // checked only now, because a guess may have led to the function's first action
		return &cancelPlan{callsToReach: exact.reached}
	}
	dr.blockIfChildHidesCheckpoints(d)
	l := &cancelPlan{callsToReach: dr.reachedCallsExceptMovedSteps(d), guessed: d.guessed}
	if dr.reachesAllToUndo(d) {
		return l
	}
	l.forbidsPayments = d.unreachedCount > 0 && !dr.missesPayment(d)
	if newer, hasUnreached := countNewerThanUnreached(dr.activation.history.All(), d.reached); hasUnreached && len(d.guessed) > 0 {
		l.extraCallAllowance = dr.chooseExtraCalls(d, newer)
	}
	l.allowsStepsAndMaps = l.allowsStepsAndMaps || d.endedInFailure && dr.missesMustFinishStep(d)
	return l
}

// countNewerThanUnreached finds the newest checkpoint that is not in reached, and counts the checkpoints after it.
// hasUnreached is false if every checkpoint is in reached.
func countNewerThanUnreached(checkpoints map[string]*checkpoint, reached branchPathsByCall) (newer int, hasUnreached bool) {
	lastUnreached := -1
	for name, cp := range checkpoints {
		if !reached.has(name) {
			lastUnreached = max(lastUnreached, cp.Seq)
		}
	}
	for _, cp := range checkpoints {
		if cp.Seq > lastUnreached {
			newer++
		}
	}
	return newer, lastUnreached >= 0
}

// blockIfChildHidesCheckpoints blocks the run if the dry run d has missed checkpoints only because Child.Wait returned ErrCancelled. A
// deploy or a rewind has then put that child before completed steps. The function would return early, and never undo those steps.
func (dr *dryRunner) blockIfChildHidesCheckpoints(d dryRun) {
	for _, guessesTrue := range []bool{false, true} {
		if d.unreachedCount == 0 || d.cancelledChild == "" {
			return
		}
		opts := dryRunOptions{skipsLeft: maxSkippedCalls, guessesTrue: guessesTrue, skipsCancelledChildren: true}
		if other := dr.runDry(opts); other.unreachedCount < d.unreachedCount {
			dr.activation.Fail(dr.activation.childAheadBug(d.cancelledChild))
		}
	}
}

// missesMustFinishStep reports whether the dry run d has missed a step that was interrupted or is retrying with IgnoreCancel. It ignores a
// step that no replay has reached for several checkpoints, because a deploy has probably removed that step.
func (dr *dryRunner) missesMustFinishStep(d dryRun) bool {
	a := dr.activation
	return !allKeysMatch(a.position.unreachedBegunSteps, func(name string) bool {
		return !mustFinishBeforeCancel(a.initial.Calls[name]) || d.skipped.has(name) || d.reached.has(name) ||
			a.position.checkpointsSinceReached(name) >= maxCallsAfterFailedDryRun
	})
}

// chooseExtraCalls decides which extra calls a cancelled run may make to find the checkpoints that the dry run d has missed. Either a wrong
// guess has hidden those checkpoints, or a deploy has removed their calls. newer is the number of checkpoints that were stored after the
// missed ones. Each counts against the limits, because it may be the result of an earlier extra call.
//
// The comment on maxCallsAfterFailedDryRun lists the limits for steps. If d has missed a call at which the run was waiting, the first five
// extra calls may also be children and sleeps. If d has failed as well, those five may include a wait for a signal whose result was d's
// last guess, and maxExtraStepAttempts does not apply.
//
// The limits are checked again only when a call with a guessed result gets its checkpoint. So a series of Do steps, which have no result to
// guess, can exceed the limits. So can concurrent branches.
//
// planCancellation also allows five steps if the dry run has missed no checkpoint, but has failed before a step that must finish.
func (dr *dryRunner) chooseExtraCalls(d dryRun, newer int) (l extraCallAllowance) {
	for name := range dr.activation.position.callsWhereRunStopped {
		if path, isReached := d.skipped[name]; !isReached {
			l.missedEarlierStop, newer = true, min(newer, dr.activation.position.checkpointsSinceReached(name))
		} else if d.followsGuessByCall[name] {
			l.earlierStopsToReach = withKey(l.earlierStopsToReach, name, path)
		}
	}
	switch {
	case d.endedInFailure && l.missedEarlierStop:
		l.allowsStepsAndMaps, l.allowsChildrenAndWaits = newer < maxStepsAfterFailureAndMissedStop, newer < maxCallsAfterFailedDryRun
		l.lastGuessed, l.retriesForever = d.lastGuessed, true
	case d.endedInFailure:
		l.allowsStepsAndMaps = newer < maxCallsAfterFailedDryRun
	case l.missedEarlierStop:
		l.allowsStepsAndMaps = newer+len(d.guessed) <= maxStepsAfterMissedStop
		l.allowsChildrenAndWaits = l.allowsStepsAndMaps && newer < maxCallsAfterFailedDryRun
	}
	return l
}

// reachedCallsExceptMovedSteps returns the calls that the function must reach before it is cancelled, normally d.reached. Suppose that a
// run waits for a signal, and a deploy moves a completed step to after that wait. The result then omits the step, so that Cancel need not
// wait for the signal. The result keeps the step if the step has IgnoreCancel, or if the function makes further calls to undo the step.
func (dr *dryRunner) reachedCallsExceptMovedSteps(d dryRun) branchPathsByCall {
	a := dr.activation
	passesWait := false
	for name := range a.position.callsWhereRunStopped {
		if isStepName(name) {
			return d.reached
		}
		passesWait = passesWait || d.skipped.has(name)
	}
	if !passesWait {
		return d.reached
	}
	opts, ahead := dryRunOptions{skipsLeft: maxSkippedCalls, guessesTrue: d.guessesTrue}, maps.Clone(d.reached)
	opts.shouldCancel = func(_ *Context, name string) bool { return a.position.callsWhereRunStopped[name] }
	early := dr.runDry(opts)
	opts.shouldCancel = func(c *Context, _ string) bool { return !c.hasYetToReachAnyLocked(ahead) }
	late := dr.runDry(opts)
	if allKeysMatch(a.position.callsWhereRunStopped, early.skipped.has) &&
		allKeysMatch(late.skippedAfterCancel, early.skippedAfterCancel.has) &&
		allKeysMatch(d.reached, func(name string) bool {
			return early.reached.has(name) || isStepName(name) && !d.ignoresCancelByCall[name]
		}) {
		return early.reached
	}
	return d.reached
}

func isStepName(name string) bool { return runformat.ParseCall(name).Kind == runformat.StepKind }

func allKeysMatch[V any](m map[string]V, isTrue func(string) bool) bool {
	for key := range m {
		if !isTrue(key) {
			return false
		}
	}
	return true
}

// precedesCheckpoint reports whether the named call comes before a stored checkpoint or a begun step, and so must not be cancelled. If the
// answer needs a new dry run, precedesCheckpoint ends this activation, and the next activation makes that dry run.
func (dr *dryRunner) precedesCheckpoint(c *Context, name string) (precedes bool) {
	a := dr.activation
	if a.position.unreachedCount() == 0 {
		return false
	}
	var isKnown bool
	a.locked(func() {
		if l := dr.cancelPlan; l != nil && !l.isOutdated(a.history) {
			isKnown, precedes = true, c.hasYetToReachAnyLocked(l.callsToReach) || dr.noteIfExtraCallLocked(c, name)
		}
	})
	if !isKnown {
		c.restartActivation()
	}
	if precedes {
		a.log.Warn("flow: a cancellation waits until the changed workflow has reached its stored results", "run", a.initial.ID, "call", name)
	}
	return precedes
}

// isOutdated reports whether the dry run must be repeated, because a call for which it guessed a result now has a checkpoint.
func (l *cancelPlan) isOutdated(h *runlog.History) bool {
	return !allKeysMatch(l.guessed, func(name string) bool { return h.Get(name) == nil })
}

// hasYetToReachAnyLocked reports whether calls has an entry that the replay has not reached, ignoring those of concurrent branches. It
// deletes reached entries from calls as it finds them. It does not rely on the order of calls in the dry run, because that order varies if
// the workflow ranges over a Go map. stateMu must be held.
func (c *Context) hasYetToReachAnyLocked(calls branchPathsByCall) bool {
	for name, path := range calls {
		if c.activation.position.usedNames[name] {
			delete(calls, name)
		} else if !path.isConcurrentWith(c.path) {
			return true
		}
	}
	return false
}

// mayHaveCheckpointAheadLocked reports whether the named call may execute as an extra call, in spite of the cancellation. Its real result
// may lead the function to a checkpoint that the dry run has missed because of a wrong guess. stateMu must be held.
func (l *cancelPlan) mayHaveCheckpointAheadLocked(c *Context, name string) bool {
	a := c.activation
	switch {
	case a.calls.byName[name].Attempts >= maxExtraStepAttempts && !l.retriesForever:
		return false
	case c.hasYetToReachAnyLocked(l.earlierStopsToReach):
		return true
	case !l.allowsExtraCall(name), a.position.callsWhereRunStopped[name] && !l.missedEarlierStop:
		return false
	}
	for call, path := range l.guessed {
		if l.allowsExtraCall(call) && !path.isConcurrentWith(c.path) {
			return true
		}
	}
	return false
}

func (l *cancelPlan) allowsExtraCall(name string) bool {
	kind := runformat.ParseCall(name).Kind
	if kind == runformat.StepKind || kind == runformat.MapKind {
		return l.allowsStepsAndMaps
	}
	needsSignal := kind == runformat.SignalKind || kind == runformat.SelectKind
	return l.allowsChildrenAndWaits && (!needsSignal || name == l.lastGuessed)
}
