package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// activation is one replay of a run's function, from its wake event until all branches have returned or stopped. One
// commit then stores the outcome and acks the event. That commit fails if the event's lease was lost.
//
// Each feature keeps its state in a part with a type of its own. ARCHITECTURE.md lists the locks and their order.
type activation struct {
	*Engine
	ctx     context.Context // cancelled when the lease is lost, or once a shutdown has lasted for Options.StopTimeout
	event   mongostore.OutboxEntry
	initial *run // the run as the activation first loaded it; never changed
	beganAt time.Time

	// These fields are set before any branch starts.
	hasDeletedOrphans bool   // deleteOrphans has succeeded
	check             dryRun // the dry run that has preceded this replay; zero if there was none

	// These parts have locks of their own.
	history          *runlog.History
	view             runView
	pipeline         checkpointPipeline
	stream           *runlog.Writer
	syncer           runSyncer
	transactionSlots transactionSlots

	// The parts below share stateMu, so that a commit stores their states as of one instant.
	stateMu        sync.Mutex
	failure        error // the first bug or other reason that stops all branches
	labels         map[string]string
	branches       branchSet
	calls          callTable
	usedNames      map[string]bool // the calls that the function has reached
	clean          cleanState
	signals        signalState
	publisher      publisher
	tickets        ticketChanges
	children       childSet
	maps           mapStates
	attempts       attemptLog
	interruptions  interruptions
	dryRun         *dryRun           // nil unless this activation is a dry run
	unreachedCalls []string          // the stored calls that mustRepeatDroppedCall has not yet found in usedNames
	callsAhead     branchPathsByCall // the entries of check.reached that blockIfCallIsAhead has not yet found in usedNames
}

func (e *Engine) newActivation(ctx context.Context) *activation {
	a := &activation{Engine: e, ctx: ctx, beganAt: time.Now()}
	a.branches = newBranchSet(ctx, &a.stateMu)
	a.calls.mu = &a.stateMu
	a.clean.mu = &a.stateMu
	a.interruptions.mu = &a.stateMu
	a.view.activation = a
	a.pipeline.activation = a
	a.syncer.activation = a
	a.signals.activation = a
	a.tickets.activation = a
	a.children.activation = a
	a.publisher.activation = a
	return a
}

func (a *activation) generationID() generationID { return a.initial.generationID() }

// activate handles a wake event. An error makes the relay deliver the event again.
func (e *Engine) activate(ctx context.Context, event mongostore.OutboxEntry) error {
	wait.GrowStack()
	a := e.newActivation(ctx)
	e.activationsByRunID.Store(event.ExecutionID, a)
	defer e.activationsByRunID.CompareAndDelete(event.ExecutionID, a)
	defer e.notifications.WatchForeignCommits(event.ExecutionID, a.syncer.noteChange)()
	if err := a.loadRun(event); err != nil {
		return err
	}
	if a.initial.Status != runformat.Running {
		return e.ackObsoleteEvent(ctx, a.initial, event)
	}
	if a.initial.HasOldTickets {
		return a.resetToUnstarted()
	}
	a.view.run = a.initial
	a.clean.beganClean = a.initial.isClean() && a.isFirstDelivery()
	if err := a.loadState(); err != nil {
		return ignoreErrRunEnded(err)
	}
	a.deleteOrphans()
	if err := a.cancelIfParentEnded(); err != nil {
		return ignoreErrRunEnded(err)
	}
	if err := a.checkStoredCalls(); err != nil {
		return ignoreErrRunEnded(err)
	}
	err := a.executeAndCommit()
	a.children.cancelAllIfRunEndedOrCancelled(err)
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		err = mongostore.RetryAfter(0, err) // the lease or this engine has ended, so let another engine continue without a backoff
	}
	return runner.Counted(err) // count this delivery as failed, so the next activation knows that a step may have no stored outcome
}

// isFirstDelivery reports whether the relay has certainly not delivered the wake event before. That is unknown if the event was once
// dead-lettered (WasBuried), because requeuing a dead letter resets event.Attempt.
func (a *activation) isFirstDelivery() bool {
	return a.event.Attempt == 1 && !a.leases.WasBuried(a.event)
}

