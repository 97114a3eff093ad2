package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// RunChild starts a run of w with the given ID, suspends until it has finished, and returns its result. w may
// belong to the engine of another queue of the same store. Run IDs are unique in a queue, so take id from
// Context.ChildID.
//
// If a cancellation could undo an action, the child is attached as in StartChild, and RunChild waits as Child.Wait does. That is assumed
// if the run has begun an action or is itself attached, and in a branch if the engine has any action. Otherwise the child is not cancelled
// with its parent.
//
// Returns a *StepError if the child does not end DONE, or if id belongs to a run that this call did not start. The
// only other error is ErrCancelled.
func RunChild[In, Out any](c *Context, w *Workflow[In, Out], id string, in In) (Out, error) {
	c.beginCall()
	defer c.endCall()
	ch, cp, err := startOrReplayChild(c, "RunChild", w, id, in, nil)
	if err != nil {
		return *new(Out), err
	}
	if cp == nil {
		cp = c.awaitChild(ch)
	}
	c.log.setMode(logIfNextCallIsNew)
	return decodeCallResult[Out](c, cp, c.noteResumableFailure(c.deliverCheckpointError(cp, id), ch.idAndQueue))
}

// childRef is a parent's reference to a run that RunChild or StartChild has started.
type childRef struct {
	parent         generationID
	idAndQueue     stepOrChildRef
	resultCallName string
	startedAt      time.Time
	isAttached     bool
}

// startOrReplayChild starts a child, unless its start has a checkpoint. It also returns the checkpoint of the child's result, if there
// is one. o is nil for RunChild.
func startOrReplayChild[In, Out any](
	c *Context, caller string, w *Workflow[In, Out], id string, in In, o *StartOptions,
) (ch childRef, result *checkpoint, _ error) {
	a := c.activation
	c.blockIfInvalid(caller, validateName("id", id))
	if w == nil || w.engine.cfg.Database != a.cfg.Database || w.engine.cfg.Prefix != a.cfg.Prefix {
		c.blockIfInvalid(caller, invalid("w", "must be a workflow whose engine uses the same store"))
	}
	c.flushPipeline()
	// Hold back the undecided log lines. startChild writes them once the branch can no longer yield before the start. A branch that yields
	// there stores no state of this call, so the next activation would write the lines again.
	lines := c.log.takeUndecided()
	started := c.replayCall(runformat.ChildStartKind.Call(id))
	if started != nil && c.deliverCheckpointError(started, id) != nil {
		return ch, nil, c.deliverCheckpointError(started, id)
	}
	ch = childRef{parent: a.generationID(), idAndQueue: stepOrChildRef{Child: id, Queue: w.engine.name}}
	resumes := a.initial.ResumedChildren[id]
	if o == nil {
		ch.resultCallName, result = c.replayLatestResume(runformat.ChildCall, id, resumes)
	} else {
		ch.resultCallName, result = c.markChildResultsReached(id, resumes)
	}
	attaches := o != nil || c.mayUndoAction()
	switch {
	case started != nil:
	case result != nil: // the child finished, but a crash lost its start checkpoint; avoid startChild, which would rerun a deleted child
		started = &checkpoint{Name: runformat.ChildStartKind.Call(id), Kind: runlog.KindResult, Attempts: 1}
		started.At = result.At.Add(-result.Duration)
		started.Seq = result.Seq - 1
		if attaches {
			started.Data.JSON = attachedChildMarker
		}
		started = c.storeCheckpoint(c.addOrigin(started))
	default:
		input, err := encodeInput[In](w.engine, in)
		c.blockIfInvalid(caller, err)
		r := a.newRun(w.name, id, input)
		if o != nil {
			c.blockIfInvalid(caller, a.children.validateOptions(w.engine, *o))
			r.applyOptions(*o)
		}
		c.log.addUndecided(lines...)
		started = c.startChild(w.engine.queue, r, attaches)
	}
	ch.startedAt = started.At
	ch.isAttached = started.Data.JSON == attachedChildMarker
	return ch, result, c.deliverCheckpointError(started, id)
}

