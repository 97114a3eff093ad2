package flow

import "time"

// retryUntilStored attempts the step until it has a checkpoint, unless the branch stops first.
func (c *Context) retryUntilStored(s *step) *checkpoint {
	a := c.activation
	s.state, _ = a.callStateOrNew(s.checkpointName)
	defer s.setIdle(a, false)
	for {
		isBackingOff := a.now().Before(s.state.Until) // no process begins an attempt then
		if isPending := c.isCancelPending(); s.state.Cancelled || isPending && !s.IgnoreCancel && (c.mayCancelStep || isBackingOff) {
			return c.cancelStep(s.checkpointName, s.state)
		}
		if isBackingOff {
			c.awaitBackoff(s)
			continue
		}
		c.beforeEffect()
		if cp := c.attempt(s); cp != nil {
			return cp
		}
		if a.isPastTimeSlice() { // branches that only retry must not hold a worker throughout an outage
			s.setIdle(a, true)
		}
	}
}

// cancelStep takes two activations. The first only commits the decision, which the lease fences and a checkpoint's
// insert does not. Otherwise a former lease holder could cancel a step that the new holder has begun.
func (c *Context) cancelStep(name string, state callState) *checkpoint {
	if !state.Cancelled {
		state.Cancelled = true
		c.activation.setPending(name, state)
		c.activation.windDown()
		c.yield()
	}
	return c.store(c.activation.stamp(&checkpoint{name: name, kind: kindCancelled, attempts: state.Attempts}, state.Since))
}

const maxBackoffInMemory = time.Second

// awaitBackoff waits in memory if the backoff is short, or while another branch works. Otherwise it suspends the
// branch. A custom clock need not advance while the engine waits, so it always suspends.
func (c *Context) awaitBackoff(s *step) {
	a := c.activation
	a.setPending(s.checkpointName, s.state)
	if a.root.HasCustomClock() {
		c.stop()
	}
	remaining := s.state.Until.Sub(a.now())
	timer := time.NewTimer(remaining)
	defer timer.Stop()
	if remaining > maxBackoffInMemory && !s.isIdle {
		s.setIdle(a, true)
		defer s.setIdle(a, false)
	}
	select {
	case <-timer.C:
		return
	case <-a.windingDown:
	case <-a.stopping:
	case <-a.ctx.Done():
	}
	c.stop()
}

// setIdle says whether the step's branch counts as working.
func (s *step) setIdle(a *activation, idle bool) {
	switch {
	case idle && !s.isIdle:
		a.addWorkingBranches(-1)
	case !idle && s.isIdle:
		a.addWorkingBranches(1)
	}
	s.isIdle = idle
}
