package flowmodel

import "time"

// This file has the operations that consist of several others, in an order that chance would rarely produce.

func (s *scenario) startAndCancel() bool {
	id, ok := s.startRun()
	if ok {
		s.cancelRun(id)
	}
	return ok
}

func (s *scenario) startAndStall() bool {
	p := pick(s.dice, s.processes[1:]...)
	if !s.mayStall(p) || !s.start() {
		return false
	}
	s.drainOn(p, pick(s.dice, inStep, inTransaction))
	if p.session != nil && s.theme.overtakes > 0 && s.chance(s.theme.overtakes) && s.takeOver() {
		s.release()
	}
	return true
}

// startAndShutDown lets a step return during a shutdown that waits for it.
func (s *scenario) startAndShutDown() bool {
	p := s.processes[1]
	if !s.mayStall(p) || !s.start() {
		return false
	}
	s.drainOn(p, inStep)
	s.shutDown()
	return true
}

// eraseDuringRead removes a run after an engine has loaded it, and before that engine has read its checkpoints.
func (s *scenario) eraseDuringRead(id string) {
	p := pick(s.dice, s.processes[1:]...)
	if !s.mayStall(p) || !s.advanceToTimer(id) {
		return
	}
	s.drainOn(p, beforeRead)
	if p.session != nil && onRun(s.isHeldAndUnfinished, (*scenario).eraseRun)(s) {
		s.release()
	}
}

func (s *scenario) deployAndCancel(id string) {
	s.deploy()
	s.cancelRun(id)
}

// deployAndWake makes a parent replay with other code while a child is unfinished. The child then often gets the time to
// finish while its parent is blocked.
func (s *scenario) deployAndWake(id string) {
	if !s.advanceToTimer(id) {
		return
	}
	s.deploy()
	s.drain()
	for range pick(s.dice, 0, 3, 3) {
		s.advanceBy(longestWait + time.Second)
		s.drain()
	}
}

// advanceToTimer returns false if the run has no timer.
func (s *scenario) advanceToTimer(id string) bool {
	timers := s.inspect(id).Timers
	if len(timers) > 0 {
		s.advanceBy(max(timers[0].FireAt.Sub(s.clock.Now()), 0))
	}
	return len(timers) > 0
}