// mayUndoAction reports whether a cancellation could make this run or an ancestor undo an action, such as the charge for an order that a
// child goes on to ship. Another branch may begin its action later.
func (c *Context) mayUndoAction() bool {
	a := c.activation
	return a.history.HasActions() || a.initial.Parent.Attached || len(c.path) > 0 && len(a.actionsByName) > 0
}

// startChild creates the child run, and stores a checkpoint of its start. Unlike a step it has no backoff of its own: a
// database error that outlasts an election ends the activation.
func (c *Context) startChild(q *queue, child *run, attaches bool) *checkpoint {
	a := c.activation
	cp := &checkpoint{Name: runformat.ChildStartKind.Call(child.ID), Kind: runlog.KindResult, Attempts: 1}
	c.checkLeaseOncePerMapItem()
	c.confirmHistoryIsComplete()
	for mayBegin := false; !mayBegin; {
		changed := a.branches.nextChangeChannel()
		r := c.recentRun(time.Time{})
		if state, _ := a.calls.stateOrNew(cp.Name, a.now); state.Cancelled || c.cancelGuard.allowsCancel() && c.mustCancel(r) {
			if state.Cancelled { // drop the log lines, which the activation that stored this state has written
				c.log.takeUndecided()
			}
			c.log.writeUndecided()
			return c.cancelStep(cp.Name, state)
		}
		mayBegin = c.mayBeginStepOrChild(changed)
	}
	c.log.writeUndecided()
	since := a.now()
	seq := a.calls.reserveSeqs(2)
	child.ParentID = a.initial.ID
	child.Carried = a.initial.Carried
	child.AncestorLimits = a.initial.heldLimits(a.name)
	child.Parent = runformat.ParentLink{
		Queue: a.name, Generation: a.initial.Generation, Seq: seq, StartedAt: since, Resumes: a.initial.ResumedChildren[child.ID],
		Restarts: a.initial.Restarts,
	}
	if attaches {
		a.children.attach(c, q, child)
	}
	a.clean.addUnresolvedAttempts(1)
	existing, err := retryTransientValue(a, func() (*run, error) { return a.createChild(q, child) })
	if _, isBug := err.(*bugError); isBug { // no child was created, so a cancellation may still skip this call
		a.clean.addUnresolvedAttempts(-1)
	}
	if errors.Is(err, mongostore.ErrExists) || existing != nil && existing.parentGeneration() != a.generationID() {
		cp.Kind = runlog.KindError
		cp.Message = "the ID belongs to a run that this call did not start"
		err = nil
	}
	c.stopIf(err)
	if stored := cmp.Or(existing, child); cp.Kind == runlog.KindResult && stored.Parent.Attached {
		cp.Data.JSON = attachedChildMarker
		q.nudgeLimitAfterStart(a.ctx, stored)
		c.stopIf(a.children.cancelIfParentCancelled(stepOrChildRef{Child: child.ID, Queue: q.name}))
	}
	cp.At = since
	cp.Seq = seq - 1 // seq is reserved for the child's result, so the start sorts first even if it is stored later
	cp = c.storeCheckpoint(c.addOrigin(cp))
	a.clean.addUnresolvedAttempts(-1)
	return cp
}

// unfinishedChildren returns the children of r that have a checkpoint of their start, but none of their result.
func (r *run) unfinishedChildren(checkpoints []*checkpoint) (children []Pending) {
	stored := make(map[string]bool, len(checkpoints))
	for _, cp := range checkpoints {
		stored[cp.Name] = true
	}
	for _, cp := range checkpoints {
		id, isStart := cp.StartedChild()
		if name := runformat.ChildCall(id, r.ResumedChildren[id]); isStart && !stored[name] {
			children = append(children, Pending{Name: name, Since: cp.At})
		}
	}
	return children
}

