package flow

// replayPosition tracks which of the stored calls a replay has reached. A replay has caught up once it has come as far as earlier
// activations. Until then, any new call must have been added by a deploy. activation.stateMu guards the fields.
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

// mustFinishBeforeCancel reports whether a cancelled run must retry the step: an attempt has no outcome, or failed with IgnoreCancel set.
func mustFinishBeforeCancel(s callState) bool { return s.Interrupted || s.MustFinish }

// markReachedCallsLocked sets ReachedAt of reached calls to the checkpoint count plus one (0 means unset). After a deploy, a cancelled run
// may execute a limited number of new calls to reach such a call again. The checkpoints added since ReachedAt count against that limit.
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

// checkpointsSinceReached counts the checkpoints that were stored after a replay last reached the call, or all if that is unknown.
func (p *replayPosition) checkpointsSinceReached(name string) int {
	return p.activation.history.Count() - max(p.activation.initial.Calls[name].ReachedAt-1, 0)
}

func (p *replayPosition) hasReachedAllStopsLocked() bool {
	return len(p.callsWhereRunStopped) > 0 && allKeysMatch(p.callsWhereRunStopped, func(name string) bool { return p.usedNames[name] })
}

// markAddedCallsLocked marks new calls as added by a deploy, if the replay met them before it got as far as earlier activations.
func (p *replayPosition) markAddedCallsLocked(calls map[string]callState) {
	if p.unreachedCountLocked() == 0 || p.hasReachedAllStopsLocked() {
		return
	}
	for name, call := range calls {
		call.Added = !p.callsWhereRunStopped[name]
		calls[name] = call
	}
}
