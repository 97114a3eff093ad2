package flow

// cancelGuard decides whether a cancellation may skip a branch's next step or child. Only the branch's goroutine uses it, and only
// through the methods in this file.
//
// Invariant: the next step may be cancelled only if no process can have attempted that step without storing the outcome. Suppose that a
// process charges a card, and crashes before it stores the checkpoint. If the next process returned ErrCancelled for that step, the
// function would never refund the charge. So the next process attempts the step again, and cancels a later call.
type cancelGuard struct {
	beganClean    bool // every attempt of earlier activations has a stored outcome; see cleanState
	mayCancelStep bool
	// mayTrailCrashedProcess means that a crashed process may have got further than this branch. With MayRepeatAfterCrash, a process can
	// execute several steps beyond its last stored checkpoint. While the field is set, a cancellation skips no step with that option.
	mayTrailCrashedProcess bool
}

// newCancelGuard returns the guard at the start of the workflow function. inheritedCancel means that ContinueAsNew has passed on a
// cancellation. Every process then sees the cancellation before it can begin the first step, so that step may be cancelled.
func newCancelGuard(beganClean, inheritedCancel bool) cancelGuard {
	return cancelGuard{beganClean: beganClean, mayCancelStep: beganClean || inheritedCancel}
}

func (g *cancelGuard) allowsCancel() bool { return g.mayCancelStep }

func (g *cancelGuard) mayBeBehindOtherProcess() bool { return g.mayTrailCrashedProcess }

func (g *cancelGuard) isAheadOfOtherProcesses() bool {
	return g.mayCancelStep && !g.mayTrailCrashedProcess
}

// replayedCheckpoint records that a call had a checkpoint. The process that stored the checkpoint may have begun the next step and crashed.
// So the next step may be cancelled only if the activation began clean, which rules out such a crash.
func (g *cancelGuard) replayedCheckpoint() { g.mayCancelStep = g.beganClean }

// gotNewCheckpoint records that this activation has stored or queued a call's checkpoint, or was the first to read a child's result. No
// earlier process can have begun the next step, so that step may be cancelled. reachedPipelinedStep handles the exception.
func (g *cancelGuard) gotNewCheckpoint() { g.mayCancelStep = true }

// lostInsertRace forbids cancelling the next step: another process stored this call's checkpoint first, and may be executing that step.
func (g *cancelGuard) lostInsertRace() { g.mayCancelStep = false }

// storedValueWithoutEffect undoes gotNewCheckpoint for a call that only stores a value, such as Version. before is the guard from before
// that call. The new checkpoint proves nothing about the next step, because a deploy may have added the call. A process with the older code
// may have begun the next step and crashed, without ever storing this checkpoint.
func (g *cancelGuard) storedValueWithoutEffect(before cancelGuard) {
	g.mayCancelStep = g.mayCancelStep && before.mayCancelStep
}

// attemptFailed records that this activation has seen the step return an error, so a cancellation may end its retries.
func (g *cancelGuard) attemptFailed() { g.mayCancelStep = true }

// foundInterruptedAttempt forbids cancelling the step: an attempt has no outcome, as after a shutdown, and may have had an effect.
func (g *cancelGuard) foundInterruptedAttempt() { g.mayCancelStep = false }

// foundStepWaiting allows cancelling a step that is in a backoff or waits for a slot, because no process attempts a step while it waits. It
// also allows cancelling an action whose input is not stored yet, because every process stores that record before the first attempt.
func (g *cancelGuard) foundStepWaiting() { g.mayCancelStep = true }

// reachedPipelinedStep records that the next step has MayRepeatAfterCrash and no checkpoint. If a crashed process may have executed this
// step, the step must not be cancelled. The same holds for the following steps with that option, until flushedPipeline.
func (g *cancelGuard) reachedPipelinedStep() {
	g.mayTrailCrashedProcess = !g.beganClean && !g.isAheadOfOtherProcesses()
	g.mayCancelStep = g.mayCancelStep && !g.mayTrailCrashedProcess
}

// flushedPipeline records that the branch has passed a point at which every process must store its queued checkpoints. A process that
// crashed with checkpoints still queued cannot have passed that point, so it cannot have begun any of the branch's later steps.
func (g *cancelGuard) flushedPipeline() { g.mayTrailCrashedProcess = false }

// beganJoin forbids cancelling the step after Parallel or Map. joinedBranch is then called for each branch, and may allow it again.
func (g *cancelGuard) beganJoin() { g.mayCancelStep = false }

// joinedBranch merges the guard of a branch that has returned. No process continues past Parallel or Map until all branches have returned.
// So if even one branch got further here than in any other process, the next step cannot have begun, and may be cancelled.
func (g *cancelGuard) joinedBranch(branch cancelGuard) {
	g.mayTrailCrashedProcess = !g.isAheadOfOtherProcesses() && !branch.isAheadOfOtherProcesses()
	g.mayCancelStep = g.mayCancelStep || branch.mayCancelStep
}