// Child is a run that StartChild has started. It is valid in all branches of the parent run, until the parent continues as new. A Child is
// a Source for Select.
type Child[Out any] struct{ child childRef }

// StartChild starts a run of w as RunChild does, but returns at once. opts takes at most one value, without Rerun. Its Ticket must
// name a limit of w's engine in which neither this run nor an ancestor holds a slot.
//
// The child is attached. It is cancelled when this run is cancelled, times out, is terminated, finishes or continues as new. A
// child that a branch starts after ErrCancelled can compensate, because only the end of this run cancels it. To cancel a single
// child, call Engine.Cancel in a step. To start an independent run, call Workflow.Start in a step.
//
// A run does not undo the actions of a child that is DONE. See docs/flow/sagas.md#undoing-a-child.
//
// Returns a *StepError if id belongs to a run that this call did not start. The only other error is ErrCancelled.
func StartChild[In, Out any](c *Context, w *Workflow[In, Out], id string, in In, opts ...StartOptions) (*Child[Out], error) {
	c.beginCall()
	defer c.endCall()
	o, err := atMostOne(opts)
	c.blockIfInvalid("StartChild", err)
	ch, result, err := startOrReplayChild(c, "StartChild", w, id, in, &o)
	if err != nil {
		return nil, err
	}
	if c.activation.isDryRun() && result != nil && result.Kind == runlog.KindResult { // it may stop before it reaches Wait
		_, err = decodeCheckpoint[Out](c.activation, result)
		c.stopIf(err)
	}
	return &Child[Out]{ch}, nil
}

// Wait suspends until the child has finished, and returns its result. It may be called again, also in another branch, and then
// returns the same. If this run is cancelled, Wait still waits until the child has compensated, and returns the result of a
// child that has completed.
//
// Returns ErrCancelled if this run's cancellation or timeout has cancelled the child. Returns a *StepError if the child does not
// end DONE for any other reason.
func (ch *Child[Out]) Wait(c *Context) (Out, error) {
	c.beginCall()
	defer c.endCall()
	c.blockIfInvalid("Wait", ch.source().validate(c, "the child"))
	cp := c.activation.children.replayOrAwaitResult(c, ch.child)
	call := ch.child.idAndQueue
	c.log.setMode(logIfNextCallIsNew)
	return decodeCallResult[Out](c, cp, c.noteResumableFailure(c.deliverCheckpointError(cp, call.Child), call))
}

func (ch *Child[Out]) source() source {
	if ch == nil {
		return source{}
	}
	return source{child: &ch.child}
}

// attachedChildMarker is the value of a child's start checkpoint if the child is attached, so that it is cancelled with its parent.
const attachedChildMarker = `"attached"`

func (s *childSet) validateOptions(e *Engine, o StartOptions) error {
	if o.Rerun {
		return invalid("StartOptions.Rerun", "must not be set for a child")
	}
	// If the parents held all slots of this limit, they would wait forever for children that cannot get one.
	if slices.Contains(s.activation.initial.heldLimits(s.activation.name), limitNameWithQueue(e.name, o.Ticket.Limit)) {
		return invalid("StartOptions.Ticket.Limit", fmt.Sprintf("must not be %q, in which the run or an ancestor holds a slot", o.Ticket.Limit))
	}
	return e.validateStartOptions("StartOptions", o)
}

// markChildResultsReached marks a child's result checkpoints as reached, and returns the latest one or nil. StartChild calls it, because
// Child.Wait may come much later, and the dry run must reach every checkpoint.
func (c *Context) markChildResultsReached(id string, resumes int) (name string, cp *checkpoint) {
	for n := range resumes + 1 {
		name = runformat.ChildCall(id, n)
		cp = c.activation.history.Get(name)
		c.markCallReached(name, cp)
	}
	return name, cp
}

