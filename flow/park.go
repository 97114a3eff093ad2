package flow

import (
	"context"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
)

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
	changed         chan struct{}    // closed by wakeParked; nil until a branch asks for it
	evictedByReason [2]chan struct{} // indexed by parkReason, and closed by evictParked; nil until a branch parks
	hasYielded      bool             // a branch stopped although it could have continued
}

// branchActivity holds the counters of a branchSet. The watcher (watch.go) reads a copy to decide when to evict or restart branches.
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
	hasAttemptSinceEviction bool // an attempt has begun or ended since the branches in a wait were evicted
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

// trackAttemptForEviction counts a step's attempt until end is called. Evicted branches restart only after earlier attempts have ended.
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
	if b.working += n; b.working == 0 {
		b.windDown()
	}
}

// addBranchesInsideCalls notes that a working branch has entered or left a call.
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

// park parks the branch until changed is closed or the deadline until, if any, has come. It reports false if the branch must stop instead.
func (c *Context) park(reason parkReason, changed <-chan struct{}, until time.Time) (continues bool) {
	a := c.activation
	var evicted <-chan struct{}
	a.locked(func() {
		c.countAsParked(1)
		if evicted = getOrMakeChannel(&a.branches.evictedByReason[reason]); a.branches.working == 0 {
			a.branches.windDown()
		}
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

// awaitChange blocks until changed is closed or the deadline, if any, comes. It reports false if the branch must stop. evicted may be nil.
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
	b.parked, b.working, b.insideCalls = b.parked+n, b.working-n, b.insideCalls-n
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
