package faults_test

import (
	"context"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

// slowHandlers makes some handlers of a workload slow, checks that a key has one handler at a time, and
// counts how the scheduler reacts. A key is an execution, or a handler and key of the outbox.
type slowHandlers struct {
	seed  uint64
	until context.Context // afterwards all handlers are fast, so that the backlog drains quickly

	mu       sync.Mutex
	running  map[string][]*handlerCall // by key
	leases   map[string]observedLease  // by key
	overlaps []string
	counts   slowCounts
}

type slowCounts struct {
	slow, verySlow int // handlers started that take under and over a second
	released       int // leases that were released before their first handler started
	releasedEarly  int // leases that were released between two successful handlers
}

func (c slowCounts) String() string {
	return fmt.Sprintf("%d slow handlers, %d over a second, %d unstarted leases released, %d leases released early", c.slow, c.verySlow, c.released, c.releasedEarly)
}

type observedLease struct {
	waiting map[string]bool // IDs of the entries whose handlers have not started
	started bool
}

type handlerCall struct {
	ctx context.Context
	id  string
}

func newSlowHandlers(until context.Context, seed uint64) *slowHandlers {
	return &slowHandlers{seed: seed, until: until, running: map[string][]*handlerCall{}, leases: map[string]observedLease{}}
}

// duration is hundreds of milliseconds, and over a second for a quarter of the IDs.
func (s *slowHandlers) duration(id string) time.Duration {
	rnd := s.random(id)
	if rnd.IntN(4) == 0 {
		return time.Duration(1100+rnd.IntN(200)) * time.Millisecond
	}
	return time.Duration(100+rnd.IntN(300)) * time.Millisecond
}

func (s *slowHandlers) random(text string) *rand.Rand {
	hash := fnv.New64a()
	_, _ = hash.Write([]byte(text))
	return rand.New(rand.NewPCG(s.seed, hash.Sum64()))
}

// delay sleeps for the handler's duration. It returns an error if ctx ends first.
func (s *slowHandlers) delay(ctx context.Context, id string) error {
	d := s.duration(id)
	s.countHandler(d)
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-s.until.Done():
	case <-time.After(d):
	}
	return nil
}

func (s *slowHandlers) countHandler(d time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if d > time.Second {
		s.counts.verySlow++
	} else {
		s.counts.slow++
	}
}

// enter registers a running handler. A handler whose ctx has ended knows that it lost its lease, and may
// overlap with the next.
func (s *slowHandlers) enter(ctx context.Context, key, id string) (leave func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, other := range s.running[key] {
		if other.ctx.Err() == nil && ctx.Err() == nil {
			s.overlaps = append(s.overlaps, fmt.Sprintf("%s: %s started while %s was running", key, id, other.id))
		}
	}
	delete(s.leases[key].waiting, id)
	s.leases[key] = observedLease{waiting: s.leases[key].waiting, started: true}
	call := &handlerCall{ctx, id}
	s.running[key] = append(s.running[key], call)
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.running[key] = slices.DeleteFunc(s.running[key], func(c *handlerCall) bool { return c == call })
	}
}

func (s *slowHandlers) snapshot() slowCounts {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.counts
}

func (s *slowHandlers) check(t *testing.T) {
	t.Helper()
	s.mu.Lock()
	defer s.mu.Unlock()
	assert.Empty(t, s.overlaps, "handlers for the same key overlapped")
}

// observe follows the leases of a relay or a bus.
func (s *slowHandlers) observe(what, key, id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch what {
	case "claimed":
		s.countRelease(key, id)
		if len(s.leases[key].waiting) == 0 {
			s.leases[key] = observedLease{waiting: map[string]bool{}}
		}
		s.leases[key].waiting[id] = true
	case "retried", "lease_lost":
		delete(s.leases, key) // the scheduler did not choose to end this lease
	}
}

// recordManualClaim records a claim made without a relay or bus.
func (s *slowHandlers) recordManualClaim(key, id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.countRelease(key, id)
	delete(s.leases, key)
}

// countRelease recognises a release by the second claim of an entry that never started.
func (s *slowHandlers) countRelease(key, id string) {
	lease := s.leases[key]
	if !lease.waiting[id] || s.until.Err() != nil { // a stop releases leases too
		return
	}
	if lease.started {
		s.counts.releasedEarly++
	} else {
		s.counts.released++
	}
	delete(s.leases, key)
}

// await keeps the workload running until the counts satisfy done. They normally do when the faults end.
func (s *slowHandlers) await(t *testing.T, name string, done func(slowCounts) bool) {
	t.Helper()
	for began := time.Now(); !done(s.snapshot()) && !t.Failed(); time.Sleep(20 * time.Millisecond) {
		if time.Since(began) > retryTimeout {
			t.Errorf("%s: a slow path was never taken: %s", name, s.snapshot())
		}
	}
}
