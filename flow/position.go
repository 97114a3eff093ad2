package flow

// position is how far a replay has come, compared with earlier activations. A replay has "caught up" once it is as far as
// they were. After a deploy, it may make new calls before that. It is guarded by activation.stateMu.
type position struct {
	usedNames      map[string]bool
	reachedCount   int             // the number of checkpoints whose calls the function has reached
	unreachedSteps map[string]bool // the steps without a checkpoint that have begun, and so may have had an effect
	stops          map[string]bool // the calls at which the last replay that caught up had stopped; never changed
	hasBranches    bool
}

// newPosition returns the position at the start of a replay. calls holds the stored calls that have no checkpoint.
func newPosition(calls map[string]callState, checkpointCount int) position {
	p := position{usedNames: make(map[string]bool, checkpointCount)}
	for name, call := range calls {
		if call.Attempts > 0 || call.Interrupted {
			p.unreachedSteps = withKey(p.unreachedSteps, name, true)
		}
		if !call.Added {
			p.stops = withKey(p.stops, name, true)
		}
	}
	return p
}

// reach notes that the branch has reached a call. cp is its checkpoint or nil.
func (c *Context) reach(name string, cp *checkpoint) (isDuplicate bool) {
	a := c.activation
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	isDuplicate, a.usedNames[name] = a.usedNames[name], true
	a.hasBranches = a.hasBranches || len(c.path) > 0
	if cp != nil && !isDuplicate {
		a.reachedCount++
	}
	// A begun step counts only if it must finish. A cancellation may end the retries of any other step, so it need not wait for it.
	if a.dry != nil && (cp != nil || a.unreachedSteps[name] && (c.ignoresCancel || a.initial.Calls[name].Interrupted)) {
		a.dry.reached = withKey(a.dry.reached, name, c.path)
		a.dry.ignoresCancel = withKey(a.dry.ignoresCancel, name, c.ignoresCancel)
	}
	delete(a.unreachedSteps, name)
	return isDuplicate
}

// unreachedCount counts the checkpoints and the begun steps that the function has not reached.
func (a *activation) unreachedCount() int {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	return a.unreachedCountLocked()
}

func (a *activation) unreachedCountLocked() int {
	return a.history.Count() - a.reachedCount + len(a.unreachedSteps)
}

// delaysCancel reports whether the call is a step that has begun, and that a cancellation must let finish.
func delaysCancel(s callState) bool { return s.Interrupted || s.MustFinish }

// markReachedCalls sets ReachedAt to the number of checkpoints plus one, in the calls that the replay has reached. After a
// deploy, this separates the checkpoints of added calls from those that sibling branches stored earlier. stateMu must be held.
func (a *activation) markReachedCalls(calls map[string]callState) {
	for name, call := range calls {
		isFinal := a.initial.Cancel && call.ReachedAt > 0 // frozen once cancelled, or the limits on extra calls would never be reached
		if a.usedNames[name] && (a.hasBranches || delaysCancel(call)) && !isFinal {
			call.ReachedAt = a.history.Count() + 1
			calls[name] = call
		}
	}
}

// countSinceReached counts the checkpoints since a replay last reached the call. If that is unknown, it counts all.
func (a *activation) countSinceReached(name string) int {
	return a.history.Count() - max(a.initial.Calls[name].ReachedAt-1, 0)
}

// markAddedCalls sets Added in the calls that are not among a.stops, unless the replay has caught up. stateMu must be held.
func (a *activation) markAddedCalls(calls map[string]callState) {
	if a.unreachedCountLocked() == 0 || len(a.stops) > 0 && allKeys(a.stops, func(name string) bool { return a.usedNames[name] }) {
		return
	}
	for name, call := range calls {
		call.Added = !a.stops[name]
		calls[name] = call
	}
}