func (a *activation) executeAndCommit() error {
	if len(a.initial.Tickets) > 0 {
		a.tickets.beginActivation()
	}
	if _, err := a.enforceDeadlineAndCancel(a.view.latest()); err != nil {
		a.syncer.stop()
		return ignoreErrRunEnded(err)
	}
	stopWatching := a.startWatcher()
	o := a.blockIfExceptionIsUnreached(a.execute())
	stopWatching()
	a.syncer.stop()
	carried, err := a.closePipeline(o)
	if err != nil {
		return err
	}
	if err := a.children.cancelAllIfParentReturned(o); err != nil {
		return err
	}
	if err := a.closeStream(o); err != nil {
		return err
	}
	err = a.commitOutcome(o, carried)
	_ = a.pipeline.flush() // if no commit has carried the checkpoint, even a late one keeps its step from repeating
	return err
}

// ackObsoleteEvent acks an event that r no longer needs. It commits r along with the ack, so that the ack fails if r was a stale read.
// Otherwise a stale read could remove the only event of a run that is still RUNNING.
func (q *queue) ackObsoleteEvent(ctx context.Context, r *run, event mongostore.OutboxEntry) error {
	r.setCleanVersion(r.isClean())
	_, err := q.runs.Commit(ctx, r, mongostore.Changes{Acks: []mongostore.Entry{event}})
	return err
}

// locked calls fn with stateMu held.
func (a *activation) locked(fn func()) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	fn()
}

// Fail makes every branch stop before its next call. Only the first cause is kept.
func (a *activation) Fail(cause error) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if a.failure == nil {
		a.failure = cause
	}
	a.branches.windDown()
}

// hasFailed reports whether the activation has failed. If a.ctx has ended, it first records that as the failure.
func (a *activation) hasFailed() bool {
	if a.ctx.Err() != nil {
		a.Fail(context.Cause(a.ctx))
	}
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	return a.failure != nil
}

// isPastStopTimeout reports whether a.ctx has ended because a shutdown exceeded Options.StopTimeout, and not because the lease was lost.
func (a *activation) isPastStopTimeout() bool {
	return errors.Is(context.Cause(a.ctx), runner.ErrStopped)
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// recordNewCheckpoint records that a call, which had no checkpoint when the replay reached it, now has a durable or queued one.
func (a *activation) recordNewCheckpoint(cp *checkpoint) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	delete(a.children.awaitedResults, cp.Name)
	a.history.Add(cp)
	a.calls.noteCheckpointLocked(cp)
}

// retryTransient repeats a database command after a transient error, as during an election. Otherwise the error would end the activation,
// and the failed attempts of steps that are not committed yet would be lost. The retries end after at most half the default lease. A
// command also times out while a transaction has locked the run, and longer retries would occupy the worker until that transaction ends.
func (a *activation) retryTransient(ctx context.Context, command func() error) error {
	return mongox.RetryTransient(ctx, min(cmp.Or(a.opts.LeaseFor, runner.DefaultLeaseFor), runner.DefaultLeaseFor/2), command)
}

// retryTransientValue is like retryTransient, for a command with a result.
func retryTransientValue[T any](a *activation, command func() (T, error)) (value T, err error) {
	err = a.retryTransient(a.ctx, func() error {
		value, err = command()
		return err
	})
	return value, err
}

const writeTimeoutWhenStopping = time.Second

// WriteContext returns the ctx for storing an outcome. Unlike a.ctx, it survives a lost lease, and briefly outlasts StopTimeout, because
// even a late outcome keeps the next activation from repeating the step. Config.OpTimeout still limits each database command.
func (a *activation) WriteContext() (context.Context, context.CancelFunc) {
	return wait.DetachWithGrace(a.ctx, writeTimeoutWhenStopping+a.extraWriteTime)
}

// loadRun sets the activation's event and its initial run.
func (a *activation) loadRun(event mongostore.OutboxEntry) error {
	a.event = event
	a.initial = new(run)
	v := &a.view
	var isHandedOver bool
	if v.readAt, v.readAtSystemTime, isHandedOver = a.leases.LoadHandedOver(a.ctx, event.ExecutionID, a.initial); !isHandedOver {
		v.readAt = a.now()
		v.readAtSystemTime = time.Now()
		return a.runs.Load(a.ctx, event.ExecutionID, a.initial) // read from the database: the copy that Store.Update caches may predate a Cancel
	}
	if a.initial.isAtFirstWakeEvent() && a.isFirstDelivery() { // a queue counts every attempt, so no engine can have stored a checkpoint
		a.history = &runlog.History{ID: a.initial.generationID()}
	}
	return nil
}

// isAtFirstWakeEvent reports whether r's latest commit emitted r's first wake event, either by creating r or by admitting its ticket.
func (r *run) isAtFirstWakeEvent() bool {
	return r.Version == 1 || r.Version == 2 && r.Ticket.Limit != "" && r.Wakeups == 1
}

