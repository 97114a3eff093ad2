package flow

// replayPosition tracks which of the stored calls a replay has reached. If the replay meets a new call before it has come as far as earlier
// activations did, a deploy must have added that call. activation.stateMu guards the fields.
type replayPosition struct {
	activation             *activation
	usedNames              map[string]bool
	reachedCheckpointCount int             // the number of checkpoints whose calls the function has reached
	unreachedBegunSteps    map[string]bool // the incomplete steps of earlier activations that this replay has yet to reach
	callsWhereRunStopped   map[string]bool // the calls at which earlier activations stopped, except those that a deploy has inserted
	hasBranches            bool
}

// restore sets the position at the start of a replay. calls holds the stored calls that have no checkpoint.
func (p *replayPosition) restore(calls map[string]callState) {
	p.usedNames = make(map[string]bool, p.activation.history.Count())
	for name, call := range calls {
		if hasAttempt(call) {
			p.unreachedBegunSteps = withKey(p.unreachedBegunSteps, name, true)
		}
		if !call.Added {
			p.callsWhereRunStopped = withKey(p.callsWhereRunStopped, name, true)
		}
	}
}

// markCallReached notes that the branch has reached a call. cp is its checkpoint or nil.
func (c *Context) markCallReached(name string, cp *checkpoint) (isDuplicate bool) {
	a, p := c.activation, &c.activation.position
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	isDuplicate, p.usedNames[name] = p.usedNames[name], true
	p.hasBranches = p.hasBranches || len(c.path) > 0
	if cp != nil && !isDuplicate {
		p.reachedCheckpointCount++
	}
	a.dryRuns.noteReachedLocked(c, name, cp)
	delete(p.unreachedBegunSteps, name)
	return isDuplicate
}

func (p *replayPosition) countNewCheckpointLocked() { p.reachedCheckpointCount++ }

// unreachedCount counts the checkpoints and the begun steps that the function has not reached.
func (p *replayPosition) unreachedCount() int {
	p.activation.stateMu.Lock()
	defer p.activation.stateMu.Unlock()
	return p.unreachedCountLocked()
}

func (p *replayPosition) unreachedCountLocked() int {
	return p.activation.history.Count() - p.reachedCheckpointCount + len(p.unreachedBegunSteps)
}

// hasAttempt reports whether a step without a checkpoint has a failed, a postponed or an interrupted attempt.
func hasAttempt(call callState) bool {
	return call.Attempts > 0 || call.Postponed > 0 || call.Interrupted
}

// mustFinishBeforeCancel reports whether a cancelled run must attempt the step again. That is the case if an attempt has no stored outcome,
// and so may have had an effect, or if the step has IgnoreCancel and has failed.
func mustFinishBeforeCancel(s callState) bool { return s.Interrupted || s.MustFinish }

// markReachedCallsLocked records in ReachedAt how many checkpoints the run had when a replay last reached a call, plus one so that 0 means
// unset. If a deploy makes the replay miss that call, a cancelled run may make a limited number of extra calls to reach it again. The
// checkpoints that were added since ReachedAt count against that limit.
func (p *replayPosition) markReachedCallsLocked(calls map[string]callState) {
	for name, call := range calls {
		// Freeze ReachedAt once the run is cancelled. Otherwise each replay would restart the count, and could delay the cancellation forever.
		isFinal := p.activation.initial.Cancel && call.ReachedAt > 0
		if p.usedNames[name] && (p.hasBranches || mustFinishBeforeCancel(call)) && !isFinal {
			call.ReachedAt = p.activation.history.Count() + 1
			calls[name] = call
		}
	}
}

// checkpointsSinceReached counts the checkpoints that were stored after a replay last reached the call. If the call has no ReachedAt, it
// counts all checkpoints.
func (p *replayPosition) checkpointsSinceReached(name string) int {
	return p.activation.history.Count() - max(p.activation.initial.Calls[name].ReachedAt-1, 0)
}

func (p *replayPosition) hasReachedAllStopsLocked() bool {
	return len(p.callsWhereRunStopped) > 0 && allKeysMatch(p.callsWhereRunStopped, func(name string) bool { return p.usedNames[name] })
}

// markAddedCallsLocked sets Added on the new calls if the replay has not come as far as earlier activations did. A deploy must have
// inserted such a call, so restore does not count it as a point at which the run had stopped.
func (p *replayPosition) markAddedCallsLocked(calls map[string]callState) {
	if p.unreachedCountLocked() == 0 || p.hasReachedAllStopsLocked() {
		return
	}
	for name, call := range calls {
		call.Added = !p.callsWhereRunStopped[name]
		calls[name] = call
	}
}