// attach marks a child that is about to be created in q as attached. It first commits q's name to the parent's ChildQueues. Otherwise
// a crash right after the creation would leave a child that a cancellation of the parent cannot find.
func (s *childSet) attach(c *Context, q *queue, child *run) {
	a := c.activation
	c.stopIf(a.view.commitIf(func(r *run) (mustCommit bool) {
		mustCommit = !slices.Contains(r.ChildQueues, q.name)
		r.ChildQueues = append(slices.Clip(r.ChildQueues), q.name)
		return mustCommit
	}))
	s.hasAttachedAny.Store(true)
	r := c.recentRun(time.Time{})
	link := &child.Parent
	link.Attached = true
	link.Compensates = c.sawCancel
	if !link.Compensates {
		link.Deadline = r.pendingDeadline()
	}
}

// replayOrAwaitResult returns the checkpoint of a child's result, and waits for it if necessary.
func (s *childSet) replayOrAwaitResult(c *Context, ch childRef) *checkpoint {
	a := c.activation
	a.locked(func() {
		s.waitCounts = withKey(s.waitCounts, ch.idAndQueue.Child, s.waitCounts[ch.idAndQueue.Child]+1)
	})
	c.flushPipeline()
	cp := a.history.Get(ch.resultCallName)
	if cp == nil {
		c.handleMissingCheckpoint(ch.resultCallName)
		cp = c.awaitChild(ch)
	}
	return cp
}

func (s *childSet) isAwaitedTwice(childID string) bool {
	s.activation.stateMu.Lock()
	defer s.activation.stateMu.Unlock()
	return s.waitCounts[childID] > 1
}

// hasAttachedChildNotDone reports whether any attached child lacks a successful result in checkpoints.
func (r *run) hasAttachedChildNotDone(checkpoints map[string]*checkpoint) bool {
	for _, cp := range checkpoints {
		if id, ok := cp.StartedChild(); ok && cp.Data.JSON == attachedChildMarker {
			if result := checkpoints[runformat.ChildCall(id, r.ResumedChildren[id])]; result == nil || result.Kind != runlog.KindResult {
				return true
			}
		}
	}
	return false
}

// childSet is what an activation knows about the children of its run. Its methods are here and in child_cancel.go.
type childSet struct {
	activation      *activation
	readMu          sync.Mutex  // held while results are read, so that the branches share one read
	cancelMu        sync.Mutex  // held while the run's cancellation is passed to the children
	hasCancelledAll atomic.Bool // the run's cancellation has reached all attached children
	hasAttachedAny  atomic.Bool // this activation may have created an attached child

	// activation.stateMu guards these fields.
	awaitedResults map[string]awaitedChild // the missing results of children, by checkpoint name
	waitCounts     map[string]int          // the number of calls of Child.Wait, by the child's run ID
}

func (s *childSet) applyLocked(r *run) {
	r.ChildrenCancelled = r.ChildrenCancelled || s.hasCancelledAll.Load()
}

// awaitedChild is a child whose result the activation has found missing.
type awaitedChild struct {
	wakeupsAtLastCheck int64 // the value of run.Wakeups when the result was last found missing
	waiters            int   // the number of calls that wait for the result; 0 after a Select has chosen another source
}

// addWaiters adds n to the number of calls that wait for a child's result. It does nothing if the result is already known.
func (s *childSet) addWaiters(name string, n int) {
	a := s.activation
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if a.history.Get(name) != nil {
		return
	}
	awaited, ok := s.awaitedResults[name]
	awaited.waiters += n
	if !ok {
		awaited.wakeupsAtLastCheck = a.initial.Wakeups
	}
	s.awaitedResults = withKey(s.awaitedResults, name, awaited)
}

// mayHaveNewResult reports whether a child's result may have arrived: r.Wakeups has grown since the result was last found missing.
func (s *childSet) mayHaveNewResult(name string, r *run) bool {
	s.activation.stateMu.Lock()
	defer s.activation.stateMu.Unlock()
	awaited, ok := s.awaitedResults[name]
	return ok && awaited.wakeupsAtLastCheck < r.Wakeups
}

