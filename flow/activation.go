package flow

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/runlog"
	"github.com/execstore/mongostore/internal/runner"
	"github.com/execstore/mongostore/internal/wait"
)

// activation is one replay of a run's function, from its wake event until all branches have returned or stopped. One
// commit then stores the outcome and acks the event. That commit fails if the event's lease was lost.
type activation struct {
	*Engine
	ctx      context.Context // ends with the lease, or StopTimeout after a shutdown began
	stopping <-chan struct{} // closed when a shutdown begins
	event    mongostore.OutboxEntry
	id       generationID
	initial  *run // as first loaded; never changed
	history  *runlog.History
	began    time.Time
	// beganClean means that no earlier activation has left an attempt without a stored outcome.
	beganClean bool
	// windingDown is closed by windDown, after which no branch begins an attempt or waits in memory.
	windingDown chan struct{}
	windDown    func()
	dry         *dryRun // nil unless this activation is a dry run

	pipeline pipeline
	stream   *runlog.Writer

	readingChildren      sync.Mutex
	cancellingChildren   sync.Mutex
	hasCancelledChildren atomic.Bool
	hasAttachedChild     atomic.Bool

	view                   runView
	hasResetCrashCount     bool // guarded by view.mu
	mayHaveResetCrashCount bool // likewise; also set if the commit's reply was lost

	stateMu sync.Mutex
	branchCounts
	signalState
	position
	ticketChanges
	interruptions
	attemptLog
	keeper             *keeper // nil until a ticket changes, a branch waits for a slot or an interruptible step begins
	hasStoppedKeeper   bool
	lookahead          *lookahead // nil unless the run was cancelled before the activation began
	calls              map[string]callState
	awaitedChildren    map[string]awaitedChild       // by checkpoint name
	childWaits         map[string]int                // by run ID: the calls of Child.Wait
	maps               map[string]runformat.MapState // by call; zero once all items have begun
	seenRetryRequests  map[string]int64              // by checkpoint name: the value of run.RetryRequests that last ended a backoff
	labels             map[string]string
	transactionSlots   chan struct{} // nil until the first transaction
	lastSeq            int
	unresolvedAttempts int   // attempts that have begun and have no recorded outcome
	isInDoubt          bool  // a branch stopped before a step that another process may have begun
	madeProgress       bool  // a call has a new checkpoint
	mustYield          bool  // a branch stopped although it could have continued
	failure            error // the first bug or other reason that stops all branches

	nextGenerationCalls map[string]callState // stored by ContinueAsNew; only a schedule has any
}

// bugError blocks a run until a deploy fixes the cause.
type bugError struct {
	message        string
	needsNewerCode bool // during a deploy, another engine already has that code
}

func (e *bugError) Error() string { return e.message }

func (e *bugError) maxBackoff() time.Duration {
	if e.needsNewerCode {
		return 10 * time.Second
	}
	return time.Minute
}

func bugf(format string, args ...any) error {
	return &bugError{message: fmt.Sprintf(format, args...)}
}

func (e *Engine) newActivation(ctx context.Context) *activation {
	a := &activation{Engine: e, ctx: ctx, began: time.Now(), windingDown: make(chan struct{}), branchCounts: branchCounts{working: 1}}
	a.stopping, _ = ctx.Value(stoppingKey{}).(<-chan struct{})
	a.windDown = sync.OnceFunc(func() { close(a.windingDown) })
	return a
}

// activate handles a wake event. An error makes the relay deliver the event again.
func (e *Engine) activate(ctx context.Context, event mongostore.OutboxEntry) error {
	a := e.newActivation(ctx)
	e.executing.Store(event.ExecutionID, a)
	defer e.executing.CompareAndDelete(event.ExecutionID, a)
	if err := a.loadRun(event); err != nil {
		return err
	}
	if a.initial.Status != runformat.Running {
		return e.dropEvent(ctx, a.initial, event)
	}
	if a.initial.HasOldTickets {
		return a.startAgain()
	}
	if a.initial.lacksSlot() {
		return a.requeue()
	}
	a.id, a.view.latest = a.initial.generationID(), a.initial
	a.beganClean = a.initial.isClean() && a.followsAttempt(0)
	if err := a.loadState(); err != nil {
		return unlessRunEnded(err)
	}
	if a.isPremature() {
		return a.startAgain()
	}
	if err := a.cancelIfStray(); err != nil {
		return unlessRunEnded(err)
	}
	if a.initial.Cancel && a.unreachedCount() > 0 {
		a.lookahead = a.lookAhead()
	}
	err := a.executeAndCommit()
	if a.cancelStrayChildren(err); err == nil {
		return nil
	}
	if ctx.Err() != nil {
		err = mongostore.RetryAfter(0, err) // another engine may continue at once
	}
	return runner.Counted(err) // so that the next activation does not begin clean
}

