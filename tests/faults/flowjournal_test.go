//go:build unix

package faults_test

import "sync"

// flowJournal collects the events of all workers in the test's process, where no fault can lose them.
type flowJournal struct {
	mu      sync.Mutex
	calls   map[callID]*callHistory
	returns map[callID]*latch // opened when the call has first returned; an empty name stands for the run
}

type callID struct{ run, name string }

// callHistory is everything that the workers reported about one call of one run.
type callHistory struct {
	attempts map[string]string // the kind of each attempt's last event, by the attempt's value
	keys     map[string]bool
	returned map[string]int // how often the call returned each value
}

func newFlowJournal() *flowJournal {
	return &flowJournal{calls: map[callID]*callHistory{}, returns: map[callID]*latch{}}
}

func (j *flowJournal) add(e flowEvent) {
	id := callID{e.Run, e.Call}
	if e.Kind == runReturned || e.Kind == callReturned {
		j.firstReturn(id).open()
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	switch e.Kind {
	case runReturned:
	case callReturned:
		j.history(id).returned[e.Value]++
	default:
		h := j.history(id)
		h.attempts[e.Value], h.keys[e.Key] = e.Kind, true
	}
}

// history needs j.mu while workers are running.
func (j *flowJournal) history(id callID) *callHistory {
	if j.calls[id] == nil {
		j.calls[id] = &callHistory{attempts: map[string]string{}, keys: map[string]bool{}, returned: map[string]int{}}
	}
	return j.calls[id]
}

func (j *flowJournal) firstReturn(id callID) *latch {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.returns[id] == nil {
		j.returns[id] = newLatch()
	}
	return j.returns[id]
}