// pendingCallsLocked returns a pending call for each child that a branch still waits for.
func (s *childSet) pendingCallsLocked() (children []Pending) {
	for name, awaited := range s.awaitedResults {
		if awaited.waiters > 0 {
			children = append(children, Pending{Name: name})
		}
	}
	return children
}

// awaitChild waits for the checkpoint with a child's result. If the parent is cancelled, an attached child is cancelled too, so the
// wait lasts until it has finished. The wait for any other child ends at once.
func (c *Context) awaitChild(ch childRef) *checkpoint {
	a := c.activation
	name := ch.resultCallName
	if a.initial.WasResumed() {
		if cp := c.reopenChildOrReadResult(name, ch.idAndQueue, ch.startedAt); cp != nil {
			return c.storeCheckpoint(cp)
		}
	}
	a.children.addWaiters(name, 1)
	for {
		changed := a.branches.nextChangeChannel()
		r := c.recentRun(time.Time{})
		if ch.isAttached && a.children.mayHaveNewResult(name, r) { // the child may have finished while the branch made other calls
			c.stopIf(a.children.readResults(r.Wakeups))
		}
		if cp := a.history.Get(name); cp != nil {
			a.recordNewCheckpoint(cp)
			c.cancelGuard.gotNewCheckpoint()
			return cp
		}
		if !ch.isAttached && c.mustCancel(r) {
			cp := c.storeCheckpoint(c.stampCheckpoint(&checkpoint{Name: name, Kind: runlog.KindCancelled}, ch.startedAt))
			a.branches.wakeParked() // other branches may wait for this child
			return cp
		}
		if !c.park(parkedInWait, changed, time.Time{}) {
			c.stop()
		}
	}
}

// reopenChildOrReadResult reopens the child if Resume has asked for that, and returns a checkpoint if the child has finished or is gone. A
// resumed parent cannot just wait to be notified, because an older parent may lack a result that arrived while it was FAILED.
func (c *Context) reopenChildOrReadResult(name string, call stepOrChildRef, since time.Time) *checkpoint {
	a := c.activation
	c.confirmHistoryIsComplete()
	child, err := retryTransientValue(a, func() (*run, error) {
		return a.loadOrReopenChild(a.ctx, a.view.latest(), call, a.initial.ResumedChildren[call.Child])
	})
	c.stopIf(err)
	switch {
	case child == nil:
		const message = "the child was deleted before its result was stored"
		return c.stampCheckpoint(&checkpoint{Name: name, Kind: runlog.KindError, Message: message, Attempts: 1}, since)
	case runformat.IsFinished(child.Status):
		return child.resultForParent(name, a.now())
	case child.Parent.Attached: // a cancellation skips FAILED children, so it has missed this child if it came before the child was reopened
		c.stopIf(a.children.cancelIfParentCancelled(call))
	}
	return nil
}

// readResults reads the missing results of children. The argument is the current value of run.Wakeups, which grows when results are
// delivered. A result that was already found missing at that value is not read again.
func (s *childSet) readResults(wakeups int64) error {
	a := s.activation
	s.readMu.Lock()
	defer s.readMu.Unlock()
	var names []string
	a.locked(func() {
		for name, awaited := range s.awaitedResults {
			if awaited.wakeupsAtLastCheck < wakeups {
				names = append(names, name)
			}
		}
	})
	foundAny, err := retryTransientValue(a, func() (bool, error) { return a.checkpoints.ReadNamed(a.ctx, a.history, names) })
	for _, name := range names {
		if cp := a.history.Get(name); cp != nil {
			a.recordNewCheckpoint(cp)
		} else if err == nil {
			s.noteResultMissing(name, wakeups)
		}
	}
	if foundAny {
		a.branches.wakeParked()
	}
	return err
}

func (s *childSet) noteResultMissing(name string, wakeups int64) {
	s.activation.stateMu.Lock()
	defer s.activation.stateMu.Unlock()
	if awaited, ok := s.awaitedResults[name]; ok {
		awaited.wakeupsAtLastCheck = wakeups
		s.awaitedResults[name] = awaited
	}
}

