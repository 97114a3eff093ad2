package flow

import "time"

// retryUntilStored attempts the step until it has a checkpoint, unless the branch stops first.
func (c *Context) retryUntilStored(s *step) *checkpoint {
	a := c.activation
	a.tickets.validateAndNoteStepTicket(c, s)
	c.confirmHistoryIsComplete()
	c.preparePipelineForStep(s)
	if s.state, _ = a.calls.stateOrNew(s.checkpointName, a.now); s.state.Attempts > 0 {
		a.attempts.noteFailingStep(s)
	}
	if s.state.Role, s.state.Origin = s.role, c.origin(); s.state.MustResolve {
		a.calls.setPending(s.checkpointName, s.state)
		c.stopIf(bugf("a rewind has dropped the resolved result of the action %q; pause the run, and resolve it again", s.checkpointName))
	}
	defer c.setRetriesPastTimeSlice(false)
	defer c.recordStepIfBranchStopped(s)
	for seenRetryRequests := a.initial.RetryRequests; ; {
		changed := a.branches.nextChangeChannel()
		r := c.recentRun(time.Time{})
		if r.RetryRequests != seenRetryRequests { // Resume was called since the last check, so retry at once
			s.state.Until, seenRetryRequests = time.Time{}, r.RetryRequests
			a.locked(func() { a.calls.noteRetryRequestLocked(s.checkpointName, r.RetryRequests) })
		}
		isBackingOff := a.now().Before(s.state.Until)
		t := a.tickets.ticketOf(r, s)
		if isBackingOff || s.needsRecord() || a.tickets.provesStepHasNotBegun(t, s) {
			c.cancelGuard.foundStepWaiting()
		} else if s.state.Interrupted {
			c.cancelGuard.foundInterruptedAttempt()
		}
		switch {
		case s.state.Cancelled, !s.IgnoreCancel && c.cancelGuard.allowsCancel() && c.mustCancel(r, s.checkpointName):
			a.tickets.release(t)
			return c.cancelStep(s.checkpointName, s.state)
		case isBackingOff:
			a.tickets.release(t)
			c.awaitBackoff(s, changed, s.state.Until)
		case !ticketMatchesStep(t, s):
			a.tickets.replaceTicket(c, s, t)
		case t.IsWaiting():
			a.tickets.awaitSlot(c, s, changed)
		// Only failing steps are left after the time slice. Park, so that the run is suspended and does not occupy a worker throughout an outage.
		case c.retriesPastTimeSlice && a.branches.areAllOnlyRetrying():
			c.awaitBackoff(s, changed, a.now().Add(maxBackoffInMemory))
		case !c.mayBeginStepOrChild(changed):
		case s.needsRecord():
			c.recordAction(s)
		case c.mustStoreAsPending(r, s):
			s.state.Interrupted = true
			a.calls.setPending(s.checkpointName, s.state)
			c.saveOrYield(func(r *run) bool { return r.Calls[s.checkpointName].Interrupted })
		default:
			if cp := c.attemptStep(s, t); cp != nil {
				return cp
			}
			c.setRetriesPastTimeSlice(a.isPastTimeSlice())
			if a.userStore.HasCustomClock() && (s.IgnoreCancel || !c.mustCancel(c.recentRun(time.Time{}), s.checkpointName)) {
				c.awaitBackoff(s, a.branches.nextChangeChannel(), time.Time{}) // park, or a zero backoff would loop forever on a test's clock
			}
		}
	}
}

// mustStoreAsPending reports whether the step must be stored as pending before its next attempt. A step that hangs or kills its process
// normally leaves no record in r, so ResolveStep could not resolve it. After two failed deliveries of the run, a step that may have caused
// them is therefore recorded first. An action needs no such entry, because its input is stored before its first attempt.
func (c *Context) mustStoreAsPending(r *run, s *step) bool {
	return c.activation.event.Attempt > 2 && s.action == "" && !c.cancelGuard.allowsCancel() && !hasAttempt(r.Calls[s.checkpointName])
}

// recordStepIfBranchStopped records that the branch has stopped at the step, and whether an attempt was left without an outcome.
func (c *Context) recordStepIfBranchStopped(s *step) {
	if !c.stopped.Load() {
		return
	}
	a := c.activation
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	call := a.calls.byName[s.checkpointName]
	call.Since, call.Interrupted, call.Role, call.Origin = s.state.Since, s.state.Interrupted, s.role, s.state.Origin
	if c.cancelGuard.mayBeBehindOtherProcess() && call.Pending { // a crashed process may have completed the step without storing it
		call.Interrupted = true
		a.clean.notePossibleCrashedAttemptLocked()
	}
	a.calls.setLocked(s.checkpointName, call)
}

const maxBackoffInMemory = time.Second

// awaitBackoff waits until the given time, or until changed is closed. During a short backoff the branch counts as working, so the run is
// not suspended. A longer backoff parks the branch. With a custom clock even a short backoff parks the branch, because a test may advance
// that clock only after the run is suspended.
func (c *Context) awaitBackoff(s *step, changed <-chan struct{}, until time.Time) {
	a := c.activation
	a.calls.setPending(s.checkpointName, s.state)
	isShort := !c.retriesPastTimeSlice && !a.userStore.HasCustomClock() && until.Sub(a.now()) <= maxBackoffInMemory
	if isShort && c.awaitChange(changed, nil, until) || !isShort && c.park(parkedForBackoffOrSlot, changed, until) {
		return
	}
	if s.state.Until.IsZero() { // without a backoff no timer would wake the run, so ask for another activation
		c.yield()
	}
	c.stop()
}