// loadState reads the checkpoints and restores the state of the calls. It reads them even if event.Attempt is 1, because in older runs a
// shutdown may have reset that count. An apparent first delivery may thus follow completed steps, which must not be repeated.
func (a *activation) loadState() (err error) {
	if a.history == nil {
		if a.history, err = a.checkpoints.ReadHistory(a.ctx, a.generationID(), a.histories.Take(a.generationID())); err != nil {
			return err
		}
	}
	if isNew := a.initial.isAtFirstWakeEvent() && a.clean.beganClean && a.history.Count() == 0; !isNew {
		a.view.wasReadBeforeCheckpoints = true
	}
	a.restoreStateFromRun()
	return nil
}

func (a *activation) restoreStateFromRun() {
	a.labels = maps.Clone(a.initial.Labels)
	a.calls.restore(a.initial.Calls, a.history)
	a.usedNames = make(map[string]bool, a.history.Count())
	a.attempts = attemptLog{activation: a, failed: a.initial.FailedAttempts}
	a.stream = a.streams.NewWriter(a, a.generationID(), a.initial.Stream, a.beganAt, a.clean.beganClean)
}

// execute calls the run's function, and then undoes its actions if necessary. It waits until that work has ended or stopped.
func (a *activation) execute() outcome {
	err := cmp.Or(a.checkUnresolvedSteps(), a.check.bug, a.checkRegistrations(), a.checkOpenActions())
	if err != nil {
		a.Fail(err)
		return outcome{}
	}
	if a.initial.IsUndoing() {
		return a.runRootBranch((*Context).undoActions)
	}
	o := a.runRootBranch(func(root *Context) outcome {
		root.log.setMode(a.logModeAtStart())
		result, err := a.workflowsByName[a.initial.DefinitionID](root, a.initial.Input)
		root.log.writeUndecided()
		root.checkVersionOnFirstCall()
		root.blockIfCallIsAhead()
		a.locked(a.publisher.releaseLocked)
		return root.newOutcome(result, err)
	})
	if !o.returned || !a.history.HasActions() || a.isDryRun() && a.dryRun.precedesReplay {
		return o
	}
	return a.runRootBranch(func(root *Context) outcome { return root.resolveOpenActions(o) })
}

// runRootBranch calls fn in a new goroutine, and waits until it has returned or stopped.
func (a *activation) runRootBranch(fn func(*Context) outcome) (o outcome) {
	root := &Context{activation: a, branchState: branchState{cancelGuard: newCancelGuard(a.clean.beganClean, a.initial.InheritedCancel)}}
	var wg sync.WaitGroup
	var returned bool
	wg.Go(func() {
		wait.GrowStack()
		returned = root.runBranch(func() { o = fn(root) })
	})
	wg.Wait()
	o.returned = returned
	return o
}

// checkRegistrations returns a bugError if this engine has not registered the run's workflow, or an action that may still need undoing. An
// engine that lacks such an action must not call the workflow function, because it could not undo the action if the function failed.
func (a *activation) checkRegistrations() error {
	if a.workflowsByName[a.initial.DefinitionID] == nil && !a.initial.IsUndoing() {
		return newerCodeBugf("workflow %q is not registered in this engine", a.initial.DefinitionID)
	}
	return a.checkActionsAreRegistered(a.initial.IsUndoing())
}

const goexitMessage = "the workflow called runtime.Goexit"

// unwindingCause describes the panic or Goexit that is unwinding the caller's stack, or returns "" if there is none. It cannot use recover,
// which works only when a deferred function calls it directly, so it inspects the stack.
func unwindingCause() string {
	var pcs [64]uintptr
	stack := pcs[:runtime.Callers(2, pcs[:])]
	for i, pc := range stack {
		switch callerName(pc) {
		case "runtime.Goexit":
			return goexitMessage
		case "runtime.gopanic":
			return "panic at " + firstSiteOutsideRuntime(slices.Clone(stack[i:]))
		}
	}
	return ""
}

// callerNames caches the results of callerName, because unwindingCause inspects the stack for every Step, Sleep or similar call.
var callerNames sync.Map

func callerName(returnAddress uintptr) string {
	name, ok := callerNames.Load(returnAddress)
	if !ok {
		name = runtime.FuncForPC(returnAddress - 1).Name()
		callerNames.Store(returnAddress, name)
	}
	return name.(string)
}

func firstSiteOutsideRuntime(stack []uintptr) string {
	for frames := runtime.CallersFrames(stack); ; {
		if frame, more := frames.Next(); !more || !strings.HasPrefix(frame.Function, "runtime.") {
			return fmt.Sprintf("%s:%d", filepath.Base(frame.File), frame.Line)
		}
	}
}
