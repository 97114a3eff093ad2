package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// Parallel runs each branch in its own goroutine, waits for all of them, and joins their errors in order. A branch
// must use the Context that it is given. Names are unique across all branches. Branches run on every replay, so they
// may set variables of the function, but must not depend on each other's timing.
//
// A branch that waits stays in memory while another one works, and continues at its deadline,
// signal or child's result. The run is suspended once all branches wait.
//
// A call with more than 50,000 branches begins none, and blocks the run until a deploy lowers the number.
func Parallel(c *Context, branches ...func(*Context) error) error {
	c.beginCall()
	defer c.endCall()
	for i, branch := range branches {
		if branch == nil {
			c.blockIfInvalid("Parallel", invalid(fmt.Sprintf("branches[%d]", i), "must not be nil"))
		}
	}
	c.checkBranchCount("Parallel", "branches", len(branches))
	return c.runBranches(len(branches), func(branch *Context, i int) error { return branches[i](branch) })
}

// ForEach calls fn for each item, in a Parallel of at most limit branches. Branch j takes the items j, j+limit and so
// on, until its first error, so a slow item delays the later items of its branch. Map avoids that. limit must be positive.
// The rules for the names of calls, the order of items and their number are those of Map.
func ForEach[T any](c *Context, items []T, limit int, fn func(c *Context, i int, item T) error) error {
	c.beginCall()
	defer c.endCall()
	if limit < 1 {
		c.blockIfInvalid("ForEach", invalid("limit", fmt.Sprintf("must be positive, got %d", limit)))
	}
	if fn == nil {
		c.blockIfInvalid("ForEach", invalid("fn", "must not be nil"))
	}
	limit = min(limit, len(items))
	c.checkBranchCount("ForEach", "limit", limit)
	hashed := hashItems(c, items)
	return c.runBranches(limit, func(branch *Context, first int) error {
		for i := first; i < len(items); i += limit {
			branch.items = c.itemsWith(hashed[i])
			if err := fn(branch, i, items[i]); err != nil {
				return err
			}
		}
		return nil
	})
}

// maxBranches limits the branches that one call runs at once. Each has a goroutine, and one that waits also takes space in the run's
// document. Nested calls are not added up, because their sum would depend on the timing of a replay.
const maxBranches = 50_000

// checkBranchCount blocks the run if n exceeds maxBranches. Returning an error instead would make the function fail and undo its actions,
// although a deploy can let it continue.
func (c *Context) checkBranchCount(call, argument string, n int) {
	if n > maxBranches {
		const reason = "would run %d branches at once, but the maximum is %d; use fewer at a time, or divide the work among children"
		c.blockIfInvalid(call, invalid(argument, fmt.Sprintf(reason, n, maxBranches)))
	}
}

func (c *Context) runBranches(n int, body func(branch *Context, i int) error) error {
	if n == 0 {
		return nil
	}
	branches := make([]*Context, n)
	errs := make([]error, n)
	returned := make([]bool, n)
	var wg sync.WaitGroup
	var ended atomic.Int64
	c.activation.branches.addWorking(n - 1) // n-1, because the caller stops working while its n branches do
	c.activation.branches.addBranchesInsideCalls(-1)
	defer c.activation.branches.addBranchesInsideCalls(1)
	for i := range branches {
		branches[i] = c.newBranch(i)
		wg.Go(func() {
			defer func() {
				if ended.Add(1) < int64(n) {
					c.activation.branches.addWorking(-1)
				}
			}()
			returned[i] = branches[i].runBranch(func() { errs[i] = body(branches[i], i) })
		})
	}
	wg.Wait()
	c.joinBranches(branches, !slices.Contains(returned, false))
	return errors.Join(errs...)
}

// newBranch returns a Context for the branch with the given index in the Parallel, ForEach or Map that c is executing.
func (c *Context) newBranch(index int) *Context {
	inherited := c.branchState
	inherited.signalWaitCounts = maps.Clone(c.signalWaitCounts)
	inherited.resumableFailures = nil
	inherited.passedActions = nil
	branch := &Context{activation: c.activation, branchState: inherited, path: c.pathOfBranch(index), hasMadeCall: true, mapItem: c.mapItem}
	branch.items = c.items
	branch.log.inherit(&c.log)
	return branch
}

