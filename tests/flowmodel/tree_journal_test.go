package flowmodel

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
)

// This file checks the calls of TestTreeModel as they happen. A method whose name ends in Locked needs the journal's lock.

// treeJournal is guarded by the journal's lock.
type treeJournal struct {
	records     map[string]*treeRecord // by treeInput.Name
	generations map[bson.ObjectID]*generation
	effects     map[int]*effect       // by token
	attempts    map[string][]*effect  // by idempotency key
	events      map[int]*sentEvent    // by token
	heldBy      map[*session][]string // the runs that were leased when the session stalled
	resumedAt   int                   // the position of the latest Resume
}

// treeRecord is the history of one run, in all its generations.
type treeRecord struct {
	cancelled, terminated moment
	isDisturbed           bool // as in runRecord
	wasListedAsCancelled  bool
	latest                *generation
}

// generation is the history of a run between its start, ContinueAsNew and its end.
type generation struct {
	results     map[string]callResult // by call
	keys        map[string]string     // the idempotency keys, by step
	newestCall  string                // the call that most recently got its first result
	latest      *replay
	wasCalled   bool // also by an engine that may have lost its lease
	hasReturned bool
}

type callResult struct {
	value    any
	err      error
	position int // at which its replay began
}

func (r callResult) String() string { return fmt.Sprintf("%v, %v", r.value, r.err) }

// effect is an attempt of a step.
type effect struct {
	token, number int
	key, runName  string
	node          *node
	reruns        int64 // the run's Stream.Reruns; starting over hides the earlier items
	hasFailed     bool
	isResult      bool // a call has returned its token
}

// sentEvent is a payload of SignalWithStart.
type sentEvent struct {
	runID  string
	reader *generation
	call   string
	// mayBeUnread means that an operation has waived the signal, or an engine that may have lost its lease has read it.
	mayBeUnread bool
}

func (s *treeScenario) locked(fn func()) {
	s.journal.mu.Lock()
	defer s.journal.mu.Unlock()
	fn()
}

func (s *treeScenario) recordLocked(name string) *treeRecord {
	if s.records[name] == nil {
		s.records[name] = new(treeRecord)
	}
	return s.records[name]
}

func (s *treeScenario) generationLocked(id bson.ObjectID) *generation {
	if s.generations[id] == nil {
		s.generations[id] = &generation{results: map[string]callResult{}, keys: map[string]string{}}
	}
	return s.generations[id]
}

// isStaleLocked reports whether another engine may have taken the run over, and may have deleted the checkpoints.
func (x *replay) isStaleLocked() bool { return slices.Contains(x.scenario.heldBy[x.session], x.runID) }

func (x *replay) require(holds bool, format string, args ...any) {
	x.scenario.locked(func() { x.requireLocked(holds || x.isStaleLocked(), format, args...) })
}

func (x *replay) requireLocked(holds bool, format string, args ...any) {
	x.scenario.journal.reportIf(!holds, "%s: %s", x, fmt.Sprintf(format, args...))
}

// beginReplay reports whether x is the first call of the function in its generation.
func (s *treeScenario) beginReplay(x *replay) (isFirst bool) {
	x.stored, _ = s.load(x.runID)
	x.began = s.journal.mark()
	s.locked(func() {
		r := s.recordLocked(x.Name)
		if x.generation = s.generationLocked(x.stored.Generation); x.process == nil {
			return
		}
		x.requireLocked(!x.began.time.Before(x.At), "the function was called before At")
		wasCalled := x.generation.wasCalled
		if x.generation.wasCalled = true; x.isStaleLocked() {
			return
		}
		if r.latest != nil && r.latest != x.generation {
			s.checkEndedGenerationLocked(r.latest)
		}
		isFirst = !wasCalled && !r.isDisturbed
		r.latest = x.generation
		x.generation.latest = x
	})
	return isFirst
}

// record requires that a call returns the same as in earlier replays. It returns err.
func (x *replay) record(call string, value any, err error) error {
	x.scenario.locked(func() {
		result := callResult{value, err, x.began.position}
		if earlier, ok := x.results[call]; ok && !x.isStaleLocked() {
			x.requireLocked(earlier.String() == result.String(), "%s returned %s, and then %s", call, earlier, result)
		}
		x.results[call] = result
		if x.process != nil {
			x.compareLocked(call, result)
		}
	})
	return err
}

