package flow

import (
	"cmp"
	"context"
	"maps"
	"time"

	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// dryRunner makes the dry runs of an activation. A dry run calls the workflow function, but executes no step and stores nothing. A
// cancelled run needs a dry run if its replay has not reached all checkpoints. Such a checkpoint belongs to a call that is still ahead, or
// to one that a deploy has removed, and only the function can tell which.
//
// The rules by which a dry run guesses are frozen: add no case to them. Other files use only the methods of dryRunner, and must not
// depend on how a dry run guesses. See docs/design.md#cancellation.
type dryRunner struct {
	activation *activation
	current    *dryRun     // nil unless this activation is itself a dry run
	cancelPlan *cancelPlan // set by the check of Options.Strict, or else if the run was cancelled before the activation began

	isStrictCheck bool  // this activation is the dry run that Options.Strict makes before a replay
	strictBug     error // why that check blocks the run, or nil

	keptCallsAhead []string // set before a cancelled run's replay; see activation.keptCallsAhead

	hasMetAction    bool // one of the dry runs has called Action.Do
	hasMetExtraCall bool // the cancelPlan has classified a call as an extra call; guarded by activation.stateMu
}

// isActive reports whether this activation is a dry run.
func (dr *dryRunner) isActive() bool { return dr.current != nil }

// dryRunOptions configures how a dry run skips calls. A skipped call has no checkpoint, and returns an invented outcome instead.
type dryRunOptions struct {
	// skipsLeft is how many more calls without a checkpoint may return a guessed result. Once it is 0, such a call stops its branch.
	skipsLeft   int
	guessesTrue bool // a skipped call with a bool result returns true; all other results are zero values
	// shouldCancel, if not nil, selects the skipped calls that return ErrCancelled. It is called with the dry run's stateMu held.
	shouldCancel func(c *Context, name string) bool
	// skipsCancelledChildren makes Child.Wait a skipped call if the child was cancelled with the run, instead of returning ErrCancelled.
	skipsCancelledChildren bool
	// beginsClean makes a Map assume that no process has crashed. Otherwise the Map also runs the items that a crashed process
	// may have begun without storing anything.
	beginsClean bool
	// precedesReplay is set if the real replay follows. The dry run then logs a panic, and leaves the check of open actions to that replay.
	precedesReplay bool
	// abort, if not nil, is closed when the dry run must end although the function has not returned.
	abort <-chan struct{}
}

// dryRun is the state of an activation that is a dry run. It is guarded by the activation's stateMu.
type dryRun struct {
	dryRunOptions
	reached             branchPathsByCall // the calls with a checkpoint, and the steps that were interrupted or are retrying with IgnoreCancel
	skipped             branchPathsByCall // the calls without a checkpoint
	guessed             branchPathsByCall // the skipped calls whose real result might have led the function elsewhere
	skippedAfterCancel  branchPathsByCall // the skipped calls that follow ErrCancelled
	followsGuessByCall  map[string]bool   // for each skipped call, whether the result of an earlier call was guessed
	ignoresCancelByCall map[string]bool   // for each reached call, whether it is a step with IgnoreCancel
	lastGuessed         string
	stoppedAt           branchPathsByCall // the calls without a checkpoint at which branches have stopped
	awaitedSources      map[string]bool   // the signals and children that each Select would wait for, by the names of their pending calls
	stepsByName         map[string]*step
	cancelledChild      string // the first child whose Wait has returned ErrCancelled
	// These fields are set when the dry run ends.
	activationFailure error
	endedInFailure    bool
	unreachedCount    int
	childWaitCount    int // the number of children whose Wait the function has reached
}

// branchPathsByCall holds the branch of each call, by checkpoint name.
type branchPathsByCall map[string]branchPath

func (p branchPathsByCall) has(name string) bool {
	_, ok := p[name]
	return ok
}

// kindSkipped is the kind of the checkpoints that a dry run invents. They are never stored.
const kindSkipped = "skipped"

const maxSkippedCalls = 10_000

// runDry makes one dry run. Call it before the real replay, in which the workflow may hold a mutex that the dry run would wait for.
func (dr *dryRunner) runDry(opts dryRunOptions) dryRun {
	a := dr.activation
	d := a.newActivation(a.ctx)
	d.initial, d.history, d.labels = a.initial, a.history.Clone(), maps.Clone(a.initial.Labels)
	d.position.restore(a.calls.byName)
	d.values, d.dryRuns.isStrictCheck = a.values, opts.precedesReplay
	d.dryRuns.current, d.clean.beganClean = &dryRun{dryRunOptions: opts}, opts.beginsClean
	ended := make(chan outcome, 1)
	go func() {
		var o outcome
		d.failOnPanic(func() { o = d.execute() })
		ended <- o
	}()
	var limit <-chan time.Time
	cause := "a guessed value has caused an endless loop"
	if opts.skipsLeft > 0 {
		limit = time.After(defaultTimeSlice)
	} else if a.opts.Strict {
		limit, cause = time.After(a.timeSlice), replayHangsMessage
	}
	var o outcome
	select {
	case o = <-ended:
	case <-limit:
		d.Fail(bugf("%s", cause))
	case <-opts.abort:
		d.Fail(context.Cause(a.ctx))
	}
	d.stateMu.Lock()
	defer d.stateMu.Unlock()
	result := *d.dryRuns.current
	*d.dryRuns.current = dryRun{} // after a timeout or an abort the workflow may still be running, and must not change the maps in result
	result.activationFailure, result.unreachedCount = d.failure, d.position.unreachedCountLocked()
	result.childWaitCount = len(d.children.waitCounts)
	result.endedInFailure = d.failure != nil || o.returned && o.status == runformat.Failed
	for _, s := range result.stepsByName {
		dr.hasMetAction = dr.hasMetAction || s.role == runformat.ActionRole
	}
	return result
}

// failOnPanic calls check, and turns a panic outside the workflow's branches into a bug. A dry run may read a run from a file that anyone
// has edited, and no caller could recover a panic in its goroutine.
func (a *activation) failOnPanic(check func()) {
	defer func() {
		if p := recover(); p != nil {
			a.Fail(bugf("the stored run cannot be checked: panic: %v", p))
		}
	}()
	check()
}

// skipCall returns the outcome of a call that has no checkpoint in a dry run.
func (dr *dryRunner) skipCall(c *Context, name string) (cp *checkpoint) {
	a, d := dr.activation, dr.current
	a.locked(func() {
		if d.skipsLeft == 0 || a.failure != nil || d.shouldCancel == nil && a.position.unreachedCountLocked() == 0 {
			d.stoppedAt = withKey(d.stoppedAt, name, c.path)
			return
		}
		d.skipsLeft--
		cp, d.skipped = &checkpoint{Name: name, Kind: kindSkipped}, withKey(d.skipped, name, c.path)
		d.followsGuessByCall = withKey(d.followsGuessByCall, name, len(d.guessed) > 0)
		if c.sawCancel {
			d.skippedAfterCancel = withKey(d.skippedAfterCancel, name, c.path)
		} else if d.shouldCancel != nil && !c.ignoresCancel && d.shouldCancel(c, name) {
			cp.Kind = runlog.KindCancelled
		}
	})
	if cp == nil {
		c.stop()
	}
	return cp
}

func (*dryRunner) hasSkipped(cp *checkpoint) bool { return cp.Kind == kindSkipped }

// guessResult sets the result of a skipped call. result points to a zero value. A bool is set to guessesTrue; other types stay zero.
func (dr *dryRunner) guessResult(c *Context, name string, result any) {
	d := dr.current
	dr.activation.locked(func() {
		d.guessed, d.lastGuessed = withKey(d.guessed, name, c.path), name
		if b, isBool := result.(*bool); isBool {
			*b = d.guessesTrue
		}
	})
}

// guessSource returns the index for a skipped Select: the first source, or the last one if the dry run guesses true.
func (dr *dryRunner) guessSource(c *Context, w waitCall) int {
	var choosesLast bool
	if dr.guessResult(c, w.name, &choosesLast); choosesLast {
		return len(w.sources) - 1
	}
	return 0
}

// noteReachedLocked adds a call to dryRun.reached if the call has a checkpoint, or is a step that was interrupted or is retrying with
// IgnoreCancel. Other retrying steps are left out: a cancellation may end their retries, so the function need not reach them first.
func (dr *dryRunner) noteReachedLocked(c *Context, name string, cp *checkpoint) {
	a, d := dr.activation, dr.current
	if d != nil && (cp != nil || a.position.unreachedBegunSteps[name] && (c.ignoresCancel || a.initial.Calls[name].Interrupted)) {
		d.reached = withKey(d.reached, name, c.path)
		d.ignoresCancelByCall = withKey(d.ignoresCancelByCall, name, c.ignoresCancel)
	}
}

// noteStep records a step, so that CheckReplay can compare its Ticket with the stored one.
func (dr *dryRunner) noteStep(s *step) {
	if d := dr.current; d != nil {
		dr.activation.locked(func() { d.stepsByName = withKey(d.stepsByName, s.name, s) })
	}
}

// noteSelectSources records the sources for which a Select would wait, so that CheckReplay can compare them with the stored ones.
func (dr *dryRunner) noteSelectSources(w waitCall) {
	if a, d := dr.activation, dr.current; d != nil && a.history.Get(w.name) == nil {
		for _, s := range w.sources {
			if name := w.sourceCallName(s); a.history.Get(name) == nil {
				a.locked(func() { d.awaitedSources = withKey(d.awaitedSources, name, true) })
			}
		}
	}
}

// resolveWaitForCancelledChild returns the outcome of Child.Wait for a child that was cancelled with its parent. ErrCancelled could make
// the function return before it has reached all checkpoints. A dry run records the child's ID, so that this can be checked. A real
// activation that began before the cancellation has made no dry runs, so it restarts to make them if any checkpoint is still unreached.
func (dr *dryRunner) resolveWaitForCancelledChild(c *Context, ch childRef, cp *checkpoint) *checkpoint {
	a, d := dr.activation, dr.current
	if d == nil {
		if r := c.recentRun(time.Time{}); r.Cancel && !a.initial.Cancel && dr.cancelPlan == nil && a.position.unreachedCount() > 0 {
			c.restartActivation()
		}
		return cp
	}
	var skips bool
	a.locked(func() {
		d.cancelledChild, skips = cmp.Or(d.cancelledChild, ch.idAndQueue.Child), d.skipsCancelledChildren
	})
	if skips {
		return c.handleMissingCheckpoint(ch.resultCallName)
	}
	return cp
}
