package flow

import (
	"context"
	"maps"
	"time"
)

// dryRun is the state of an activation that calls the workflow function, but executes no step and stores nothing. Each branch stops at
// its first call without a checkpoint. The activation's stateMu guards the fields.
type dryRun struct {
	dryRunOptions
	dryRunNotes
	// These fields are set when the dry run ends.
	bug             error // why the run must be blocked, or nil
	childWaitCount  int   // the number of children whose Wait the function has reached
	expectedSignals map[string]bool
}

// dryRunNotes is filled in by the branches of a dry run.
type dryRunNotes struct {
	reached        branchPathsByCall // the stored calls
	stoppedAt      branchPathsByCall // the calls without a checkpoint at which branches have stopped
	itemsByCall    map[string]string // the Origin.Item of each call in stoppedAt
	awaitedSources map[string]bool   // the signals and children that each Select would wait for, by the names of their pending calls
	deferredBugs   []error           // the bugs after which the dry run has gone on; see deferIfDifference
	// These fields serve only CheckReplay.
	stepsByName  map[string]*step
	signalChecks []func() // each records whether an unread signal would hold one of the waits in stoppedAt
	heldWaitBug  error
}

type dryRunOptions struct {
	// beginsClean makes a Map assume that no process has crashed, so that the Map begins no additional items. Without this option, a Map
	// also runs the items that a crashed process may have begun without storing anything.
	beginsClean bool
	// precedesReplay makes the dry run log a panic of the workflow, and leave resolveOpenActions to the real replay.
	precedesReplay bool
}

// branchPathsByCall holds the branch of each call, by checkpoint name.
type branchPathsByCall map[string]branchPath

func (p branchPathsByCall) has(name string) bool {
	_, ok := p[name]
	return ok
}

func (a *activation) isDryRun() bool { return a.dryRun != nil }

// runDry makes one dry run. Call it before the real replay, in which the workflow may hold a mutex that the dry run would wait for.
func (a *activation) runDry(opts dryRunOptions) dryRun {
	d := a.newActivation(a.ctx)
	d.initial = a.initial
	d.history = a.history.Clone()
	d.labels = maps.Clone(a.initial.Labels)
	d.usedNames = make(map[string]bool, a.history.Count())
	d.dryRun = &dryRun{dryRunOptions: opts}
	d.dryRun.reached = make(branchPathsByCall, a.history.Count())
	d.clean.beganClean = opts.beginsClean
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		d.failOnPanic(func() {
			d.execute()
			d.checkUnreadSignals()
		})
	}()
	select {
	case <-ended:
	case <-time.After(a.dryRunTimeout):
		d.Fail(bugf("the workflow has not reached its next calls within a minute\n" +
			"Move slow work into a step, and let no branch wait for another, as on a channel."))
	case <-a.ctx.Done():
		d.Fail(context.Cause(a.ctx))
	}
	d.stateMu.Lock()
	defer d.stateMu.Unlock()
	result := *d.dryRun
	d.dryRun.dryRunNotes = dryRunNotes{} // after a timeout the workflow may still be running, and must not change the maps in result
	result.bug = joinDifferences(result.deferredBugs, d.failure)
	result.bug = result.withoutFalseDifferences()
	result.childWaitCount = len(d.children.waitCounts)
	result.expectedSignals = maps.Clone(d.signals.isExpected)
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

// noteStep records a step, so that CheckReplay can compare its Ticket with the stored one.
func (a *activation) noteStep(s *step) {
	if d := a.dryRun; d != nil && !d.precedesReplay {
		a.locked(func() { d.stepsByName = withKey(d.stepsByName, s.name, s) })
	}
}

// noteSelectSources records the sources for which a Select would wait, so that CheckReplay can compare them with the stored ones.
func (a *activation) noteSelectSources(w waitCall) {
	d := a.dryRun
	if d != nil && a.history.Get(w.name) == nil {
		for _, s := range w.sources {
			if name := w.sourceCallName(s); a.history.Get(name) == nil {
				a.locked(func() { d.awaitedSources = withKey(d.awaitedSources, name, true) })
			}
		}
	}
}

func allKeysMatch[V any](m map[string]V, isTrue func(string) bool) bool {
	for key := range m {
		if !isTrue(key) {
			return false
		}
	}
	return true
}
