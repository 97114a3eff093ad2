package flow

// cancelGuard decides whether a cancellation may skip a branch's next step or child. Only the branch's goroutine uses it, and only
// through the methods in this file.
//
// Invariant: the next step may be cancelled only if no process can have an attempt of it whose outcome is not stored. Suppose that a
// process charges a card, and crashes before it stores the checkpoint. If the next process returned ErrCancelled for that step, the
// function would never refund the charge. So that process attempts the step again, and cancels a later call.
type cancelGuard struct {
	beganClean    bool // every attempt of earlier activations has a stored outcome; see cleanState
	mayCancelStep bool
	// mayTrailCrashedProcess means that a crashed process may have executed further steps with MayRepeatAfterCrash, because those do not wait
	// for the preceding checkpoint. mayCancelStep then applies only to other calls.
	mayTrailCrashedProcess bool
}

// newCancelGuard returns the guard at the start of the function. If ContinueAsNew has passed on a cancellation, every process has
// seen that before the first call, so none has begun the first step.
func newCancelGuard(beganClean, inheritedCancel bool) cancelGuard {
	return cancelGuard{beganClean: beganClean, mayCancelStep: beganClean || inheritedCancel}
}

func (g *cancelGuard) allowsCancel() bool { return g.mayCancelStep }

func (g *cancelGuard) mayBeBehindOtherProcess() bool { return g.mayTrailCrashedProcess }

func (g *cancelGuard) isAheadOfOtherProcesses() bool {
	return g.mayCancelStep && !g.mayTrailCrashedProcess
}

// replayedCheckpoint records that a call had a checkpoint. The process that stored it may have begun the next step, and crashed.
func (g *cancelGuard) replayedCheckpoint() { g.mayCancelStep = g.beganClean }

// gotNewCheckpoint records that this activation has stored or queued a call's checkpoint, or was the first to read a child's
// result. No earlier process has passed that call, so none has begun the next step.
func (g *cancelGuard) gotNewCheckpoint() { g.mayCancelStep = true }

// lostInsertRace records that another process has stored the call's checkpoint first, and so may be executing the next step.
func (g *cancelGuard) lostInsertRace() { g.mayCancelStep = false }

// storedValueWithoutEffect keeps the new checkpoint of Version or Map from allowing a cancellation that was not allowed before it. A deploy
// may have added that call, so a crashed process with older code may have begun the next step without the checkpoint.
func (g *cancelGuard) storedValueWithoutEffect(before cancelGuard) {
	g.mayCancelStep = g.mayCancelStep && before.mayCancelStep
}

// attemptFailed records that this activation has seen the step return an error, so a cancellation may end its retries.
func (g *cancelGuard) attemptFailed() { g.mayCancelStep = true }

// foundInterruptedAttempt records that the step has an attempt without an outcome, for example one that a shutdown has ended.
func (g *cancelGuard) foundInterruptedAttempt() { g.mayCancelStep = false }

// foundStepWaiting records that the step is in a backoff or waits for a slot. No process begins an attempt during either.
func (g *cancelGuard) foundStepWaiting() { g.mayCancelStep = true }

// reachedPipelinedStep records that the next step has MayRepeatAfterCrash and no checkpoint. If a crashed process may have
// executed this step, it may also have executed the following ones.
func (g *cancelGuard) reachedPipelinedStep() {
	g.mayTrailCrashedProcess = !g.beganClean && !g.isAheadOfOtherProcesses()
	g.mayCancelStep = g.mayCancelStep && !g.mayTrailCrashedProcess
}

// flushedPipeline records that the branch has passed a point at which every process first stores its queued checkpoints.
func (g *cancelGuard) flushedPipeline() { g.mayTrailCrashedProcess = false }

// branchesEnded begins the join after Parallel or Map. A call of joinedBranch follows for each branch.
func (g *cancelGuard) branchesEnded() { g.mayCancelStep = false }

// joinedBranch merges the guard of a branch that has returned. One branch that is ahead of other processes suffices, because no
// process continues before all its branches have returned.
func (g *cancelGuard) joinedBranch(branch cancelGuard) {
	g.mayTrailCrashedProcess = !g.isAheadOfOtherProcesses() && !branch.isAheadOfOtherProcesses()
	g.mayCancelStep = g.mayCancelStep || branch.mayCancelStep
}
