package flow

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/wait"
)

// activation is one replay of a run's function, from its wake event until all branches have returned or stopped.
// One commit then stores the outcome and acks the event, so the event's lease fences that commit.
type activation struct {
	*Engine
	ctx      context.Context // ends with the lease, or StopTimeout after a shutdown began
	stopping <-chan struct{} // closed when a shutdown begins
	event    mongostore.OutboxEntry
	id       generationID
	initial  *run // as first loaded; never changed
	began    time.Time
	// windingDown is closed by windDown, after which no branch begins an attempt or waits for a backoff.
	windingDown chan struct{}
	windDown    func()

	readMu           sync.Mutex // held during a reload, which the branches share
	latest           *run       // the latest read; replaced, never changed
	readAt           time.Time  // when that read began, by Config.Clock
	readAtSystemTime time.Time

	stateMu         sync.Mutex
	replayed        map[string]*checkpoint // by name; constant
	usedNames       map[string]bool
	calls           map[string]callState
	awaitedChildren []Pending
	consumedSignals map[int64]bool
	labels          map[string]string
	lastSeq         int
	madeProgress    bool  // a call has a new checkpoint
	mustYield       bool  // a branch stopped although it could have continued
	failure         error // the first bug or other reason that stops all branches
	workingBranches int   // branches that have not ended, and wait neither for branches nor for a long backoff

	nextGenerationCalls map[string]callState // stored by ContinueAsNew; only a schedule has any
}

// bugError blocks a run until a deploy fixes the cause.
type bugError struct {
	message    string
	maxBackoff time.Duration
}

func (e *bugError) Error() string { return e.message }

const (
	maxBugBackoff             = time.Minute
	maxUnknownWorkflowBackoff = 10 * time.Second // during a deploy, another engine already has the workflow
)

func bugf(format string, args ...any) error {
	return &bugError{fmt.Sprintf(format, args...), maxBugBackoff}
}

var errRunEnded = errors.New("the run was terminated or deleted")

// activate handles a wake event. An error makes the relay deliver the event again.
func (e *Engine) activate(ctx context.Context, event mongostore.OutboxEntry) error {
	a := &activation{Engine: e, ctx: ctx, event: event, began: time.Now(), workingBranches: 1, windingDown: make(chan struct{})}
	e.executing.Store(event.ExecutionID, a)
	defer e.executing.CompareAndDelete(event.ExecutionID, a)
	a.stopping, _ = ctx.Value(stoppingKey{}).(<-chan struct{})
	a.windDown = sync.OnceFunc(func() { close(a.windingDown) })
	a.initial, a.readAt, a.readAtSystemTime = new(run), e.now(), time.Now()
	if err := e.runs.Load(ctx, event.ExecutionID, a.initial); err != nil { // Update could use a cached, outdated snapshot
		return err
	}
	if a.initial.Status != statusRunning { // a commit drops the event, because it fails if the read was outdated
		_, err := e.runs.Commit(ctx, a.initial, mongostore.Changes{Acks: []mongostore.Entry{event}})
		return err
	}
	a.id, a.latest = a.initial.generationID(), a.initial
	if err := a.loadState(); err != nil {
		return err
	}
	return a.commit(a.execute())
}

// loadState reads the checkpoints even on a first attempt, because a shutdown resets the event's attempt count.
func (a *activation) loadState() error {
	checkpoints, err := a.checkpoints.read(a.ctx, a.id)
	if err != nil {
		return err
	}
	if err := a.checkpoints.awaitJournaled(a.ctx, a.id, checkpoints); err != nil {
		return err
	}
	a.replayed, a.usedNames = make(map[string]*checkpoint, len(checkpoints)), make(map[string]bool, len(checkpoints))
	a.calls, a.consumedSignals, a.labels = map[string]callState{}, map[int64]bool{}, maps.Clone(a.initial.Labels)
	for _, cp := range checkpoints {
		a.replayed[cp.name], a.consumedSignals[cp.signal], a.lastSeq = cp, true, max(a.lastSeq, cp.seq)
	}
	for name, call := range a.initial.Calls {
		if call.Pending = false; a.replayed[name] == nil {
			a.calls[name] = call
		}
	}
	return nil
}

