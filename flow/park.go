package flow

import "time"

// A branch that must wait is parked: it stays in memory while another branch works. Once none works, the activation winds
// down, the parked branches stop, and the run is suspended. If the working branches make no progress, the watcher evicts
// the parked ones: it stops them early, in case they hold a lock.

// branchCounts is guarded by activation.stateMu.
type branchCounts struct {
	working   int // branches that have not ended, and are neither parked nor waiting for branches
	retrying  int // working branches that are only retrying a failing step, past the time slice
	parked    int
	inCalls   int              // working branches that are inside a call
	callCount int              // grows with each call, and so shows whether the function makes progress
	changed   chan struct{}    // closed by wakeParked; nil until a branch asks for it
	evicted   [2]chan struct{} // by parkReason; closed by evictParked; nil until a branch parks
	// evictedUntil is the earliest deadline of the branches that were evicted, or zero.
	evictedUntil time.Time
	// attemptsBeforeEviction counts the running attempts that began before any branch was evicted.
	attemptsBeforeEviction  int
	hasAttemptSinceEviction bool // an attempt has begun or ended since the eviction
}

type parkReason int

const (
	parkedInWait    parkReason = iota
	parkedInBackoff            // or for a slot
)

// countAttempt notes that an attempt runs until end is called.
func (a *activation) countAttempt() (end func()) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if isClosed(a.evicted[parkedInWait]) {
		a.hasAttemptSinceEviction = true
		return func() {}
	}
	a.attemptsBeforeEviction++
	return func() {
		a.locked(func() {
			a.attemptsBeforeEviction--
			a.hasAttemptSinceEviction = isClosed(a.evicted[parkedInWait])
		})
	}
}

func (a *activation) addWorkingBranches(n int) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if a.working += n; a.working == 0 {
		a.windDown()
	}
}

// countCalls notes that a working branch has entered or left a call.
func (a *activation) countCalls(n int) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	a.inCalls += n
	a.callCount++
}

// nextChange returns a channel that is closed when parked branches should check their conditions again. Get it before
// checking them, or a change can be missed.
func (a *activation) nextChange() <-chan struct{} {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	return channelAt(&a.changed)
}

func (a *activation) wakeParked() {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if a.changed != nil {
		close(a.changed)
		a.changed = nil
	}
}

// evictParked stops the branches that are parked for the given reason, now or later. That runs their deferred functions.
func (a *activation) evictParked(reason parkReason) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if !isClosed(channelAt(&a.evicted[reason])) {
		close(a.evicted[reason])
	}
}

func channelAt(c *chan struct{}) chan struct{} {
	if *c == nil {
		*c = make(chan struct{})
	}
	return *c
}

// park waits for a change or until the given time, which may be zero. It reports false if the branch must stop instead.
func (c *Context) park(changed <-chan struct{}, until time.Time) (continues bool) {
	return c.parkFor(parkedInWait, changed, until)
}

func (c *Context) parkFor(reason parkReason, changed <-chan struct{}, until time.Time) (continues bool) {
	a := c.activation
	var evicted <-chan struct{}
	a.locked(func() {
		c.countAsParked(1)
		if evicted = channelAt(&a.evicted[reason]); a.working == 0 {
			a.windDown()
		}
	})
	defer a.locked(func() {
		c.countAsParked(-1)
		continues = continues && !isClosed(a.windingDown)
		if !continues {
			a.evictedUntil = earlier(a.evictedUntil, until)
		}
	})
	return a.awaitChange(changed, evicted, until)
}

func (c *Context) countAsParked(n int) {
	a := c.activation
	a.parked, a.working, a.inCalls = a.parked+n, a.working-n, a.inCalls-n
	if c.isRetrying {
		a.retrying -= n
	}
}

// awaitChange reports false if the branch must stop. evicted may be nil.
func (a *activation) awaitChange(changed, evicted <-chan struct{}, until time.Time) (continues bool) {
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
	case <-a.windingDown:
	case <-a.stopping:
	case <-a.ctx.Done():
	}
	return false
}

func (c *Context) setRetrying(isRetrying bool) {
	a := c.activation
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	switch {
	case isRetrying && !c.isRetrying:
		a.retrying++
	case !isRetrying && c.isRetrying:
		a.retrying--
	}
	c.isRetrying = isRetrying
}

// allBranchesOnlyRetry reports whether the run holds its worker only to retry failing steps.
func (a *activation) allBranchesOnlyRetry() bool {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	return a.retrying == a.working
}
