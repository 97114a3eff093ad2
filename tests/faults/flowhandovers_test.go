package faults_test

import (
	"context"
	"encoding/json"
	"time"
)

// callThroughWorker lets a worker make a call, which then hands the run to that worker's engine. The worker may be
// paused or killed, so the caller must repeat the call.
func (s *flowScenario) callThroughWorker(ctx context.Context, call flowCall) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	select {
	case s.fleet.calls <- call:
	case <-ctx.Done():
	}
	select {
	case <-s.journal.firstReturn(callID{call.Run, call.name()}).opened:
	case <-ctx.Done():
	}
}

// forwardCalls passes calls to a process until it ends.
func (f *flowFleet) forwardCalls(p *flowProcess) {
	for {
		select {
		case call := <-f.calls:
			_ = json.NewEncoder(p.Stdin).Encode(call) // fails only if the process has been killed
		case <-p.Exited:
			return
		}
	}
}

// runUntilLeasesWereHandedOver adds runs, one at a time, if the workers have been too busy to accept handovers. The proxy must have lost
// the reply to a commit that took a lease, and to one that ended a lease.
func (s *flowScenario) runUntilLeasesWereHandedOver() bool {
	ctx, cancel := context.WithTimeout(s.t.Context(), retryTimeout)
	defer cancel()
	leases := s.network.leases
	s.t.Log(leases)
	for leases.Counts().HandedOver < minHandovers || min(leases.taking.Load(), leases.ending.Load()) < minLeaseRepliesLost {
		if ctx.Err() != nil {
			s.t.Errorf("too few commits took or ended a lease: %s", leases)
			return false
		}
		i := s.addRun()
		if s.startAndSignal(s.t.Context(), i, true); !s.awaitRuns(i, i+1) {
			return false
		}
	}
	return true
}
