package flow

import (
	"maps"
	"strings"
)

// lookahead says which calls a cancellation must pass. It is the result of an activation's dry runs, and is guarded by
// the activation's stateMu.
type lookahead struct {
	ahead   callPaths // the calls that the function must reach first, and may not have yet
	guessed callPaths // as in dryRun
	doubt
}

// doubt says which calls are made only because a guessed value may have kept the dry run from a checkpoint.
type doubt struct {
	stopsAhead      callPaths // the stops that follow a guess; the calls before a stop were added
	missesStop      bool
	holdsSteps      bool
	holdsOtherCalls bool   // children, sleeps, and lastGuessed if it waits for a signal
	lastGuessed     string // the most likely cause of the dry run's failure
	retriesForever  bool
}

// maxAttemptsInDoubt takes about five minutes with the default backoff.
const maxAttemptsInDoubt = 20

// If a dry run proves nothing, calls are made in spite of the cancellation until this many checkpoints are newer than
// the unreached ones. The limit depends on whether the dry run failed, missed a stop, or did both.
const maxCallsAfterFailure, maxStepsAfterMissedStop, maxStepsAfterBoth = 5, 20, 1000

func (a *activation) lookAhead() *lookahead {
	// Unless the code has changed, the first pass reaches every checkpoint without a guess.
	d := a.runDry(dryRunOptions{})
	if d.unreachedCount == 0 {
		return &lookahead{ahead: d.reached}
	}
	if d = a.runDry(dryRunOptions{skipsLeft: maxSkippedCalls}); d.unreachedCount > 0 && len(d.guessed) > 0 {
		other := a.runDry(dryRunOptions{skipsLeft: maxSkippedCalls, guessesTrue: true})
		if other.unreachedCount < d.unreachedCount || other.unreachedCount == d.unreachedCount && d.hasFailed {
			d = other
		}
	}
	l := &lookahead{ahead: a.withoutMovedSteps(d), guessed: d.guessed}
	if newer, hasUnreached := a.history.countNewerThanUnreached(d.reached); hasUnreached && len(d.guessed) > 0 {
		l.doubt = a.doubtAbout(d, newer)
	}
	l.holdsSteps = l.holdsSteps || d.hasFailed && a.missesOpenStep(d)
	return l
}

// missesOpenStep reports whether d has missed a step that began recently and must finish. Deploys often remove a step
// that is stuck, so this justifies only a few steps, and no other calls.
func (a *activation) missesOpenStep(d dryRun) bool {
	return !allKeys(a.unreachedSteps, func(name string) bool {
		return !isOpen(a.initial.Calls[name]) || d.skipped.has(name) || d.reached.has(name) || a.countSinceReached(name) >= maxCallsAfterFailure
	})
}

// doubtAbout is for a dry run that has missed checkpoints, because of its guesses or because their calls were removed.
func (a *activation) doubtAbout(d dryRun, newer int) (l doubt) {
	for name := range a.stops {
		if path, isReached := d.skipped[name]; !isReached {
			l.missesStop, newer = true, min(newer, a.countSinceReached(name))
		} else if d.guessedBefore[name] {
			l.stopsAhead = withKey(l.stopsAhead, name, path)
		}
	}
	switch {
	case d.hasFailed && l.missesStop:
		l.holdsSteps, l.holdsOtherCalls = newer < maxStepsAfterBoth, newer < maxCallsAfterFailure
		l.lastGuessed, l.retriesForever = d.lastGuessed, true
	case d.hasFailed:
		l.holdsSteps = newer < maxCallsAfterFailure
	case l.missesStop:
		l.holdsSteps = newer+len(d.guessed) <= maxStepsAfterMissedStop
		l.holdsOtherCalls = l.holdsSteps && newer < maxCallsAfterFailure
	}
	return l
}

// withoutMovedSteps returns the calls that d has reached. It omits the steps that a deploy has moved behind the waits
// at which the run stopped, unless one has IgnoreCancel or the function compensates for more once it has reached them.
func (a *activation) withoutMovedSteps(d dryRun) callPaths {
	passesWait := false
	for name := range a.stops {
		if isStepName(name) {
			return d.reached
		}
		passesWait = passesWait || d.skipped.has(name)
	}
	if !passesWait {
		return d.reached
	}
	early := a.runDry(dryRunOptions{maxSkippedCalls, d.guessesTrue, func(_ *Context, name string) bool { return a.stops[name] }})
	ahead := maps.Clone(d.reached)
	late := a.runDry(dryRunOptions{maxSkippedCalls, d.guessesTrue, func(c *Context, _ string) bool { return !c.precedesAny(ahead) }})
	if allKeys(a.stops, early.skipped.has) && allKeys(late.compensation, early.compensation.has) &&
		allKeys(d.reached, func(name string) bool { return early.reached.has(name) || isStepName(name) && !d.ignoresCancel[name] }) {
		return early.reached
	}
	return d.reached
}

func allKeys[V any](m map[string]V, isTrue func(string) bool) bool {
	for key := range m {
		if !isTrue(key) {
			return false
		}
	}
	return true
}

// precedesCheckpoint reports whether the function reaches a stored checkpoint, or a step that has begun, only after
// the named call. It ends the activation if that takes another dry run.
func (c *Context) precedesCheckpoint(name string) (precedes bool) {
	a := c.activation
	if a.unreachedCount() == 0 {
		return false
	}
	var isKnown bool
	a.locked(func() {
		if l := a.lookahead; l != nil && !l.isOutdated(a.history) {
			isKnown, precedes = true, c.precedesAny(l.ahead) || c.mayHaveCheckpointAhead(name)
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

// isOutdated reports whether a call has returned whose result the dry run guessed.
func (l *lookahead) isOutdated(h *history) bool {
	return !allKeys(l.guessed, func(name string) bool { return h.get(name) == nil })
}

// precedesAny reports whether the branch has yet to reach one of the calls, and removes those that were reached. It
// ignores the order of the dry run, which differs in a loop over a map. stateMu must be held.
func (c *Context) precedesAny(calls callPaths) bool {
	for name, path := range calls {
		if c.activation.usedNames[name] {
			delete(calls, name)
		} else if !path.isConcurrentWith(c.path) {
			return true
		}
	}
	return false
}

// mayHaveCheckpointAhead reports whether the named call leads to a real result that can remove the doubt. stateMu must
// be held.
func (c *Context) mayHaveCheckpointAhead(name string) bool {
	a, l := c.activation, c.activation.lookahead
	switch {
	case a.calls[name].Attempts >= maxAttemptsInDoubt && !l.retriesForever:
		return false
	case c.precedesAny(l.stopsAhead):
		return true
	case !l.holds(name), a.stops[name] && !l.missesStop:
		return false
	}
	for call, path := range l.guessed {
		if l.holds(call) && !path.isConcurrentWith(c.path) {
			return true
		}
	}
	return false
}

func (l *lookahead) holds(name string) bool {
	if isStepName(name) {
		return l.holdsSteps
	}
	return l.holdsOtherCalls && (!strings.HasPrefix(name, "signal ") || name == l.lastGuessed)
}