func (x *replay) recordEvent(call string, token int, err error) {
	x.scenario.locked(func() {
		if sent := x.scenario.events[token]; sent != nil && x.process != nil {
			sent.mayBeUnread = sent.mayBeUnread || x.isStaleLocked()
		}
	})
	_ = x.record(call, token, err)
}

func (x *replay) compareLocked(call string, result callResult) {
	s, g := x.scenario, x.generation
	if x.isStaleLocked() {
		return
	}
	earlier, ok := g.results[call]
	if wasResumed := errors.As(earlier.err, new(*flow.StepError)) && earlier.position < s.resumedAt; ok && !wasResumed {
		x.requireLocked(earlier.String() == result.String(), "%s returned %s, but in an earlier replay %s", call, result, earlier)
	}
	if !ok {
		g.newestCall = call
	}
	g.results[call] = result
	token, _ := result.value.(int)
	if e := s.effects[token]; e != nil && e.node.name == call {
		e.isResult = true
	}
	if sent := s.events[token]; sent != nil && strings.HasPrefix(call, eventSignal) {
		x.requireLocked(sent.reader == nil || sent.reader == g && sent.call == call, "the payload %d was read twice", token)
		sent.reader, sent.call = g, call
	}
}

// requireFinished is for a child that Select has chosen. Resume may have reopened the child.
func (x *replay) requireFinished(id string) {
	child, exists := x.scenario.load(id)
	x.scenario.locked(func() {
		isExcused := x.process == nil || x.isStaleLocked() || !exists || x.scenario.resumedAt > 0
		x.requireLocked(isExcused || isFinished(child.Summary), "Select has chosen %s, which is %s", id, child.Status)
	})
}

func (s *treeScenario) beginEffect(x *replay, n *node, key string) *effect {
	j := s.journal
	j.mu.Lock()
	defer j.mu.Unlock()
	e := &effect{token: j.nextPosition(), number: len(s.attempts[key]) + 1, key: key, runName: x.Name, node: n}
	e.reruns = x.stored.Stream.Reruns
	s.effects[e.token], s.attempts[key] = e, append(s.attempts[key], e)
	j.lines = append(j.lines, fmt.Sprintf("      %s begins %s of %s, token %d", x.process, n.name, x, e.token))
	if x.isStaleLocked() {
		return e
	}
	r, g := s.recordLocked(x.Name), x.generation
	x.requireLocked(g.keys[n.name] == "" || g.keys[n.name] == key, "the idempotency key of %s changed", n.name)
	x.requireLocked(s.attempts[key][0].runName == x.Name, "%s has the idempotency key of another run", n.name)
	g.keys[n.name] = key
	if r.isDisturbed && g.newestCall == n.name {
		delete(g.results, n.name) // the engine may have held this result, and lost it with the lease
	}
	earlier, isStored := g.results[n.name]
	x.requireLocked(!isStored || earlier.err != nil && earlier.position < s.resumedAt, "%s began again after it returned %s", n.name, earlier)
	// With several workers, a parent may have cancelled the run between its activation and the read of x.stored.
	isStopped := x.stored.Cancel && (x.process.workers == 1 || r.wasListedAsCancelled) || x.stored.isOverdue(x.began.time)
	x.requireLocked(!isStopped || r.isDisturbed, "%s began after a cancellation or the deadline", n.name)
	return e
}

func (s *treeScenario) failEffect(e *effect, err error) error {
	s.locked(func() { e.hasFailed = true })
	return err
}

// checkEndedGenerationLocked requires that the function has learned of each effect, and so has kept or undone it. That includes
// the effects of each item that a Map has begun.
func (s *treeScenario) checkEndedGenerationLocked(g *generation) {
	x := g.latest
	if x == nil || !x.hasReturned || x.isStaleLocked() {
		return
	}
	for name, key := range g.keys {
		result, isReached := x.results[name]
		hasFailed := slices.ContainsFunc(s.attempts[key], func(e *effect) bool { return e.hasFailed })
		x.requireLocked(isReached, "the function has returned without reaching %s, which had begun", name)
		x.requireLocked(result.err == nil || hasFailed, "%s has only succeeded, but returned %v", name, result.err)
	}
}

// deadline returns when the run times out, or zero.
func (r storedRun) deadline() time.Time {
	if r.Deadline.IsZero() || !r.Parent.Deadline.IsZero() && r.Parent.Deadline.Before(r.Deadline) {
		return r.Parent.Deadline
	}
	return r.Deadline
}

func (r storedRun) isOverdue(now time.Time) bool {
	return !r.deadline().IsZero() && !now.Before(r.deadline())
}