// followsAttempt reports whether the wake event is known to have had exactly n attempts before this one. That is never known of
// a former dead letter, because a requeue restarts the count.
func (a *activation) followsAttempt(n int) bool {
	return a.event.Attempt == n+1 && !a.leases.WasBuried(a.event)
}

func (a *activation) executeAndCommit() error {
	if len(a.initial.Tickets) > 0 {
		if err := a.beginWithTickets(); err != nil {
			return unlessRunEnded(err)
		}
	}
	if _, err := a.enforceStop(a.latest()); err != nil {
		a.stopKeeper()
		return unlessRunEnded(err)
	}
	stopWatching := a.watch()
	o := a.execute()
	stopWatching()
	a.stopKeeper()
	if err := a.closePipeline(); err != nil {
		return err
	}
	if err := a.cancelChildrenAfter(o); err != nil {
		return err
	}
	if err := a.closeStream(o); err != nil {
		return err
	}
	return a.commit(o)
}

// dropEvent acks an event that r no longer needs. It acks by committing r, so that it fails if r was a stale read.
func (q *queue) dropEvent(ctx context.Context, r *run, event mongostore.OutboxEntry) error {
	r.setCleanVersion(r.isClean())
	_, err := q.runs.Commit(ctx, r, mongostore.Changes{Acks: []mongostore.Entry{event}})
	return err
}

func (a *activation) hasWorkflow() bool {
	def := a.definitions[a.initial.DefinitionID]
	return def != nil && def.execute != nil
}

// execute calls the run's function in a new goroutine, and waits until it has returned or stopped.
func (a *activation) execute() (o outcome) {
	if !a.hasWorkflow() {
		a.fail(&bugError{fmt.Sprintf("workflow %q is not registered in this engine", a.initial.DefinitionID), true})
		return o
	}
	root := &Context{activation: a, branchState: branchState{cancelGuard: newCancelGuard(a.beganClean, a.initial.InheritedCancel)}}
	var wg sync.WaitGroup
	var returned bool
	wg.Go(func() {
		growStack()
		returned = root.runBranch(func() {
			result, err := a.definitions[a.initial.DefinitionID].execute(root, a.initial.Input)
			root.checkFirstCall()
			o = root.newOutcome(result, err)
		})
	})
	wg.Wait()
	o.returned = returned
	return o
}

// locked calls fn with stateMu held.
func (a *activation) locked(fn func()) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	fn()
}

// fail makes every branch stop before its next call. Only the first cause is kept.
func (a *activation) fail(cause error) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if a.failure == nil {
		a.failure = cause
	}
	a.windDown()
}

// hasFailed reports whether the activation has failed. If a.ctx has ended, it first records that as the failure.
func (a *activation) hasFailed() bool {
	if a.ctx.Err() != nil {
		a.fail(context.Cause(a.ctx))
	}
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	return a.failure != nil
}

func (a *activation) isStopping() bool { return isClosed(a.stopping) }

// isPastStopTimeout reports whether a shutdown has ended a.ctx. The activation then still holds its lease.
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

// callStateOrNew returns the state of a call that has no checkpoint, and whether the call was never reached before.
func (a *activation) callStateOrNew(name string) (call callState, isNew bool) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	call, ok := a.calls[name]
	if !ok {
		call.Since = a.now()
	}
	return call, !ok
}

// setPending records a call's deadline or retry state for the commit.
func (a *activation) setPending(name string, call callState) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	call.Pending = true
	a.calls[name] = call
}

// reserveSeqs returns the last of n new values for checkpoint.seq.
func (a *activation) reserveSeqs(n int) int {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	a.lastSeq += n
	return a.lastSeq
}

// recordStored records that a call, which had no checkpoint when the replay reached it, now has a durable or queued one.
func (a *activation) recordStored(cp *checkpoint) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if _, isAwaited := a.awaitedChildren[cp.Name]; a.history.Add(cp) || isAwaited { // several calls may wait for one child
		a.reachedCount++
	}
	a.madeProgress = true
	delete(a.calls, cp.Name)
	delete(a.awaitedChildren, cp.Name)
}

const writeTimeoutWhenStopping = time.Second

// writeContext returns the ctx for storing an outcome. It outlasts the lease and StopTimeout, because an outcome
// that is stored late still keeps the next activation from repeating the step. Config.OpTimeout limits each command.
func (a *activation) writeContext() (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(a.ctx))
	untilStopped, release := wait.Detach(a.ctx)
	stop := context.AfterFunc(untilStopped, func() { time.AfterFunc(writeTimeoutWhenStopping+a.extraWriteTime, cancel) })
	return ctx, func() { stop(); release(); cancel() }
}
