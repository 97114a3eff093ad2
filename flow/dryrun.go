package flow

import (
	"cmp"
	"context"
	"maps"
	"slices"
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
	d.initial = a.initial
	d.history = a.history.Clone()
	d.labels = maps.Clone(a.initial.Labels)
	d.position.restore(a.calls.byName)
	d.values = a.values
	d.dryRuns.isStrictCheck = opts.precedesReplay
	d.dryRuns.current = &dryRun{dryRunOptions: opts}
	d.clean.beganClean = opts.beginsClean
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
		limit = time.After(a.timeSlice)
		cause = replayHangsMessage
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
	result.activationFailure = d.failure
	result.unreachedCount = d.position.unreachedCountLocked()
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
	a := dr.activation
	d := dr.current
	a.locked(func() {
		if d.skipsLeft == 0 || a.failure != nil || d.shouldCancel == nil && a.position.unreachedCountLocked() == 0 {
			d.stoppedAt = withKey(d.stoppedAt, name, c.path)
			return
		}
		d.skipsLeft--
		cp = &checkpoint{Name: name, Kind: kindSkipped}
		d.skipped = withKey(d.skipped, name, c.path)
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
		d.guessed = withKey(d.guessed, name, c.path)
		d.lastGuessed = name
		if b, isBool := result.(*bool); isBool {
			*b = d.guessesTrue
		}
	})
}

// guessSource returns the index for a skipped Select: the first source, or the last one if the dry run guesses true.
func (dr *dryRunner) guessSource(c *Context, w waitCall) int {
	var choosesLast bool
	dr.guessResult(c, w.name, &choosesLast)
	if choosesLast {
		return len(w.sources) - 1
	}
	return 0
}

