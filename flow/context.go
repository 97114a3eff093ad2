package flow

import (
	"fmt"
	"maps"
	"reflect"
	"runtime"
	"runtime/debug"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Context is the state of one branch of a run: the function itself, or a branch of Parallel, ForEach or Map. Only
// that branch's goroutine may use it, and never inside a step. It is not a context.Context, so that I/O stays in steps.
type Context struct {
	activation *activation
	branchState
	path                 branchPath
	parallelCallCount    int
	hasMadeCall          bool
	mapItem              *mapItem    // the innermost item of a Map to which the branch belongs, or nil
	items                []item      // the item of each enclosing Map or ForEach, outermost first
	retriesPastTimeSlice bool        // the branch is still retrying a failing step although the activation's time slice is over
	held                 *checkpoint // the result of the previous call, if that may not be durable yet; see held.go
	log                  branchLog
	inCall               atomic.Bool
	stopped              atomic.Bool
}

// branchState is what a new branch inherits from the branch that calls Parallel, and hands back when it returns.
type branchState struct {
	sawCancel          bool // a call has returned ErrCancelled
	cancelGuard        cancelGuard
	pipelinedStepCount int                           // the number of steps with MayRepeatAfterCrash so far, including replayed ones
	signalWaitCounts   map[string]int                // the number of waits so far, by signal name
	resumableFailures  map[*StepError]stepOrChildRef // the failed calls that Resume may retry; the branch's next call clears the map
	passedActions      []string                      // the successful actions since the last Keep; a new branch inherits none
}

// RunID returns the ID of the run. Unlike any other use of c, it is allowed in steps and other goroutines.
func (c *Context) RunID() string { return c.activation.initial.ID }

// ChildID returns an ID for a child, "<run ID>/<name>". Each time that the run begins again, by ContinueAsNew, StartOptions.Rerun, Redo or
// Workflow.SignalWithStart, its children need new IDs. ChildID then appends "~1", "~2" and so on. The count begins again if the run is
// deleted. A new child then replaces a child of the deleted run, and the run is blocked until that child has finished. ChildID is allowed
// in steps.
func (c *Context) ChildID(name string) string {
	return c.RunID() + "/" + name + c.activation.initial.childIDSuffix()
}

func (r *run) childIDSuffix() string {
	if r.Restarts == 0 {
		return ""
	}
	return fmt.Sprint("~", r.Restarts)
}

// SetLabel sets a label by which mongostore.Store.List finds the run. The label is stored when the run next
// suspends or finishes, or after about 10 s. A label beyond the limits of mongostore.Labeled blocks the run.
func (c *Context) SetLabel(key, value string) {
	c.beginExclusiveUse()
	defer c.endExclusiveUse()
	c.blockIfInvalid("SetLabel", c.activation.setLabel(key, value))
}

func (a *activation) setLabel(key, value string) error {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	labels := withKey(maps.Clone(a.labels), key, value)
	if err := a.userStore.ValidateLabels("labels", labels); err != nil {
		return err
	}
	a.labels = labels
	return nil
}

// runBranch calls fn as the body of the branch, and reports whether fn returned normally. A panic blocks the run. If the branch stops, for
// example to suspend, runtime.Goexit ends the goroutine, and runBranch does not return.
func (c *Context) runBranch(fn func()) (returned bool) {
	defer func() {
		p := recover()
		switch wasStopped := c.stopped.Swap(true); {
		case wasStopped: // the branch has been stopped, so ignore any later result or panic of the user's code
			returned = false
		case p != nil:
			if c.activation.logsPanics() {
				c.activation.log.Error("flow: a workflow panicked", "run", c.RunID(), "panic", fmt.Sprint(p), texts.StackKey, string(debug.Stack()))
			}
			c.activation.Fail(bugf("panic: %v", p))
		case !returned:
			c.activation.Fail(bugf(goexitMessage))
		case c.inCall.Load():
			c.activation.Fail(bugf("the workflow returned while another goroutine used its Context; use Parallel"))
			returned = false
		}
	}()
	fn()
	return true
}

// stop ends the branch. It exits instead of panicking or returning an error, because the function could recover
// from a panic or handle an error, and go on as if the call had failed.
func (c *Context) stop() {
	c.stopped.Store(true)
	runtime.Goexit()
}

// stopIf ends the whole activation if err is not nil.
func (c *Context) stopIf(err error) {
	if err != nil {
		c.activation.Fail(err)
		c.stop()
	}
}

// blockIfInvalid does not return if err is set. It stops the branch, and the run stays blocked until a deploy corrects the named call.
func (c *Context) blockIfInvalid(call string, err error) {
	if err != nil {
		c.stopIf(bugf("%s: %v", call, err))
	}
}

// recentRun returns the run, reloaded if the last read is old or predates notBefore, and enforces its deadline. An error stops the branch.
func (c *Context) recentRun(notBefore time.Time) *run {
	if c.activation.hasFailed() {
		c.stop()
	}
	r, err := c.activation.view.recentRun(notBefore)
	c.stopIf(err)
	r, err = c.activation.enforceDeadlineAndCancel(r)
	c.stopIf(err)
	return r
}

func (c *Context) beginExclusiveUse() {
	if c.stopped.Load() { // the user's deferred functions run when a branch stops, and their calls must do nothing
		runtime.Goexit()
	}
	if !c.inCall.CompareAndSwap(false, true) {
		c.stopIf(bugf("a Context was used inside a step, in another branch or concurrently"))
	}
}

func (c *Context) endExclusiveUse() { c.inCall.Store(false) }

// beginCall starts each call that a workflow makes, such as Step, and blocks the run if the Context is misused. Defer endCall after it.
func (c *Context) beginCall() {
	c.beginCallWhileHolding()
	c.storeHeldCheckpoint()
}

// beginCallWhileHolding is like beginCall, for a call that stores a held checkpoint itself before it has any effect.
func (c *Context) beginCallWhileHolding() {
	c.beginExclusiveUse()
	c.checkVersionOnFirstCall()
	c.resetForNewCall()
}

func (c *Context) resetForNewCall() {
	c.resumableFailures = nil
	if !c.activation.isDryRun() { // the check is costly, so a dry run makes it only where a branch stops
		c.blockIfUnwinding()
	}
	c.activation.branches.addBranchesInsideCalls(1)
}

// blockIfUnwinding rejects a call that a deferred function makes during a panic, such as a refund. The panic only blocks the run. Once a
// deploy has fixed the bug, the run would continue as if the refunded charge still stood.
func (c *Context) blockIfUnwinding() {
	cause := unwindingCause()
	if cause != "" {
		c.stopIf(bugf("%s, after which a deferred function made a call", cause))
	}
}

func (c *Context) endCall() {
	c.activation.branches.addBranchesInsideCalls(-1)
	c.endExclusiveUse()
}

// replayCall reserves a checkpoint's name for the current call, and returns the checkpoint if the call has one.
func (c *Context) replayCall(name string) *checkpoint {
	a := c.activation
	cp := a.history.Get(name)
	c.reserveName(name, cp)
	c.noteCallForLog(name, cp)
	if cp == nil {
		c.handleMissingCheckpoint(name)
		return nil
	}
	c.cancelGuard.replayedCheckpoint()
	return cp
}

// reserveName marks the named call as reached, and blocks the run if another call has already used the name.
func (c *Context) reserveName(name string, cp *checkpoint) {
	const hint = "in a loop, put the item into the name, and wait for a signal in only one branch at a time"
	isDuplicate := c.markCallReached(name, cp)
	if isDuplicate {
		c.stopIf(bugf("the name %q is used twice; %s", name, hint))
	}
	c.blockIfItemMoved(name, cp)
}

// handleMissingCheckpoint notes that the current call has no checkpoint. In a dry run, it stops the branch.
func (c *Context) handleMissingCheckpoint(name string) {
	a := c.activation
	c.mapItem.endReplay()
	a.locked(a.publisher.releaseLocked)
	d := a.dryRun
	if d != nil {
		c.blockIfUnwinding()
		a.locked(func() {
			d.stoppedAt = withKey(d.stoppedAt, name, c.path)
			d.itemsByCall = withKey(d.itemsByCall, name, c.itemHashes())
		})
		c.stop()
	}
}

// replayOrStoreValue returns the named checkpoint, for a call that neither waits nor has an effect. If there is no such checkpoint,
// it stores the result of choose. A dry run uses that result without storing it.
func (c *Context) replayOrStoreValue(name string, choose func() payload) *checkpoint {
	a := c.activation
	cp := a.history.Get(name)
	c.reserveName(name, cp)
	if cp == nil {
		c.mapItem.endReplay()
		cp = &checkpoint{Name: name, Kind: runlog.KindResult, Data: choose()}
		before := c.cancelGuard
		if !a.isDryRun() {
			cp = c.storeCheckpoint(c.stampCheckpoint(cp, a.now()))
			c.cancelGuard.storedValueWithoutEffect(before)
		}
	}
	return cp
}

// replayOrStoreNumber is replayOrStoreValue for an integer.
func (c *Context) replayOrStoreNumber(name string, choose func() int) int {
	cp := c.replayOrStoreValue(name, func() payload { return payload{JSON: strconv.Itoa(choose())} })
	return decodeOrBlockRun[int](c, "the checkpoint "+name, cp.Data)
}

// replayLatestResume is like replayCall, for a step or child that Resume may have retried. resumes is the number of those retries, each of
// which has its own checkpoint name. The earlier names are marked as reached, and only the latest is replayed.
func (c *Context) replayLatestResume(checkpointName func(string, int) string, call string, resumes int) (name string, cp *checkpoint) {
	for earlier := range resumes {
		name = checkpointName(call, earlier)
		c.markCallReached(name, c.activation.history.Get(name))
	}
	name = checkpointName(call, resumes)
	return name, c.replayCall(name)
}

// stampCheckpoint sets the time, sequence number and duration of a new checkpoint. The argument since is when the call was first reached.
func (c *Context) stampCheckpoint(cp *checkpoint, since time.Time) *checkpoint {
	cp.At = c.activation.now()
	cp.Seq = c.activation.calls.reserveSeqs(1)
	cp.Duration = max(cp.At.Sub(since), 0)
	return c.addOrigin(cp)
}

// addOrigin notes in a new checkpoint which branch has made it, and whether it is the first after a failed activation.
func (c *Context) addOrigin(cp *checkpoint) *checkpoint {
	if a := c.activation; a.event.Attempt > 1 {
		a.locked(func() { cp.Recovered = !a.calls.hasNewCheckpoint })
	}
	cp.Origin = c.origin()
	return cp
}

// storeCheckpoint inserts the checkpoint of the current call and returns it. If another process was first, its checkpoint is returned.
func (c *Context) storeCheckpoint(cp *checkpoint) *checkpoint {
	c.flushPipeline()
	return c.storeBypassingPipeline(cp)
}

func (c *Context) storeBypassingPipeline(cp *checkpoint) *checkpoint {
	ctx, cancel := c.activation.WriteContext()
	defer cancel()
	stored, err := c.activation.checkpoints.Insert(ctx, c.activation.generationID(), cp)
	c.stopIf(err)
	c.activation.recordNewCheckpoint(stored)
	if stored == cp {
		c.cancelGuard.gotNewCheckpoint()
	} else {
		c.activation.logIfActionIsLost(cp, stored)
		c.cancelGuard.lostInsertRace()
		c.activation.branches.windDown() // begin no further step: another process was first, and may have executed and undone the next one
	}
	return stored
}

// deliverCheckpointError returns the error that a call reports for its checkpoint, or nil. For ErrCancelled, it also records that the
// branch has received the cancellation. The argument step becomes StepError.Step.
func (c *Context) deliverCheckpointError(cp *checkpoint, step string) error {
	switch cp.Kind {
	case runlog.KindError:
		code, text := decodeFailure(cp.Message)
		return &StepError{Step: step, Message: text, Attempts: cp.Attempts, code: code}
	case runlog.KindTimeout:
		return ErrTimeout
	case runlog.KindCancelled:
		c.receiveCancel(cp.Name)
		return ErrCancelled
	}
	return nil
}

// noteResumableFailure returns err. For a *StepError, it notes that Resume may retry the call. The branch's next call clears that note.
func (c *Context) noteResumableFailure(err error, call stepOrChildRef) error {
	if failure, ok := err.(*StepError); ok {
		c.resumableFailures = map[*StepError]stepOrChildRef{failure: call}
	}
	return err
}

// decodeCallResult decodes a call's value from its checkpoint. It does so even if the checkpoint is new, so that the first
// execution gets the same value as a replay.
func decodeCallResult[T any](c *Context, cp *checkpoint, err error) (v T, _ error) {
	if err != nil {
		return v, err
	}
	c.stopIf(missingResultBug[T](cp))
	v, err = decodeCheckpoint[T](c.activation, cp)
	c.stopIf(err)
	return v, nil
}

// decodeOrBlockRun decodes p, and blocks the run if that fails. Returning an error could make the function compensate, and
// running the step again could repeat its effect.
func decodeOrBlockRun[T any](c *Context, subject string, p payload) T {
	v, err := decodeAs[T](c.activation.Engine, p)
	if err != nil {
		c.stopIf(decodeBug(subject, err))
	}
	return v
}

func decodeBug(subject string, cause error) error {
	const remedy = "If you changed the type, give it an UnmarshalJSON method that reads both forms (docs/flow/deploys.md#changing-a-type)."
	return bugf("%s %v\n%s", subject, cause, remedy)
}

// missingResultBug returns a bugError if cp was stored by Do. Such a checkpoint has no value, so a Step cannot decode a result from it.
func missingResultBug[T any](cp *checkpoint) error {
	call := runformat.ParseCall(cp.Name)
	if call.Kind != runformat.StepKind || cp.Data.JSON != "" || cp.Data.Binary != nil {
		return nil
	}
	return bugf("the checkpoint %s cannot be decoded into %v: no value is stored\n"+
		"If you turned Do into Step, give the Step a new name, and keep the Do for these runs: if c.HasCall(%q) { ... }",
		cp.Name, reflect.TypeFor[T](), runformat.StepCall(call.Name, 0))
}

// callTable holds the state of the calls that have no checkpoint yet, such as a deadline or the number of failed attempts. Each
// commit stores it in run.Calls. All its maps are keyed by the name of the call.
type callTable struct {
	mu                  *sync.Mutex // points to activation.stateMu, which guards the other fields
	byName              map[string]callState
	seenRetryRequests   map[string]int64     // run.RetryRequests as each step last saw it; Resume raises that count to end backoffs
	nextGenerationCalls map[string]callState // the initial run.Calls after ContinueAsNew; empty except in a schedule's own run
	schedulePosition    schedulePosition     // the position whose time zone the final commit stores; zero except in a schedule's own run
	cancelReceiver      string               // the first call of this replay that returned ErrCancelled
	lastSeq             int                  // the highest sequence number that a checkpoint has or will have
	hasNewCheckpoint    bool                 // this activation has completed at least one call
}

// restore copies the stored calls that still have no checkpoint. A call is not marked as pending until the replay reaches it again.
func (t *callTable) restore(stored map[string]callState, history *runlog.History) {
	t.byName = map[string]callState{}
	t.lastSeq = history.LastSeq
	for name, call := range stored {
		call.Pending = false
		if history.Get(name) == nil && call.Select == "" { // omit a Select's signals: its replay adds them again
			t.byName[name] = call
		}
	}
}

// stateOrNew returns the state of a call, and whether no replay has reached the call before.
func (t *callTable) stateOrNew(name string, now func() time.Time) (call callState, isNew bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	call, ok := t.byName[name]
	if !ok {
		call.Since = now()
	}
	return call, !ok
}

// setPending records that a branch waits at the call, so that a suspended run is woken by the call's deadline or signal.
func (t *callTable) setPending(name string, call callState) {
	t.mu.Lock()
	defer t.mu.Unlock()
	call.Pending = true
	t.setLocked(name, call)
}

func (t *callTable) setLocked(name string, call callState) { t.byName[name] = call }

func (t *callTable) removeLocked(name string) { delete(t.byName, name) }

// revertLocked drops the activation's changes, except for the steps that await an operator, which would otherwise execute again.
func (t *callTable) revertLocked(stored map[string]callState) {
	changed := t.byName
	t.byName = maps.Clone(stored)
	for name, call := range changed {
		if call.AwaitsOperator() {
			t.byName = withKey(t.byName, name, call)
		}
	}
}

func (t *callTable) setNextGenerationLocked(calls map[string]callState) {
	t.nextGenerationCalls = calls
}

// noteCheckpointLocked records that the call of cp has finished. It raises lastSeq to cp.Seq, which can be higher if another process has
// stored cp. Otherwise later checkpoints would get lower sequence numbers than cp, and a Rewind to cp would wrongly keep them.
func (t *callTable) noteCheckpointLocked(cp *checkpoint) {
	t.hasNewCheckpoint = true
	t.lastSeq = max(t.lastSeq, cp.Seq)
	t.removeLocked(cp.Name)
}

func (t *callTable) noteRetryRequestLocked(name string, request int64) {
	t.seenRetryRequests = withKey(t.seenRetryRequests, name, request)
}

// reserveSeqs reserves n sequence numbers for checkpoints, and returns the last.
func (t *callTable) reserveSeqs(n int) int {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.lastSeq += n
	return t.lastSeq
}

// applyLocked writes the calls into r, with at most about 1 MiB of error texts. If Resume was called after a step last read the run,
// applyLocked ends that step's backoff, and keeps the permission to repeat the step. Otherwise this commit would revert that Resume.
func (t *callTable) applyLocked(r, initial *run) {
	stored := r.Calls
	r.Calls = make(map[string]callState, len(t.byName))
	for name, call := range t.byName {
		if call.MustResolve && initial.Calls[name].AwaitsResume() { // the activation has executed nothing, so only Resume can have changed it
			call.MayRepeat = stored[name].MayRepeat
		}
		call.Error = shorten(call.Error, (1<<20)/len(t.byName))
		r.Calls[name] = call
	}
	r.endBackoffs(func(name string) bool { return r.RetryRequests > max(initial.RetryRequests, t.seenRetryRequests[name]) })
}

// markCallReached notes that the branch has reached a call. cp is its checkpoint or nil.
func (c *Context) markCallReached(name string, cp *checkpoint) (isDuplicate bool) {
	a := c.activation
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	isDuplicate = a.usedNames[name]
	a.usedNames[name] = true
	if d := a.dryRun; d != nil && (cp != nil || a.initial.hasUnfinishedCall(name)) {
		d.reached = withKey(d.reached, name, c.path)
	}
	return isDuplicate
}

// hasAttempt reports whether a step without a checkpoint has a failed, a postponed or an interrupted attempt.
func hasAttempt(call callState) bool {
	return call.Attempts > 0 || call.Postponed > 0 || call.Interrupted
}