func (r *run) parentGeneration() generationID {
	return generationID{Generation: r.Parent.Generation, Run: r.ParentID}
}

// notifyParent handles the notify event of a finished child. It stores the child's result as a checkpoint of the parent, and then commits
// the parent to wake it. A parent that is executing is committed too. Otherwise it could suspend without having seen the result, and
// nothing would wake it again.
func (e *Engine) notifyParent(ctx context.Context, event mongostore.OutboxEntry) error {
	var child run
	if err := e.runs.Load(ctx, event.ExecutionID, &child); err != nil {
		return err
	}
	if !runformat.IsFinished(child.Status) { // Resume has reopened the child, which will notify its parent when it finishes again
		return e.ackObsoleteEvent(ctx, &child, event)
	}
	q, err := e.queueNamed(child.Parent.Queue)
	if err != nil {
		return err
	}
	err = q.deliverChildResult(ctx, &child, e.now())
	if errors.Is(err, mongostore.ErrNotFound) {
		return nil
	}
	return ignoreErrUnchanged(err)
}

func (q *queue) deliverChildResult(ctx context.Context, child *run, now time.Time) error {
	var parent run
	err := q.confirmIfEnded(ctx, child.ParentID, func() error {
		err := q.runs.Load(ctx, child.ParentID, &parent)
		if err == nil && parent.Generation != child.Parent.Generation {
			return errOtherState
		}
		return err
	})
	if err != nil {
		return err
	}
	if runformat.IsFinished(parent.Status) && len(parent.failedCalls()) == 0 { // Resume cannot reopen it, so even a stale read is right
		return nil
	}
	cp := child.resultForParent(runformat.ChildCall(child.ID, child.Parent.Resumes), now)
	if _, err := q.checkpoints.Insert(ctx, child.parentGeneration(), cp); err != nil {
		return err
	}
	return q.parentWakes.share(ctx, child.parentGeneration(), func() error {
		return q.update(ctx, child.ParentID, func(parent *run, ch *mongostore.Changes) error {
			if !parent.isUnfinishedIn(child.Parent.Generation) {
				return errOtherState
			}
			parent.forceWake(ch)
			return nil
		})
	})
}

// resultForParent returns the outcome of a finished child as a checkpoint.
//
// Unlike a signal, a checkpoint does not count against the parent's limit on unread signals.
func (r *run) resultForParent(name string, now time.Time) *checkpoint {
	cp := &checkpoint{Name: name, Kind: runlog.KindResult, Data: unpackPayload(r.Result), Attempts: 1, At: now, Seq: r.Parent.Seq}
	cp.Duration = max(now.Sub(r.Parent.StartedAt), 0)
	switch {
	case r.Status == runformat.Cancelled && r.Parent.Cancelled:
		cp.Kind = runlog.KindCancelled
	case r.Status != runformat.Done:
		cp.Kind = runlog.KindError
		cp.Message = r.Outcome
	}
	return cp
}

// parentWakes lets the children of a run share the commit that wakes it. Separate commits would conflict, and be repeated many times.
//
// At most one wake of a parent is in flight. A child shares only a wake that begins after the child has stored its result. If it shared the
// wake in flight, the parent could read the results before this one was stored, and would not be woken again.
type parentWakes struct {
	mu     sync.Mutex
	latest map[generationID]*parentWake // the wake that is in flight, or that waits for the one in flight
}

type parentWake struct {
	hasBegun bool          // guarded by parentWakes.mu
	done     chan struct{} // closed once err is set
	err      error
}