// noteReachedLocked adds a call to dryRun.reached if a cancelled run must reach the call before the cancellation takes effect. That is the
// case for a call with a checkpoint, for an interrupted step, and for a retrying step with IgnoreCancel. It is not the case for any other
// retrying step, because a cancellation may end its retries.
func (dr *dryRunner) noteReachedLocked(c *Context, name string, cp *checkpoint) {
	a := dr.activation
	d := dr.current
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
	a := dr.activation
	d := dr.current
	if d != nil && a.history.Get(w.name) == nil {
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
	a := dr.activation
	d := dr.current
	if d == nil {
		if r := c.recentRun(time.Time{}); r.Cancel && !a.initial.Cancel && dr.cancelPlan == nil && a.position.unreachedCount() > 0 {
			c.restartActivation()
		}
		return cp
	}
	var skips bool
	a.locked(func() {
		d.cancelledChild = cmp.Or(d.cancelledChild, ch.idAndQueue.Child)
		skips = d.skipsCancelledChildren
	})
	if skips {
		return c.handleMissingCheckpoint(ch.resultCallName)
	}
	return cp
}

// cancelPlan says which calls of a cancelled run are still made, so that the replay reaches its stored checkpoints. Suppose that a run has
// charged a card, and a deploy adds a fraud check before that step. If the check were cancelled, the function would return without a
// refund. A dry run finds the charge after the check, so the check executes. activation.stateMu guards the fields.
type cancelPlan struct {
	callsToReach branchPathsByCall // the calls that the function must reach before it is cancelled
	guessed      branchPathsByCall // the calls whose results the dry run had to guess
	extraCallAllowance
	forbidsPayments bool // the dry run has missed a checkpoint, but has reached every begun payment; see blockGuessedPayment
}

// extraCallAllowance says which extra calls a cancelled run may make. A dry run guesses the result of a call that has no checkpoint, and a
// wrong guess can make the function return before it has reached a stored checkpoint. An extra call executes in spite of the cancellation,
// to obtain the real result. The dry run is then repeated with that result.
type extraCallAllowance struct {
	earlierStopsToReach    branchPathsByCall // calls where the run was waiting before the deploy, and that the dry run reached after a guess
	missedEarlierStop      bool              // the dry run did not reach a call at which the run was waiting
	allowsStepsAndMaps     bool
	allowsChildrenAndWaits bool   // children and sleeps may execute; a wait for a signal or a Select may do so only if it is lastGuessed
	lastGuessed            string // the last call with a guessed result, which has most likely made the dry run fail
	retriesForever         bool
}

// maxExtraStepAttempts limits the attempts of a step that a cancelled run executes only to replace a dry run's guess with a real result. It
// amounts to about five minutes with the default backoff. Attempts from before the cancellation count too.
const maxExtraStepAttempts = 20

// These constants limit the calls that a cancelled run makes to find checkpoints that a dry run has missed. Otherwise a removed step could
// delay the cancellation forever. "MissedStop" means that the dry run did not reach a call at which the real run had been waiting.
//
// The outcome of the dry run decides what the cancelled run may execute. A run can exceed these bounds; see chooseExtraCalls.
//   - If the dry run made a guess and then reached the call at which the run had been waiting, the calls before it may execute.
//   - If the dry run missed that call and failed, up to 1,000 steps may execute.
//   - If the dry run missed that call and did not fail, up to 20 steps may execute, or none if it needed more than 20 guesses.
//   - If the dry run failed in any other case, up to 5 steps may execute.
const (
	maxCallsAfterFailedDryRun         = 5
	maxStepsAfterMissedStop           = 20
	maxStepsAfterFailureAndMissedStop = 1000
)

// planIfCancelled makes the dry runs of a cancelled run, and sets the cancelPlan for precedesCheckpoint. Call it before the real replay.
func (dr *dryRunner) planIfCancelled() {
	if a := dr.activation; a.initial.Cancel && dr.cancelPlan == nil && !a.initial.IsUndoing() && a.position.unreachedCount() > 0 {
		dr.cancelPlan = dr.planCancellation()
	}
}

func (dr *dryRunner) planCancellation() *cancelPlan {
	if dr.reachesAllToUndo(dryRun{}) {
		return &cancelPlan{}
	}
	// First try a dry run that invents no results, and so stops each branch at its first step, wait or child without a checkpoint. It reaches
	// every checkpoint, unless a deploy has changed the workflow or a rewind has kept later calls.
	exact := dr.runDry(dryRunOptions{})
	if exact.unreachedCount == 0 {
		return &cancelPlan{callsToReach: exact.reached}
	}
	dr.keptCallsAhead = dr.activation.keptCallsAhead(exact)
	d := dr.runDry(dryRunOptions{skipsLeft: maxSkippedCalls})
	if d.unreachedCount > 0 && len(d.guessed) > 0 {
		other := dr.runDry(dryRunOptions{skipsLeft: maxSkippedCalls, guessesTrue: true})
		if other.unreachedCount < d.unreachedCount || other.unreachedCount == d.unreachedCount && d.endedInFailure {
			d = other
		}
	}
	if dr.reachesAllToUndo(exact) { // checked only now, because a guess may have led to the function's first action
		return &cancelPlan{callsToReach: exact.reached}
	}
	dr.blockIfChildHidesCheckpoints(d)
	l := &cancelPlan{callsToReach: dr.reachedCallsExceptMovedSteps(d), guessed: d.guessed}
	if dr.reachesAllToUndo(d) {
		return l
	}
	l.forbidsPayments = d.unreachedCount > 0 && !dr.missesPayment(d)
	if newer, hasUnreached := countNewerThanUnreached(dr.activation.history.All(), d.reached); hasUnreached && len(d.guessed) > 0 {
		l.extraCallAllowance = dr.chooseExtraCalls(d, newer)
	}
	l.allowsStepsAndMaps = l.allowsStepsAndMaps || d.endedInFailure && dr.missesMustFinishStep(d)
	return l
}

// countNewerThanUnreached finds the newest checkpoint that is not in reached, and counts the checkpoints after it.
// hasUnreached is false if every checkpoint is in reached.
func countNewerThanUnreached(checkpoints map[string]*checkpoint, reached branchPathsByCall) (newer int, hasUnreached bool) {
	lastUnreached := -1
	for name, cp := range checkpoints {
		if !reached.has(name) {
			lastUnreached = max(lastUnreached, cp.Seq)
		}
	}
	for _, cp := range checkpoints {
		if cp.Seq > lastUnreached {
			newer++
		}
	}
	return newer, lastUnreached >= 0
}

// blockIfChildHidesCheckpoints blocks the run if the dry run d has missed checkpoints only because Child.Wait returned ErrCancelled. A
// deploy or a rewind has then put that child before completed steps. The function would return early, and never undo those steps.
func (dr *dryRunner) blockIfChildHidesCheckpoints(d dryRun) {
	for _, guessesTrue := range []bool{false, true} {
		if d.unreachedCount == 0 || d.cancelledChild == "" {
			return
		}
		opts := dryRunOptions{skipsLeft: maxSkippedCalls, guessesTrue: guessesTrue, skipsCancelledChildren: true}
		if other := dr.runDry(opts); other.unreachedCount < d.unreachedCount {
			dr.activation.Fail(dr.activation.childAheadBug(d.cancelledChild))
		}
	}
}

// missesMustFinishStep reports whether the dry run d has missed a step that was interrupted or is retrying with IgnoreCancel. It ignores a
// step that no replay has reached for several checkpoints, because a deploy has probably removed that step.
func (dr *dryRunner) missesMustFinishStep(d dryRun) bool {
	a := dr.activation
	return !allKeysMatch(a.position.unreachedBegunSteps, func(name string) bool {
		return !mustFinishBeforeCancel(a.initial.Calls[name]) || d.skipped.has(name) || d.reached.has(name) ||
			a.position.checkpointsSinceReached(name) >= maxCallsAfterFailedDryRun
	})
}

// chooseExtraCalls decides which extra calls a cancelled run may make to find the checkpoints that the dry run d has missed. Either a wrong
// guess has hidden those checkpoints, or a deploy has removed their calls. newer is the number of checkpoints that were stored after the
// missed ones. Each counts against the limits, because it may be the result of an earlier extra call.
//
// The comment on maxCallsAfterFailedDryRun lists the limits for steps. If d has missed a call at which the run was waiting, the first five
// extra calls may also be children and sleeps. If d has failed as well, those five may include a wait for a signal whose result was d's
// last guess, and maxExtraStepAttempts does not apply.
//
// The limits are checked again only when a call with a guessed result gets its checkpoint. So a series of Do steps, which have no result to
// guess, can exceed the limits. So can concurrent branches.
//
// planCancellation also allows five steps if the dry run has missed no checkpoint, but has failed before a step that must finish.
func (dr *dryRunner) chooseExtraCalls(d dryRun, newer int) (l extraCallAllowance) {
	for name := range dr.activation.position.callsWhereRunStopped {
		if path, isReached := d.skipped[name]; !isReached {
			l.missedEarlierStop = true
			newer = min(newer, dr.activation.position.checkpointsSinceReached(name))
		} else if d.followsGuessByCall[name] {
			l.earlierStopsToReach = withKey(l.earlierStopsToReach, name, path)
		}
	}
	switch {
	case d.endedInFailure && l.missedEarlierStop:
		l.allowsStepsAndMaps = newer < maxStepsAfterFailureAndMissedStop
		l.allowsChildrenAndWaits = newer < maxCallsAfterFailedDryRun
		l.lastGuessed = d.lastGuessed
		l.retriesForever = true
	case d.endedInFailure:
		l.allowsStepsAndMaps = newer < maxCallsAfterFailedDryRun
	case l.missedEarlierStop:
		l.allowsStepsAndMaps = newer+len(d.guessed) <= maxStepsAfterMissedStop
		l.allowsChildrenAndWaits = l.allowsStepsAndMaps && newer < maxCallsAfterFailedDryRun
	}
	return l
}

// reachedCallsExceptMovedSteps returns the calls that the function must reach before it is cancelled, normally d.reached. Suppose that a
// run waits for a signal, and a deploy moves a completed step to after that wait. The result then omits the step, so that Cancel need not
// wait for the signal. The result keeps the step if the step has IgnoreCancel, or if the function makes further calls to undo the step.
func (dr *dryRunner) reachedCallsExceptMovedSteps(d dryRun) branchPathsByCall {
	a := dr.activation
	passesWait := false
	for name := range a.position.callsWhereRunStopped {
		if isStepName(name) {
			return d.reached
		}
		passesWait = passesWait || d.skipped.has(name)
	}
	if !passesWait {
		return d.reached
	}
	opts := dryRunOptions{skipsLeft: maxSkippedCalls, guessesTrue: d.guessesTrue}
	ahead := maps.Clone(d.reached)
	opts.shouldCancel = func(_ *Context, name string) bool { return a.position.callsWhereRunStopped[name] }
	early := dr.runDry(opts)
	opts.shouldCancel = func(c *Context, _ string) bool { return !c.hasYetToReachAnyLocked(ahead) }
	late := dr.runDry(opts)
	if allKeysMatch(a.position.callsWhereRunStopped, early.skipped.has) &&
		allKeysMatch(late.skippedAfterCancel, early.skippedAfterCancel.has) &&
		allKeysMatch(d.reached, func(name string) bool {
			return early.reached.has(name) || isStepName(name) && !d.ignoresCancelByCall[name]
		}) {
		return early.reached
	}
	return d.reached
}

func isStepName(name string) bool { return runformat.ParseCall(name).Kind == runformat.StepKind }

func allKeysMatch[V any](m map[string]V, isTrue func(string) bool) bool {
	for key := range m {
		if !isTrue(key) {
			return false
		}
	}
	return true
}

// precedesCheckpoint reports whether the named call comes before a stored checkpoint or a begun step, and so must not be cancelled. If the
// answer needs a new dry run, precedesCheckpoint ends this activation, and the next activation makes that dry run.
func (dr *dryRunner) precedesCheckpoint(c *Context, name string) (precedes bool) {
	a := dr.activation
	if a.position.unreachedCount() == 0 {
		return false
	}
	var isKnown bool
	a.locked(func() {
		if l := dr.cancelPlan; l != nil && !l.isOutdated(a.history) {
			isKnown = true
			precedes = c.hasYetToReachAnyLocked(l.callsToReach) || dr.noteIfExtraCallLocked(c, name)
		}
	})
	if !isKnown {
		c.restartActivation()
	}
	if precedes {
		a.log.Warn("flow: a cancellation waits until the changed workflow has reached its stored results", "run", a.initial.ID, "call", name)
	}
	return precedes
}

// isOutdated reports whether the dry run must be repeated, because a call for which it guessed a result now has a checkpoint.
func (l *cancelPlan) isOutdated(h *runlog.History) bool {
	return !allKeysMatch(l.guessed, func(name string) bool { return h.Get(name) == nil })
}

// hasYetToReachAnyLocked reports whether calls has an entry that the replay has not reached, ignoring those of concurrent branches. It
// deletes reached entries from calls as it finds them. It does not rely on the order of calls in the dry run, because that order varies if
// the workflow ranges over a Go map. stateMu must be held.
func (c *Context) hasYetToReachAnyLocked(calls branchPathsByCall) bool {
	for name, path := range calls {
		if c.activation.position.usedNames[name] {
			delete(calls, name)
		} else if !path.isConcurrentWith(c.path) {
			return true
		}
	}
	return false
}

// mayHaveCheckpointAheadLocked reports whether the named call may execute as an extra call, in spite of the cancellation. Its real result
// may lead the function to a checkpoint that the dry run has missed because of a wrong guess. stateMu must be held.
func (l *cancelPlan) mayHaveCheckpointAheadLocked(c *Context, name string) bool {
	a := c.activation
	switch {
	case a.calls.byName[name].Attempts >= maxExtraStepAttempts && !l.retriesForever:
		return false
	case c.hasYetToReachAnyLocked(l.earlierStopsToReach):
		return true
	case !l.allowsExtraCall(name), a.position.callsWhereRunStopped[name] && !l.missedEarlierStop:
		return false
	}
	for call, path := range l.guessed {
		if l.allowsExtraCall(call) && !path.isConcurrentWith(c.path) {
			return true
		}
	}
	return false
}

func (l *cancelPlan) allowsExtraCall(name string) bool {
	kind := runformat.ParseCall(name).Kind
	if kind == runformat.StepKind || kind == runformat.MapKind {
		return l.allowsStepsAndMaps
	}
	needsSignal := kind == runformat.SignalKind || kind == runformat.SelectKind
	return l.allowsChildrenAndWaits && (!needsSignal || name == l.lastGuessed)
}

// This section limits how far a cancelled run continues in order to reach its checkpoints. Such a run makes no extra calls for checkpoints
// that its function need not undo, and must not begin a new payment by mistake. A payment is a step with its own IgnoreCancel.

// missesPayment reports whether the dry run d has missed a payment that has begun. An older step that is stored without a role may be a
// payment, so it counts as one.
func (dr *dryRunner) missesPayment(d dryRun) bool {
	return slices.ContainsFunc(dr.activation.begunSteps(runformat.PaymentRole, ""), func(name string) bool {
		return d.stepsByName[runformat.ParseCall(name).Name] == nil
	})
}

// reachesAllToUndo reports whether the function uses actions, and the dry run d has reached every payment that has begun. The engine undoes
// the actions itself, so a cancellation need not wait for the function to reach any other checkpoint.
func (dr *dryRunner) reachesAllToUndo(d dryRun) bool {
	return (dr.activation.history.HasActions() || dr.hasMetAction) && !dr.missesPayment(d)
}

// noteIfExtraCallLocked reports whether the cancelPlan allows the named call as an extra call; see extraCallAllowance. If so, the next
// commit sets the run's ExtraCallIn, which blockGuessedPayment reads in later activations.
func (dr *dryRunner) noteIfExtraCallLocked(c *Context, name string) bool {
	isExtra := dr.cancelPlan.mayHaveCheckpointAheadLocked(c, name)
	dr.hasMetExtraCall = dr.hasMetExtraCall || isExtra
	return isExtra
}

func (dr *dryRunner) applyLocked(r *run) {
	if dr.hasMetExtraCall {
		r.ExtraCallIn = r.Generation
	}
}

// blockGuessedPayment blocks a cancelled run that is about to begin the payment s by mistake. A cancelled run may execute extra steps to
// reach its checkpoints. If a deploy has removed a completed approval step, the run can never reach that checkpoint, and would go on to
// charge for the cancelled order. The rule applies only if the dry run has missed no payment.
//
// A payment is blocked if it would be an extra call itself. The run's first payment is also blocked if an earlier extra call has led to it.
// A later payment is not blocked for that reason, because it may be a refund.
func (dr *dryRunner) blockGuessedPayment(c *Context, s *step) {
	a := dr.activation
	l := dr.cancelPlan
	if l == nil || !l.forbidsPayments || s.role != runformat.PaymentRole || c.sawCancel || a.position.unreachedCount() == 0 {
		return
	}
	if _, hasBegun := a.storedRole(s.checkpointName); hasBegun { // a payment that has begun must finish, or the function cannot undo it
		return
	}
	if l.isOutdated(a.history) {
		c.restartActivation()
	}
	isGuessed := false
	isFirst := len(a.begunSteps(runformat.PaymentRole, "")) == 0
	a.locked(func() {
		followsExtraCall := dr.hasMetExtraCall || a.initial.ExtraCallIn == a.initial.Generation
		isGuessed = !c.hasYetToReachAnyLocked(l.callsToReach) && (dr.noteIfExtraCallLocked(c, s.checkpointName) || isFirst && followsExtraCall)
	})
	if isGuessed {
		c.stopIf(a.paymentAheadBug(s))
	}
}
