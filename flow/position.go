package flow

// replayPosition is how far a replay has come, compared with earlier activations. A replay has "caught up" once it is as far as
// they were. After a deploy, it may make new calls before that. It is guarded by activation.stateMu.
type replayPosition struct {
	activation     *activation
	usedNames      map[string]bool
	reachedCount   int             // the number of checkpoints whose calls the function has reached
	unreachedSteps map[string]bool // the steps without a checkpoint that have begun, and so may have had an effect
	earlierStops   map[string]bool // the calls at which the last replay that caught up had stopped; never changed
	hasBranches    bool
}

// restore sets the position at the start of a replay. calls holds the stored calls that have no checkpoint.
func (p *replayPosition) restore(calls map[string]callState) {
	p.usedNames = make(map[string]bool, p.activation.history.Count())
	for name, call := range calls {
		if call.Attempts > 0 || call.Interrupted {
			p.unreachedSteps = withKey(p.unreachedSteps, name, true)
		}
		if !call.Added {
			p.earlierStops = withKey(p.earlierStops, name, true)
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
		p.reachedCount++
	}
	a.dryRuns.noteReachedLocked(c, name, cp)
	delete(p.unreachedSteps, name)
	return isDuplicate
}

func (p *replayPosition) countNewCheckpointLocked() { p.reachedCount++ }

// unreachedCount counts the checkpoints and the begun steps that the function has not reached.
func (p *replayPosition) unreachedCount() int {
	p.activation.stateMu.Lock()
	defer p.activation.stateMu.Unlock()
	return p.unreachedCountLocked()
}

func (p *replayPosition) unreachedCountLocked() int {
	return p.activation.history.Count() - p.reachedCount + len(p.unreachedSteps)
}

// mustFinishBeforeCancel reports whether the call is a step that has begun, and that a cancellation must let finish.
func mustFinishBeforeCancel(s callState) bool { return s.Interrupted || s.MustFinish }

// markReachedCallsLocked sets ReachedAt to the number of checkpoints plus one, in the calls that the replay has reached. After a
// deploy, this separates the checkpoints of added calls from those that sibling branches stored earlier. stateMu must be held.
func (p *replayPosition) markReachedCallsLocked(calls map[string]callState) {
	for name, call := range calls {
		isFinal := p.activation.initial.Cancel && call.ReachedAt > 0 // frozen once cancelled, or the limits on extra calls would never be reached
		if p.usedNames[name] && (p.hasBranches || mustFinishBeforeCancel(call)) && !isFinal {
			call.ReachedAt = p.activation.history.Count() + 1
			calls[name] = call
		}
	}
}

// checkpointsSinceReached counts the checkpoints since a replay last reached the call. If that is unknown, it counts all.
func (p *replayPosition) checkpointsSinceReached(name string) int {
	return p.activation.history.Count() - max(p.activation.initial.Calls[name].ReachedAt-1, 0)
}

// markAddedCallsLocked sets Added in the calls that are not among p.stops, unless the replay has caught up. stateMu must be held.
func (p *replayPosition) markAddedCallsLocked(calls map[string]callState) {
	hasReachedAllStops := len(p.earlierStops) > 0 && allKeysMatch(p.earlierStops, func(name string) bool { return p.usedNames[name] })
	if p.unreachedCountLocked() == 0 || hasReachedAllStops {
		return
	}
	for name, call := range calls {
		call.Added = !p.earlierStops[name]
		calls[name] = call
	}
}