func (c *Context) pathOfBranch(index int) branchPath {
	return c.path + branchPath(strconv.Itoa(c.parallelCallCount)+"."+strconv.Itoa(index)+"/")
}

// joinBranches merges the states of the ended branches into their parent c. If a branch has stopped instead of returning, c stops too.
func (c *Context) joinBranches(branches []*Context, allReturned bool) {
	c.parallelCallCount++
	c.cancelGuard.beganJoin()
	if !allReturned || c.stopped.Load() {
		c.stop()
	}
	for _, branch := range branches {
		c.join(branch.branchState)
	}
	c.log.join(branches)
}

// join merges the state of a returned branch into s. For each signal, it takes the higher count of waits. At most one branch can have
// raised that count, because waits in two branches would get the same checkpoint name, which blocks the run.
func (s *branchState) join(branch branchState) {
	s.cancelGuard.joinedBranch(branch.cancelGuard)
	s.pipelinedStepCount = max(s.pipelinedStepCount, branch.pipelinedStepCount)
	s.sawCancel = s.sawCancel || branch.sawCancel
	s.passedActions = append(s.passedActions, branch.passedActions...)
	for name, waits := range branch.signalWaitCounts {
		s.signalWaitCounts = withKey(s.signalWaitCounts, name, max(s.signalWaitCounts[name], waits))
	}
	for failure, call := range branch.resumableFailures {
		s.resumableFailures = withKey(s.resumableFailures, failure, call)
	}
}

// branchPath identifies a branch. It has one "<call>.<branch>/" for each enclosing Parallel, ForEach or Map, so "0.2/" is the third branch
// of the first such call. The function itself has an empty path.
type branchPath string

// isConcurrentWith reports whether the paths lead into different branches of one Parallel.
func (p branchPath) isConcurrentWith(other branchPath) bool {
	for i := range min(len(p), len(other)) {
		if p[i] != other[i] {
			return strings.Count(string(p[:i]), ".") > strings.Count(string(p[:i]), "/") // they differ in a branch, and not in a call
		}
	}
	return false
}

// A branch that must wait is parked: its goroutine stays while another branch works. Once no branch works, the parked branches stop, and
// the run is suspended. A parked branch may hold a user's mutex that a working branch needs. So if the working branches make no progress,
// the watcher evicts the parked ones, that is, stops them early, which runs their deferred unlocks.

// branchSet tracks which branches of an activation work and which are parked, and tells them when to continue or stop.
type branchSet struct {
	shutdownBegun <-chan struct{} // closed when a shutdown begins
	// windingDown is closed by windDown, after which no branch begins an attempt or waits in memory.
	windingDown chan struct{}
	windDown    func()

	mu *sync.Mutex // points to activation.stateMu, which guards the fields below
	branchActivity
	changed         chan struct{}    // closed by wakeParked; nil until the next nextChangeChannel
	evictedByReason [2]chan struct{} // indexed by parkReason, and closed by evictParked; nil until a branch parks
	hasYielded      bool             // a branch stopped although it could have continued
}

// branchActivity holds the counters of a branchSet. The watcher reads a copy to decide when to evict or restart branches.
type branchActivity struct {
	working               int // branches that have not ended, and are neither parked nor waiting in Parallel or Map
	retryingPastTimeSlice int // working branches that are still retrying a failing step although the time slice is over
	parked                int
	insideCalls           int // working branches that are inside a call
	callEntriesAndExits   int // grows with each call, and so shows whether the function makes progress
	// earliestEvictedDeadline is the earliest deadline of the branches that were evicted, or zero.
	earliestEvictedDeadline time.Time
	// attemptsBeforeEviction counts the running attempts that began before any branch was evicted.
	attemptsBeforeEviction  int
	hasAttemptSinceEviction bool // an attempt has begun or ended since evictParked(parkedInWait)
}

type parkReason int

const (
	parkedInWait           parkReason = iota
	parkedForBackoffOrSlot            // the branch waits to retry a step, or waits for a slot of a limit
)

