package faults_test

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// queueLoss keeps the checkpoints of a run's draws from the server, so that a crash in the last draw loses them. Until the run is
// held, it drops only the first insert. After a redelivery, the engine waits for the first checkpoint before the second draw.
type queueLoss struct {
	run string

	mu      sync.Mutex
	inserts int
	lost    []string // the values of the first draw that must never be stored; nil until the run is held
}

// holdWithQueuedCheckpoints holds a run in its last draw.
func (s *flowScenario) holdWithQueuedCheckpoints(i int) *queueLoss {
	s.inputs[i].HeldStep = draws[len(draws)-1]
	q := &queueLoss{run: flowRunID(i)}
	drops := q.drops
	s.network.drops.Store(&drops)
	return q
}

func (q *queueLoss) drops(m *mongotest.Message) bool {
	contains := func(text string) bool { return bytes.Contains(m.Request, []byte(text)) }
	if m.Command != "insert" || !contains(q.run) {
		return false
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.lost != nil {
		return slices.ContainsFunc(q.lost, contains)
	}
	if !contains("step " + draws[0]) {
		return false
	}
	q.inserts++
	return q.inserts == 1
}

// loseQueue lets a held run store new draws, but never those that it has made so far. Their insert may reach the proxy's hook
// even after the worker was killed. It does nothing if a draw is stored already.
func (s *flowScenario) loseQueue(q *queueLoss) {
	s.journal.mu.Lock()
	values := slices.Collect(maps.Keys(s.journal.history(callID{q.run, "step " + draws[0]}).attempts))
	s.journal.mu.Unlock()
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.inserts <= 1 {
		q.lost, s.hasLostQueue = values, true
	}
}

// runUntilQueueWasLost adds runs, one at a time, if each held run has stored its draws before the crash.
func (s *flowScenario) runUntilQueueWasLost() bool {
	ctx, cancel := context.WithTimeout(s.t.Context(), retryTimeout)
	defer cancel()
	for !s.hasLostQueue && ctx.Err() == nil { // check reports a timeout
		i := s.addRun()
		q := s.holdWithQueuedCheckpoints(i)
		s.startAndSignal(ctx, i, true)
		p, ok := s.awaitHeld(i)
		if !ok {
			return false
		}
		s.loseQueue(q)
		if s.killWorker(p, callID{}); !s.awaitRuns(i, i+1) {
			return false
		}
	}
	return true
}