// execute calls the run's function in a new goroutine, and waits until it has returned or stopped.
func (a *activation) execute() (o outcome) {
	def := a.definitions[a.initial.DefinitionID]
	if def == nil || def.execute == nil {
		a.fail(&bugError{fmt.Sprintf("workflow %q is not registered in this engine", a.initial.DefinitionID), maxUnknownWorkflowBackoff})
		return o
	}
	root := &Context{activation: a, branchState: branchState{mayCancelStep: a.initial.InheritedCancel}}
	var wg sync.WaitGroup
	var returned bool
	wg.Go(func() {
		returned = root.runBranch(func() {
			result, err := def.execute(root, a.initial.Input)
			o = root.newOutcome(result, err)
		})
	})
	wg.Wait()
	o.returned = returned
	return o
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

// hasFailed reports whether a failure was recorded, and records the end of the lease as one.
func (a *activation) hasFailed() bool {
	if a.ctx.Err() != nil {
		a.fail(context.Cause(a.ctx))
	}
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	return a.failure != nil
}

func (a *activation) isStopping() bool { return isClosed(a.stopping) }

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// defaultTimeSlice ends an activation of many steps or attempts, so that it stores its labels and attempt counts, and is
// not reported as stuck.
const defaultTimeSlice = time.Minute

func (a *activation) isPastTimeSlice() bool { return time.Since(a.began) > a.timeSlice }

// shouldYield reports whether the activation should end now and leave the next step to a new one.
func (a *activation) shouldYield(isOnlyBranch bool) bool {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	// The relay dead-letters an event after ten crashes, and cannot see checkpoints. A new event resets the count.
	followsCrash := a.event.Attempt > 1
	return a.isStopping() || a.madeProgress && (followsCrash || isOnlyBranch && a.isPastTimeSlice())
}

func (a *activation) addWorkingBranches(n int) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if a.workingBranches += n; a.workingBranches == 0 {
		a.windDown()
	}
}

// maxSnapshotAge limits how long an activation can overlook Cancel, Terminate or a signal between its calls.
const maxSnapshotAge = time.Second

// snapshot returns the run, which the caller must not change. It reads the run again if the last read is old, or
// began before notBefore.
func (a *activation) snapshot(notBefore time.Time) (*run, error) {
	a.readMu.Lock()
	defer a.readMu.Unlock()
	now := a.now()
	if !a.readAt.Before(notBefore) && now.Sub(a.readAt) <= maxSnapshotAge && time.Since(a.readAtSystemTime) <= maxSnapshotAge {
		return a.latest, nil
	}
	began := time.Now()
	r, err := a.reload()
	if err != nil {
		return nil, err
	}
	a.latest, a.readAt, a.readAtSystemTime = r, now, began
	return r, nil
}

func (a *activation) reload() (*run, error) {
	r := new(run)
	err := a.runs.Load(a.ctx, a.id.run, r)
	if errors.Is(err, mongostore.ErrNotFound) || err == nil && !r.isAt(a.id.generation) {
		return nil, errRunEnded
	}
	if err == nil && r.isSuspended() { // another activation has committed
		a.windDown()
	}
	return r, err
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

// stamp completes a new checkpoint for a call that was first reached at since.
func (a *activation) stamp(cp *checkpoint, since time.Time) *checkpoint {
	cp.at, cp.seq = a.now(), a.reserveSeqs(1)
	cp.duration = max(cp.at.Sub(since), 0)
	return cp
}

// recordStored notes that a call without a replayed checkpoint now has a durable one.
func (a *activation) recordStored(cp *checkpoint) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	a.madeProgress, a.consumedSignals[cp.signal] = true, true
	delete(a.calls, cp.name)
}

const (
	insertTimeout             = 30 * time.Second // outlasts a failover
	insertTimeoutWhenStopping = time.Second
)

// insertContext returns the ctx for storing a checkpoint. It outlasts the lease, because a result that is stored
// late still keeps the next activation from repeating the step.
func (a *activation) insertContext() (context.Context, context.CancelFunc) {
	if a.ctx.Err() != nil && a.isStopping() {
		return context.WithTimeout(context.WithoutCancel(a.ctx), insertTimeoutWhenStopping)
	}
	detached, release := wait.Detach(a.ctx)
	ctx, cancel := context.WithCancel(detached)
	timer := time.AfterFunc(insertTimeout, cancel) // a deadline would replace Config.OpTimeout for each command
	return ctx, func() { timer.Stop(); cancel(); release() }
}
