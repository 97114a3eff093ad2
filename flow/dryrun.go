package flow

import (
	"cmp"
	"context"
	"maps"
	"time"

	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// dryRunner makes the dry runs of an activation. A dry run calls the workflow function, but executes no step and stores nothing.
//
// A cancelled run needs dry runs if it has checkpoints that the replay has not reached. The cancellation must wait for a checkpoint whose
// call is still ahead, so that the function can undo that call. It must not wait for one whose call a deploy has removed. The engine can
// tell the two apart only by calling the function.
//
// The rules by which a dry run guesses the results of calls are frozen: add no case to them, and let no other code depend on them. See
// docs/design.md#cancellation.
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
	// beginsClean makes a Map assume that no process has crashed, so that the Map begins no additional items. Without this option, a Map
	// also runs the items that a crashed process may have begun without storing anything.
	beginsClean bool
	// precedesReplay is set for the dry run of Options.Strict. That dry run logs a panic of the workflow. If the function returns, the dry
	// run does not call resolveOpenActions, because the real replay will.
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

// failOnPanic calls check. If check panics outside the workflow's branches, failOnPanic fails the activation with a bug. A saved run comes
// from a file that may have been edited, and a panic in the goroutine of its dry run would otherwise crash the process.
func (a *activation) failOnPanic(check func()) {
	defer func() {
		if p := recover(); p != nil {
			a.Fail(bugf("the stored run cannot be checked: panic: %v", p))
		}
	}()
	check()
}

// skipCall invents a checkpoint for a call that has none in a dry run. It stops the branch instead if the dry run has no skips left or has
// failed, or if no stored call is left to reach and shouldCancel is nil.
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

// noteReachedLocked adds a call to dryRun.reached if a cancelled run must reach the call before the cancellation takes effect. That is the
// case for a call with a checkpoint, for an interrupted step, and for a retrying step with IgnoreCancel. It is not the case for any other
// retrying step, because a cancellation may end its retries.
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

// resolveWaitForCancelledChild returns the outcome of Child.Wait for a child that was cancelled with its parent. If Wait returns
// ErrCancelled, the function may return before it has reached a completed step, and so never undo that step.
//
// A dry run therefore records the child's ID for blockIfChildHidesCheckpoints. A real activation that began before the cancellation has not
// made that check. If a checkpoint is still unreached, the activation restarts, so that the next one makes the check.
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
