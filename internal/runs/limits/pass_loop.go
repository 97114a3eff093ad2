package limits

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
)

// passLoop performs one pass after another on a limit, for as long as there is work.
type passLoop struct {
	*Server
	limitName   string
	localNudges <-chan struct{}
	hasLease    bool // false for direct passes

	recentAdmissions    admissionTimes
	admissionGoroutines sync.WaitGroup
	allAdmissionsDone   chan struct{} // signalled when the last admission in flight has ended

	mu                sync.Mutex
	ticketsInFlight   map[string]bool // the IDs of the tickets that background goroutines are admitting
	firstAdmissionErr error
}

const (
	// maxWaitForNextNudge is how long a passLoop of Server.Run continues after a pass. During that time, a nudge from the same
	// process starts the next pass without a new lease or a load of the limit.
	maxWaitForNextNudge = 20 * time.Millisecond
	// maxWaitForAdmissions is how long the next pass waits for earlier admissions to end. Without this bound, one run that a transaction
	// has locked would delay all other tickets of the limit.
	maxWaitForAdmissions = 100 * time.Millisecond
	// maxWaitToBatchNudges is how long the next pass waits for more holders to finish, so that it can refill many slots with one commit. It
	// applies only while slots are reused quickly.
	maxWaitToBatchNudges = 15 * time.Millisecond
)

// errNeedsLease ends the direct passes of a split limit. Its passes write records before their commit, so competing ones would waste much.
var errNeedsLease = errors.New("flow: the passes of a split limit need its lease")

// handleTimer runs a passLoop for the limit whose timer is due. If another process nudges the limit in the meantime, the timer stays due,
// and the relay calls handleTimer again.
func (s *Server) handleTimer(ctx context.Context, timer mongostore.Timer) error {
	nudged, stop := s.limits.interceptNudges(timer.ExecutionID)
	defer stop()
	loop := s.newPassLoop(timer.ExecutionID, nudged)
	loop.hasLease = true
	err := loop.run(ctx)
	if errors.Is(err, mongostore.ErrNotFound) || s.reportIfDamaged(err) {
		return nil
	}
	return err
}

// beginDirectPasses makes this Server perform the passes for the nudges of its process, until end is called. Like the relay, end gives the
// passes in progress stopTimeout to finish, and then cancels them.
func (s *Server) beginDirectPasses(ctx context.Context) (end func()) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	passCtx := wait.WithLimit(ctx, ctx)
	stop := s.limits.passDirectly(func(limit string, nudged <-chan struct{}) error { return s.newPassLoop(limit, nudged).run(passCtx) })
	return func() {
		defer cancel()
		defer time.AfterFunc(stopTimeout, cancel).Stop()
		stop()
	}
}

func (s *Server) newPassLoop(limit string, nudged <-chan struct{}) *passLoop {
	return &passLoop{
		Server: s, limitName: limit, localNudges: nudged, allAdmissionsDone: make(chan struct{}, 1), ticketsInFlight: map[string]bool{},
	}
}

// run performs passes until there is no more work, and waits for their admissions.
func (loop *passLoop) run(ctx context.Context) error {
	err := loop.repeatPasses(mongox.InLibrary(ctx))
	loop.admissionGoroutines.Wait()
	return cmp.Or(err, loop.firstAdmissionErr)
}

func (loop *passLoop) repeatPasses(ctx context.Context) error {
	for l := (*limitState)(nil); ; {
		p, err := loop.runPass(ctx, l)
		// A pass that has neither loaded nor committed the limit cannot know whether another process has changed it.
		wasCurrent := l == nil || p.isLimitCommitted
		if err != nil || !wasCurrent {
			loop.limits.restoreReleased(loop.limitName, p.released)
		}
		switch {
		case errors.Is(err, mongostore.ErrConflict) && loop.hasLease:
		case err != nil:
			return err
		case !p.needsImmediateRepeat && !loop.waitForMoreWork(p) && wasCurrent:
			return nil
		}
		select {
		case <-loop.stopping:
			loop.limits.Nudge(loop.limitName) // this Server is stopping, so ask another one to do the remaining work
			return nil
		default:
		}
		l = nil // without a commit, another process may have changed the limit unnoticed, so reload it
		if p.isLimitCommitted {
			l = p.limit
		}
	}
}