func newBranchSet(ctx context.Context, stateMu *sync.Mutex) branchSet {
	windingDown := make(chan struct{})
	b := branchSet{mu: stateMu, windingDown: windingDown, windDown: sync.OnceFunc(func() { close(windingDown) })}
	b.shutdownBegun, _ = ctx.Value(shutdownContextKey{}).(<-chan struct{})
	b.working = 1
	return b
}

func (b *branchSet) hasShutdownBegun() bool { return isClosed(b.shutdownBegun) }

// trackAttemptForEviction counts a step's attempt as running until the caller calls end. The watcher restarts evicted branches only after
// the attempts that began before the eviction have ended.
func (b *branchSet) trackAttemptForEviction() (end func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if isClosed(b.evictedByReason[parkedInWait]) {
		b.hasAttemptSinceEviction = true
		return func() {}
	}
	b.attemptsBeforeEviction++
	return func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.attemptsBeforeEviction--
		b.hasAttemptSinceEviction = isClosed(b.evictedByReason[parkedInWait])
	}
}

func (b *branchSet) addWorking(n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.working += n
	if b.working == 0 {
		b.windDown()
	}
}

// addBranchesInsideCalls notes that a working branch has entered a call (n is 1) or left one (n is -1).
func (b *branchSet) addBranchesInsideCalls(n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.insideCalls += n
	b.callEntriesAndExits++
}

// nextChangeChannel returns a channel that is closed when parked branches should check their conditions again. Get it before
// checking them, or a change can be missed.
func (b *branchSet) nextChangeChannel() <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	return getOrMakeChannel(&b.changed)
}

func (b *branchSet) wakeParked() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.changed != nil {
		close(b.changed)
		b.changed = nil
	}
}

// evictParked stops all branches that are parked for the given reason, or park for it later. That runs their deferred functions.
func (b *branchSet) evictParked(reason parkReason) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !isClosed(getOrMakeChannel(&b.evictedByReason[reason])) {
		close(b.evictedByReason[reason])
	}
}

func getOrMakeChannel(c *chan struct{}) chan struct{} {
	if *c == nil {
		*c = make(chan struct{})
	}
	return *c
}

// park blocks the branch as awaitChange does, and meanwhile counts it as parked instead of working. If no other branch works, the
// activation winds down. park reports false if the branch must stop, because the activation is ending or the watcher has evicted the
// branch.
func (c *Context) park(reason parkReason, changed <-chan struct{}, until time.Time) (continues bool) {
	a := c.activation
	var evicted <-chan struct{}
	a.locked(func() {
		c.countAsParked(1)
		evicted = getOrMakeChannel(&a.branches.evictedByReason[reason])
		if a.branches.working == 0 {
			a.branches.windDown()
		}
		a.syncer.followChangeLocked()
	})
	defer a.locked(func() {
		c.countAsParked(-1)
		continues = continues && !isClosed(a.branches.windingDown)
		if !continues {
			a.branches.earliestEvictedDeadline = wait.EarlierDeadline(a.branches.earliestEvictedDeadline, until)
		}
	})
	return c.awaitChange(changed, evicted, until)
}

// awaitChange blocks until the channel changed is closed or the deadline passes. A zero value for until means no deadline. It reports false
// if the branch must stop instead, because the activation is ending or the channel evicted is closed. That channel may be nil.
func (c *Context) awaitChange(changed, evicted <-chan struct{}, until time.Time) (continues bool) {
	a := c.activation
	var due <-chan time.Time
	if !until.IsZero() {
		timer := time.NewTimer(until.Sub(a.now()))
		defer timer.Stop()
		due = timer.C
	}
	select {
	case <-changed:
		return true
	case <-due:
		return true
	case <-evicted:
	case <-a.branches.windingDown:
	case <-a.branches.shutdownBegun:
	case <-a.ctx.Done():
	}
	return false
}

// areAllOnlyRetrying reports whether every working branch is retrying a failing step after the end of the time slice.
//
// The run is then suspended, so that failing runs do not hold all workers.
func (b *branchSet) areAllOnlyRetrying() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.retryingPastTimeSlice == b.working
}

