package runner

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// The test drives the policy with random events. Each seed is deterministic.
func TestPolicyInvariants(t *testing.T) {
	t.Parallel()
	for seed := range uint64(100) {
		r := rand.New(rand.NewPCG(seed, 0))
		p := newSchedulingPolicy[int](Config{Workers: 1 + r.IntN(16), Batch: r.IntN(20), LeaseFor: time.Second, Suspects: new(Suspects)})
		s := simulation{t: t, seed: seed, random: r, p: p, now: time.Unix(1e9, 0), claimedAt: map[*leaseTask[int]]time.Time{}}
		for range 500 {
			s.now = s.now.Add(time.Duration(r.ExpFloat64() * float64(time.Millisecond<<(seed%8))))
			[]func(){s.claim, s.complete, s.complete, s.forget}[r.IntN(4)]()
			s.dispatch()
			s.checkInvariants()
		}
	}
}

// A crash in the last attempt would otherwise count against work that has already succeeded.
func TestLastAttemptWaitsUntilEarlierLeasesAreFinished(t *testing.T) {
	t.Parallel()
	for name, item := range map[string]Item{"no suspect": {}, "suspect": {Crashes: 2}, "last attempt": {Crashes: 2, LastAttempt: true}} {
		p, now := newSchedulingPolicy[int](Config{Workers: 8, LeaseFor: time.Minute, Suspects: new(Suspects)}), time.Unix(1e9, 0)
		earlier, last := &leaseTask[int]{Item: item}, &leaseTask[int]{Item: Item{Crashes: 2, LastAttempt: true}}
		p.enqueueClaimedTasks(now, now, Demand{}, []*leaseTask[int]{earlier, last})
		require.Same(t, earlier, p.startNextTask(now), name)
		p.completeTask(now, earlier)
		require.Nil(t, p.startNextTask(now), name)
		p.untrackTask(now, earlier)
		require.Same(t, last, p.startNextTask(now), name)
	}
}

type simulation struct {
	t         *testing.T
	seed      uint64
	random    *rand.Rand
	p         *schedulingPolicy[int]
	now       time.Time
	claimedAt map[*leaseTask[int]]time.Time
	finishing []*leaseTask[int]
}

func (s *simulation) require(ok bool, invariant string) {
	if !ok {
		require.Fail(s.t, invariant, "seed %d", s.seed)
	}
}

func (s *simulation) claim() {
	d := s.p.computeAmountToClaim(s.now)
	s.require(d.Limit <= s.p.maxClaimSize, "Batch bounds a claim")
	tasks := make([]*leaseTask[int], s.random.IntN(d.Limit+1))
	for i := range tasks {
		tasks[i] = &leaseTask[int]{}
		if !d.FirstAttempts && s.random.IntN(10) == 0 {
			crashes := s.random.IntN(6)
			tasks[i].Item = Item{Retry: true, Crashes: crashes, LastAttempt: crashes == 5}
		}
		s.claimedAt[tasks[i]] = s.now
	}
	s.p.enqueueClaimedTasks(s.now, s.now.Add(-time.Duration(s.random.IntN(300))*time.Millisecond), d, tasks)
}

func (s *simulation) complete() {
	if n := len(s.p.running); n > 0 {
		t := s.p.running[s.random.IntN(n)]
		s.p.completeTask(s.now, t)
		s.finishing = append(s.finishing, t)
	}
}

func (s *simulation) forget() {
	for _, t := range s.finishing {
		s.p.untrackTask(s.now, t)
		delete(s.claimedAt, t)
	}
	s.finishing = nil
}

func (s *simulation) dispatch() {
	s.finishing = append(s.finishing, s.p.takeTasksQueuedTooLong(s.now)...)
	for t := s.p.startNextTask(s.now); t != nil; t = s.p.startNextTask(s.now) {
		s.require(t.LastAttempt || s.now.Sub(s.claimedAt[t]) < time.Second, "only a last attempt starts after it has waited for a second")
	}
}

func (s *simulation) checkInvariants() {
	p, paused := s.p, s.p.crashSuspects.isPausedToIsolateCrashSuspect(s.now)
	s.require(len(p.running) <= p.workerCount, "running tasks must not exceed the workers")
	s.require(p.heldLeaseCount == len(s.claimedAt) && p.heldLeaseCount <= p.workerCount+2*p.maxClaimSize, "held leases are counted and bounded")
	started := slices.DeleteFunc(slices.Concat(p.running, s.finishing), func(t *leaseTask[int]) bool { return t.startedAt.IsZero() })
	s.require(p.crashSuspects.startedLeaseCount == len(started), "a started lease counts until it is finished")
	if len(p.running) < p.workerCount && !paused {
		s.require(!slices.ContainsFunc(p.queue, func(t *leaseTask[int]) bool { return !t.isSuspectedOfCrashing() }), "only suspects may be queued while a worker is idle")
		s.require(p.heldLeaseCount > len(p.running) || p.computeAmountToClaim(s.now).Limit > 0, "an idle worker must cause demand")
	}
	suspects := slices.DeleteFunc(started, func(t *leaseTask[int]) bool {
		return !s.now.Before(p.crashSuspects.runningCrashSuspects[&t.Item].expiresAt) // not a suspect, or a suspect whose limit has expired
	})
	for _, t := range suspects {
		s.require(len(suspects) <= max(p.workerCount>>(t.Crashes-1), 1), "each crash halves the suspects that run together")
		s.require(!t.LastAttempt || len(suspects) == 1, "a last attempt must be the only running suspect")
	}
}
