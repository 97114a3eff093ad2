package flow

import (
	"maps"
	"strings"
	"time"
)

// A checkpoint that a replay has not reached belongs to a call that is still ahead, or to one that a deploy has
// removed. Only the function can tell which. So the activation of a cancelled run first calls the function in a dry
// run, which executes no step and stores nothing.

// branchPath identifies a branch by the calls of Parallel that lead to it. The function itself has an empty path.
type branchPath []struct{ call, branch int }

// isConcurrentWith reports whether the paths lead into different branches of one Parallel.
func (p branchPath) isConcurrentWith(other branchPath) bool {
	for i := range min(len(p), len(other)) {
		if p[i] != other[i] {
			return p[i].call == other[i].call
		}
	}
	return false
}

// dryRun is the state of an activation that is a dry run. It is guarded by the activation's stateMu.
type dryRun struct {
	// skipsLeft is how many more calls without a checkpoint may succeed with a zero value. Any others stop their branch.
	skipsLeft int
	reached   map[string]branchPath // the calls that have a checkpoint
	zeroed    map[string]branchPath // the steps whose real result might have led the function elsewhere
}

// lookahead is the result of an activation's dry runs. It is guarded by the activation's stateMu.
type lookahead struct {
	ahead  map[string]branchPath // the checkpoints that the function can reach, and may not have yet
	zeroed map[string]branchPath // as in dryRun
	// A zero value may have kept the dry run from a checkpoint. The second field is for a doubt that justifies ending a
	// sleep early.
	holdsSteps, holdsSleeps bool
}

const (
	maxSkippedCalls = 10_000
	// If a dry run proves nothing, calls are made in spite of the cancellation until this many checkpoints are newer
	// than the unreached ones. The higher limit applies to steps, if the run's last pending call was not reached either.
	maxCallsInDoubt, maxStepsInStrongDoubt = 5, 1000
)

// lookAhead must not overlap the real call of the function, which may hold a lock.
func (a *activation) lookAhead() *lookahead {
	// Unless the code has changed, the first pass reaches every checkpoint without any zero value.
	d, o := a.runDry(0)
	if d.unreachedCount() > 0 {
		d, o = a.runDry(maxSkippedCalls)
	}
	d.stateMu.Lock()
	defer d.stateMu.Unlock()
	l := &lookahead{ahead: maps.Clone(d.dry.reached), zeroed: maps.Clone(d.dry.zeroed)}
	hasFailed, missesCall := d.failure != nil || o.returned && o.status == statusFailed, false
	for name := range a.initial.Calls {
		missesCall = missesCall || !d.usedNames[name]
	}
	if newer, hasUnreached := d.countNewerThanUnreached(); hasUnreached && len(l.zeroed) > 0 {
		l.holdsSteps = hasFailed && newer < maxCallsInDoubt || missesCall && newer < maxStepsInStrongDoubt
		l.holdsSleeps = hasFailed && missesCall && newer < maxCallsInDoubt
	}
	return l
}

func (a *activation) runDry(maxSkips int) (*activation, outcome) {
	d := a.newActivation(a.ctx)
	d.id, d.initial, d.history, d.labels = a.id, a.initial, a.history.clone(), maps.Clone(a.initial.Labels)
	d.usedNames, d.dry = make(map[string]bool, d.history.count()), &dryRun{skipsLeft: maxSkips}
	ended := make(chan outcome, 1)
	go func() { ended <- d.execute() }()
	var limit <-chan time.Time
	if maxSkips > 0 {
		limit = time.After(defaultTimeSlice)
	}
	select {
	case o := <-ended:
		return d, o
	case <-limit:
		d.fail(bugf("a zero value has caused an endless loop"))
		return d, outcome{}
	}
}

// countNewerThanUnreached counts the checkpoints after the last one that the function has not reached. stateMu must be held.
func (a *activation) countNewerThanUnreached() (newer int, hasUnreached bool) {
	lastUnreached := -1
	for name, cp := range a.history.byName {
		if !a.usedNames[name] {
			lastUnreached = max(lastUnreached, cp.seq)
		}
	}
	for _, cp := range a.history.byName {
		if cp.seq > lastUnreached {
			newer++
		}
	}
	return newer, lastUnreached >= 0
}

func (a *activation) unreachedCount() int {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	return a.history.count() - a.reachedCount
}

// replayDry returns the outcome of a call in a dry run, given its checkpoint or nil.
func (c *Context) replayDry(name string, cp *checkpoint) *checkpoint {
	a := c.activation
	a.locked(func() {
		switch {
		case cp != nil:
			a.dry.reached = withKey(a.dry.reached, name, c.path)
		case a.dry.skipsLeft > 0 && a.reachedCount < a.history.count() && a.failure == nil:
			a.dry.skipsLeft--
			cp = &checkpoint{name: name, kind: kindSkipped}
		}
	})
	if cp == nil {
		c.stop()
	}
	return cp
}

// noteZeroValue records that a dry run has returned a zero value for the named call.
func (c *Context) noteZeroValue(name string) {
	if a := c.activation; isStepName(name) {
		a.locked(func() { a.dry.zeroed = withKey(a.dry.zeroed, name, c.path) })
	}
}

// precedesCheckpoint reports whether the function reaches a stored checkpoint only after the named call. It ends the
// activation if that takes another dry run.
func (c *Context) precedesCheckpoint(name string) (precedes bool) {
	a := c.activation
	if a.unreachedCount() == 0 {
		return false
	}
	var isKnown bool
	a.locked(func() {
		if l := a.lookahead; l != nil && !l.isOutdated(a.history) {
			isKnown, precedes = true, c.hasCheckpointAhead() || c.mayHaveCheckpointAhead(name)
		}
	})
	if !isKnown {
		a.windDown()
		c.yield()
	}
	if precedes {
		a.log.Warn("flow: a cancellation waits until the changed workflow has reached its stored results", "run", a.id.run, "call", name)
	}
	return precedes
}

// isOutdated reports whether a step has returned for which the dry run used a zero value.
func (l *lookahead) isOutdated(h *history) bool {
	for name := range l.zeroed {
		if h.get(name) != nil {
			return true
		}
	}
	return false
}

// hasCheckpointAhead ignores the order of the dry run, which differs in a loop over a map. stateMu must be held.
func (c *Context) hasCheckpointAhead() bool {
	a := c.activation
	for name, path := range a.lookahead.ahead {
		if a.usedNames[name] {
			delete(a.lookahead.ahead, name)
		} else if !path.isConcurrentWith(c.path) {
			return true
		}
	}
	return false
}

// mayHaveCheckpointAhead reports whether the named call leads to a step whose real result can remove the doubt.
// stateMu must be held.
func (c *Context) mayHaveCheckpointAhead(name string) bool {
	a := c.activation
	isNewStep, isSleep := isStepName(name) && a.calls[name].Attempts == 0, strings.HasPrefix(name, sleepPrefix)
	if isHeld := isNewStep && a.lookahead.holdsSteps || isSleep && a.lookahead.holdsSleeps; !isHeld {
		return false
	}
	for step, path := range a.lookahead.zeroed {
		if step == name || !a.usedNames[step] && !path.isConcurrentWith(c.path) {
			return true
		}
	}
	return false
}