func (c *Context) countAsParked(n int) {
	b := &c.activation.branches
	b.parked += n
	b.working -= n
	b.insideCalls -= n
	if c.retriesPastTimeSlice {
		b.retryingPastTimeSlice -= n
	}
}

func (c *Context) setRetriesPastTimeSlice(isRetrying bool) {
	b := &c.activation.branches
	b.mu.Lock()
	defer b.mu.Unlock()
	switch {
	case isRetrying && !c.retriesPastTimeSlice:
		b.retryingPastTimeSlice++
	case !isRetrying && c.retriesPastTimeSlice:
		b.retryingPastTimeSlice--
	}
	c.retriesPastTimeSlice = isRetrying
}

// defaultTimeSlice is the time after which an activation ends between two calls, and a new one continues the run. Otherwise a run with
// thousands of steps would keep its worker from other runs, and be reported as stuck.
const defaultTimeSlice = time.Minute

func (a *activation) isPastTimeSlice() bool { return time.Since(a.beganAt) > a.timeSlice }

// yieldIfDue ends the activation before the next call: in a shutdown, after the time slice, or to reset the crash count. Except in a
// shutdown, it never yields while another branch works, because the next activation could not begin until that branch had returned.
func (c *Context) yieldIfDue() {
	a := c.activation
	var mustSave, mustYield bool
	a.locked(func() {
		// A run is dead-lettered after ten crashes without a commit, even if it stored checkpoints between the crashes. So after a crash (Attempt
		// > 1), commit as soon as there is a new checkpoint. That commit resets the crash count.
		mustSave = a.calls.hasNewCheckpoint && a.event.Attempt > 1
		if a.branches.working == 1 && (mustSave || a.calls.hasNewCheckpoint && a.isPastTimeSlice()) {
			a.branches.windDown()
			mustYield = true
		}
	})
	if mustYield || a.branches.hasShutdownBegun() {
		c.yield()
	}
	if mustSave {
		c.stopIf(a.saveProgressUnless(func(*run) bool { return a.view.hasResetCrashCount }))
	}
}

// mayBeginStepOrChild reports whether the branch may begin an attempt or start a child now. If the run or its workflow is paused, it parks
// the branch until the channel changed is closed, and reports false. The caller must then check the run again. If the activation is
// ending, it stops the branch.
func (c *Context) mayBeginStepOrChild(changed <-chan struct{}) bool {
	a := c.activation
	if isClosed(a.branches.windingDown) {
		c.yield()
	}
	isWorkflowPaused, err := a.isWorkflowPaused()
	c.stopIf(err)
	if isWorkflowPaused {
		a.view.isPaused.Store(true) // a later refresh of the view ends this, and wakes the branch
	}
	if a.view.isPaused.Load() {
		if !c.park(parkedInWait, changed, time.Time{}) {
			c.yield()
		}
		return false
	}
	c.yieldIfDue()
	if a.ctx.Err() != nil {
		c.stopIf(context.Cause(a.ctx))
	}
	return true
}

// yield ends the branch, and asks for another activation at once.
func (c *Context) yield() {
	a := c.activation
	a.locked(func() {
		a.branches.hasYielded = true
		if !c.cancelGuard.isAheadOfOtherProcesses() {
			a.clean.notePossibleCrashedAttemptLocked()
		}
	})
	c.stop()
}

// restartActivation is like yield, but also stops the other branches before their next attempts.
func (c *Context) restartActivation() {
	c.activation.branches.windDown()
	c.yield()
}

// startWatcher starts the watcher, a goroutine that does the background work of a long activation until the caller calls stop. For example,
// one branch may execute a slow step while another waits for a signal. The watcher then reads the run twice a second, in case the signal's
// notification is lost. It also enforces the run's deadline, and regularly commits the progress.
func (a *activation) startWatcher() (stop func()) {
	interval := min(max(a.timeSlice/10, 10*time.Millisecond), a.maxWatchInterval)
	quit := make(chan struct{})
	done := make(chan struct{})
	begin := time.AfterFunc(interval, func() {
		defer close(done)
		w := watcher{activation: a, savedAt: a.beganAt, lastProgressAt: a.beganAt}
		var backoff mongox.Backoff
		for !a.hasFailed() {
			err := w.tick()
			if errors.Is(err, runlog.ErrRunEnded) { // after any other error, the next tick tries again
				a.Fail(err)
			}
			select {
			case <-time.After(backoff.Delay(err, interval)):
			case <-quit:
				return
			}
		}
	})
	return func() {
		close(quit)
		if !begin.Stop() {
			<-done
		}
	}
}

