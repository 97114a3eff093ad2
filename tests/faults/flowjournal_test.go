package faults_test

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"
)

// flowJournal collects the events of all workers in the test's process, where no fault can lose them.
type flowJournal struct {
	mu      sync.Mutex
	calls   map[callID]*callHistory
	returns map[callID]*latch       // opened when the call has first returned; an empty name stands for the run
	timed   map[string]timedAttempt // by ID
}

type callID struct{ run, name string }

// callHistory is everything that the workers reported about one call of one run.
type callHistory struct {
	attempts map[string]string // the kind of each attempt's last event, by the attempt's value
	keys     map[string]bool
	returned map[string]int  // how often the call returned each value
	used     map[string]bool // the values with which later steps have begun
}

func newFlowJournal() *flowJournal {
	return &flowJournal{calls: map[callID]*callHistory{}, returns: map[callID]*latch{}, timed: map[string]timedAttempt{}}
}

func (j *flowJournal) add(e flowEvent) {
	if e.Timed != nil {
		j.addTimes(*e.Timed)
		return
	}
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
	case resultUsed:
		j.history(id).used[e.Value] = true
	default:
		h := j.history(id)
		h.attempts[e.Value], h.keys[e.Key] = e.Kind, true
	}
}

// addTimes merges the reports of an attempt. The first opens the latch of its run and limit.
func (j *flowJournal) addTimes(report timedAttempt) {
	if report.Limit != "" {
		j.firstReturn(callID{report.Run, report.Limit}).open()
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	a := cmp.Or(j.timed[report.ID], report)
	a.LostLease, a.Ended = cmp.Or(a.LostLease, report.LostLease), cmp.Or(a.Ended, report.Ended)
	a.HasFailed = a.HasFailed || report.HasFailed
	j.timed[a.ID] = a
}

// endAttemptsOf ends the attempts of a killed process, all of whose events have been added.
func (j *flowJournal) endAttemptsOf(pid int, killedAt time.Time) {
	j.mu.Lock()
	defer j.mu.Unlock()
	for id, a := range j.timed {
		if a.Process == pid && a.Ended == 0 {
			a.Ended, a.WasKilled = max(killedAt.UnixNano(), a.Began), true
			j.timed[id] = a
		}
	}
}

func (j *flowJournal) timedAttempts() []timedAttempt { return j.timedAttemptsIn("") }

func (j *flowJournal) timedAttemptsIn(queue string) []timedAttempt {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.DeleteFunc(slices.Collect(maps.Values(j.timed)), func(a timedAttempt) bool { return a.Queue != queue })
}

// history needs j.mu while workers are running.
func (j *flowJournal) history(id callID) *callHistory {
	if j.calls[id] == nil {
		j.calls[id] = &callHistory{attempts: map[string]string{}, keys: map[string]bool{}, returned: map[string]int{}, used: map[string]bool{}}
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
