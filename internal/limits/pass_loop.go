package limits

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"sync"
	"time"

	"github.com/execstore/mongostore"
)

// passLoop is the series of passes that a server performs under one lease on a limit.
type passLoop struct {
	*Server
	limitName   string
	localNudges <-chan struct{}

	recentAdmissions    admissionTimes
	admissionGoroutines sync.WaitGroup
	allAdmissionsDone   chan struct{} // signalled when the last admission in flight has ended

	mu                sync.Mutex
	ticketsInFlight   map[string]bool // the tickets of those admissions
	firstAdmissionErr error
}

const (
	// maxWaitForNextNudge is how long Run keeps a limit's lease for the nudges of its own process, which then need no command.
	maxWaitForNextNudge = 20 * time.Millisecond
	// maxWaitForAdmissions is how long the next pass waits for an admission, whose run a transaction may have locked.
	maxWaitForAdmissions = 100 * time.Millisecond
	// maxWaitToBatchNudges is how long a pass waits for the other holders to finish too, if they are all brief.
	maxWaitToBatchNudges = 15 * time.Millisecond
)

// handleTimer performs passes while they have work or this process nudges. The relay acks the timer, unless another process
// has nudged since.
func (s *Server) handleTimer(ctx context.Context, timer mongostore.Timer) error {
	nudged, stop := s.limits.interceptNudges(timer.ExecutionID)
	defer stop()
	loop := &passLoop{
		Server: s, limitName: timer.ExecutionID, localNudges: nudged,
		allAdmissionsDone: make(chan struct{}, 1), ticketsInFlight: map[string]bool{},
	}
	err := loop.run(ctx)
	loop.admissionGoroutines.Wait()
	if errors.Is(err, mongostore.ErrNotFound) || s.reportIfDamaged(err) {
		return nil
	}
	return cmp.Or(err, loop.firstAdmissionErr)
}

func (loop *passLoop) run(ctx context.Context) error {
	for l := (*limitState)(nil); ; {
		p, err := loop.runPass(ctx, l)
		switch {
		case errors.Is(err, mongostore.ErrConflict):
		case err != nil:
			return err
		case !p.needsImmediateRepeat && !loop.waitForMoreWork(p):
			return nil
		}
		select {
		case <-loop.stopping:
			loop.limits.Nudge(loop.limitName) // for another process
			return nil
		default:
		}
		if l = nil; p.isLimitCommitted { // only a commit shows that the limit in memory is current
			l = p.limit
		}
	}
}

// runPass performs one pass of l, which it loads if it is nil.
func (loop *passLoop) runPass(ctx context.Context, l *limitState) (p *admissionPass, err error) {
	for len(loop.localNudges) > 0 { // this pass serves them
		<-loop.localNudges
	}
	loop.mu.Lock()
	p, err = &admissionPass{passLoop: loop, limit: l, ticketsInFlightAtStart: maps.Clone(loop.ticketsInFlight)}, loop.firstAdmissionErr
	loop.mu.Unlock()
	if err == nil && l == nil {
		p.limit, err = loop.limits.loadLimit(ctx, loop.limitName)
	}
	if err != nil || p.limit.Declared == nil {
		return p, err
	}
	return p, p.run(ctx)
}

// waitForMoreWork reports whether the turn needs another pass. It lets the admissions end first, because few large passes
// cost much less than many small ones.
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

// admitInBackground gives slots to tickets of a run, in the background. After an error the turn ends, and a later pass tries again.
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
			trySignal(loop.allAdmissionsDone)
		}
	})
}