type watcher struct {
	*activation
	savedAt, lastProgressAt time.Time
	seenCallCount           int
	branchesWokenAt         time.Time // when the watcher last woke the parked branches, by Config.Clock
	runAtEviction           *run      // the run as it was when parked branches were first evicted; nil until then
	publishedAttempts       []runformat.Attempt
	publishedAt             time.Time // when publishAttempts last tried to store the list of long-running attempts, by Config.Clock
}

const (
	savesPerTimeSlice      = 6
	suspectedDeadlockAfter = 5 * time.Second
)

func (w *watcher) tick() (err error) {
	var counts branchActivity
	var awaitingSlots int
	w.locked(func() {
		counts = w.branches.branchActivity
		awaitingSlots = w.tickets.branchesAwaitingSlots
	})
	if counts.callEntriesAndExits != w.seenCallCount {
		w.lastProgressAt = time.Now()
		w.seenCallCount = counts.callEntriesAndExits
	}
	// Evict the parked branches if the others make no progress, because those may be waiting for a mutex that a parked one holds.
	stillFor := time.Since(w.lastProgressAt)
	stuckAfter := cmp.Or(w.opts.StuckAfter, runner.DefaultStuckAfter)
	isOutsideCalls := counts.insideCalls == 0 && stillFor > suspectedDeadlockAfter
	if counts.parked > 0 && isOutsideCalls || counts.parked > awaitingSlots && stuckAfter > 0 && stillFor > stuckAfter {
		w.runAtEviction = cmp.Or(w.runAtEviction, w.view.latest())
		w.branches.evictParked(parkedInWait)
		// Evict branches that wait for a retry or a slot only if no call is executing. Evicted branches restart in the next activation, so a slow
		// step in another branch would delay them until it returned.
		if isOutsideCalls {
			w.branches.evictParked(parkedForBackoffOrSlot)
		}
	}
	// Only a new activation restarts evicted branches, so end this one once their signal or deadline has come. First let the attempts from
	// before the eviction return, because ending earlier would only stop more branches. Also require that an attempt has run since the
	// eviction, or else a branch that computes for a long time before its step would be restarted forever.
	if counts.hasAttemptSinceEviction && counts.attemptsBeforeEviction == 0 && w.mayEvictedContinue(counts.earliestEvictedDeadline) {
		w.branches.windDown()
	}
	if counts.parked > 0 {
		err = w.refreshForParkedBranches()
	}
	_, stopErr := w.enforceDeadlineAndCancel(w.view.latest())
	err = errors.Join(err, stopErr, w.publishAttempts(), w.saveProgressUnless(w.publisher.isStoredIn))
	if time.Since(w.savedAt) >= w.timeSlice/savesPerTimeSlice {
		err = errors.Join(err, w.saveProgressUnless(w.isProgressStoredIn))
		w.savedAt = time.Now() // count from the end of the save, or slow saves would block the branches constantly
	}
	return err
}

func (w *watcher) mayEvictedContinue(until time.Time) bool {
	r := w.view.latest()
	return r.Wakeups != w.runAtEviction.Wakeups || r.LastSignal != w.runAtEviction.LastSignal || !until.IsZero() && !w.now().Before(until)
}

func (w *watcher) refreshForParkedBranches() error {
	r, err := w.view.refresh()
	if err != nil {
		return err
	}
	// Real timers do not fire when a test advances its clock, so wake the parked branches to check their deadlines.
	if now := w.now(); w.userStore.HasCustomClock() && !now.Equal(w.branchesWokenAt) {
		w.branchesWokenAt = now
		w.branches.wakeParked()
	}
	return w.children.readResults(r.Wakeups)
}