// runPass performs one pass of the limit l. If l is nil, it first loads the limit.
func (loop *passLoop) runPass(ctx context.Context, l *limitState) (p *admissionPass, err error) {
	for len(loop.localNudges) > 0 { // discard the nudges received so far, because this pass serves them all
		<-loop.localNudges
	}
	loop.mu.Lock()
	p = &admissionPass{passLoop: loop, limit: l, ticketsInFlightAtStart: maps.Clone(loop.ticketsInFlight)}
	err = loop.firstAdmissionErr
	loop.mu.Unlock()
	// Take the releases before the load. If the limit is not split then, their holders can no longer move to records.
	p.released = loop.limits.takeReleased(loop.limitName)
	if err == nil && l == nil {
		p.limit, err = loop.limits.loadLimit(ctx, loop.limitName)
	}
	if err == nil && p.limit.IsSplit && !loop.hasLease {
		err = errNeedsLease
	}
	if err != nil || p.limit.Declared == nil {
		return p, err
	}
	p.records = recordStore{set: loop.limits, limit: p.limit, mayWrite: true}
	cached, _ := loop.fullKeys.Load(loop.limitName)
	p.wereFull, _ = cached.(fullKeys)
	return p, p.run(ctx)
}

// waitForMoreWork waits briefly for a reason to perform another pass, and reports whether there is one. It first waits for the admissions
// in flight, because a few large passes cost much less than many small ones.
func (loop *passLoop) waitForMoreWork(last *admissionPass) bool {
	for timeout := time.After(maxWaitForAdmissions); loop.hasAdmissionsInFlight(); {
		select {
		case <-loop.allAdmissionsDone:
		case <-timeout:
			return true
		}
	}
	if last.reachedMaxAdmissions {
		return true
	}
	if !loop.awaitNudges(1, loop.nudgeTimeout) {
		return false
	}
	if holders := len(last.limit.Holders); loop.nudgeTimeout > 0 && loop.recentAdmissions.areSlotsReusedQuickly(holders) {
		loop.awaitNudges(holders-1, maxWaitToBatchNudges)
	}
	return true
}

// awaitNudges reports whether n nudges arrive within the timeout.
func (loop *passLoop) awaitNudges(n int, timeout time.Duration) bool {
	for expired := time.After(timeout); n > 0; n-- {
		select {
		case <-loop.localNudges:
		case <-expired:
			return len(loop.localNudges) >= n
		}
	}
	return true
}

func (loop *passLoop) hasAdmissionsInFlight() bool {
	loop.mu.Lock()
	defer loop.mu.Unlock()
	return len(loop.ticketsInFlight) > 0
}

// admitInBackground calls Runs.Admit in a new goroutine. If that fails with an error that handleRunUpdateError passes on, the passLoop
// ends. The tickets keep their holders, so a later pass admits them.
func (loop *passLoop) admitInBackground(ctx context.Context, run string, isRated map[string]bool, mayCommit func() bool) {
	loop.mu.Lock()
	defer loop.mu.Unlock()
	for id := range isRated {
		loop.ticketsInFlight[id] = true
		loop.recentAdmissions.recordAdmission()
	}
	loop.admissionGoroutines.Go(func() {
		needsPass, err := loop.handleRunUpdateError(ctx, run, loop.runUpdater.Admit(ctx, run, isRated, mayCommit))
		if needsPass {
			loop.limits.Nudge(loop.limitName)
		}
		loop.mu.Lock()
		defer loop.mu.Unlock()
		loop.firstAdmissionErr = cmp.Or(loop.firstAdmissionErr, err)
		for id := range isRated {
			delete(loop.ticketsInFlight, id)
		}
		if len(loop.ticketsInFlight) == 0 {
			wait.TrySend(loop.allAdmissionsDone, struct{}{})
		}
	})
}