// share calls wake once the parent's wake in flight, if any, has ended. If another caller is already waiting to do so, share does not call
// wake, and returns the error of that caller's wake instead.
func (all *parentWakes) share(ctx context.Context, parent generationID, wake func() error) error {
	all.mu.Lock()
	previous := all.latest[parent]
	if previous != nil && !previous.hasBegun {
		all.mu.Unlock()
		select {
		case <-previous.done:
			return previous.err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	w := &parentWake{done: make(chan struct{}), hasBegun: previous == nil, err: errWakeAborted}
	all.latest = withKey(all.latest, parent, w)
	all.mu.Unlock()
	defer all.end(parent, w)
	if previous != nil {
		<-previous.done
		all.mu.Lock()
		w.hasBegun = true
		all.mu.Unlock()
	}
	w.err = wake()
	return w.err
}

func (all *parentWakes) end(parent generationID, w *parentWake) {
	all.mu.Lock()
	defer all.mu.Unlock()
	close(w.done)
	if all.latest[parent] == w {
		delete(all.latest, parent)
	}
}

// errWakeAborted is the error of a wake until its function returns. If the function panics, for example in Config.Logger, the children that
// share the wake get this error instead of assuming that the parent is awake.
var errWakeAborted = errors.New("flow: the commit that wakes the parent has panicked")

// A leftover is a child whose parent has been deleted. If a new run reuses the parent's ID, ChildID returns the same IDs again, so the new
// run's children collide with the leftovers.

// createChild is like queue.create, but replaces a finished leftover that has the child's ID. An unfinished leftover blocks the parent.
func (a *activation) createChild(q *queue, child *run) (*run, error) {
	for {
		fresh := *child // create changes its argument
		existing, err := q.create(a.ctx, &fresh)
		if existing == nil || !a.isLeftover(existing) {
			return existing, err
		}
		if !runformat.IsFinished(existing.Status) {
			return nil, bugf("a deleted run with the same ID has left the unfinished child %q; wait until it has finished, or cancel it", child.ID)
		}
		if err := a.deleteLeftover(q, existing); err != nil && !errors.Is(err, mongostore.ErrNotFound) {
			return nil, err
		}
	}
}

// isLeftover reports whether child was started by a deleted run that had this run's ID. Each restart of a run raises Restarts, and only a
// deletion resets it. So this run's earlier generations all had a lower Restarts. If another generation with an equal or higher one has
// started child, that generation belongs to a deleted run. A child of a period that Redo repeats counts as a leftover too, so that a
// child whose ID is not from ChildID can run again.
//
// An older child has the count only in the suffix that ChildID appends. A run without StartedAt has no count at all, so none of its
// children counts as a leftover.
func (a *activation) isLeftover(child *run) bool {
	r := a.initial
	link := child.Parent
	return child.ParentID == r.ID && link.Queue == a.name && link.Generation != r.Generation && !r.StartedAt.IsZero() &&
		(link.Restarts >= r.Restarts-r.CurrentRedo().Count || strings.HasSuffix(child.ID, fmt.Sprint("~", r.Restarts)))
}

// deleteLeftover deletes child, unless it has changed since it was loaded. An error ends the activation, which the relay then retries.
func (a *activation) deleteLeftover(q *queue, child *run) error {
	// Check that this generation is still current. Otherwise a stalled process could mistake the child of a newer run with the same ID for a
	// leftover, and delete it.
	if hasEnded, err := a.checkpoints.HasEnded(a.ctx, a.generationID(), true); err != nil || hasEnded {
		return cmp.Or(err, runlog.ErrRunEnded)
	}
	stored, err := q.runs.Inspect(a.ctx, child.ID)
	if err != nil {
		return err
	}
	if holdsSlots, err := q.stillHoldsSlots(a.ctx, child); err != nil || holdsSlots || admin.HasChildrenToCancel(stored) {
		return cmp.Or(err, fmt.Errorf("flow: cannot replace child %q of a deleted run: it has yet to free a slot or cancel children", child.ID))
	}
	if isDeleted, err := q.leases.DeleteIfUnchanged(a.ctx, child); !isDeleted {
		return err
	}
	return q.orphanCleaner.DeleteRun(a.ctx, child.ID, &child.State)
}
