package flowmodel

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/mongostoretest"
)

// journal records the operations and the calls of the workflows, and checks each call against the earlier ones.
type journal struct {
	clock   *mongostoretest.Clock
	program program

	mu         sync.Mutex
	position   int // orders the events, and is the source of tokens
	lastResume int
	runs       map[string]*runRecord // by input.Name
	attempts   map[int]*attempt      // by token
	lines      []string
	violations []string
	slotJournal
}

func newJournal(clock *mongostoretest.Clock, p program) *journal {
	slots := slotJournal{ceilings: map[quotaID]int{}, running: map[*attempt]bool{}, starts: map[quotaID][]ratedStart{}}
	return &journal{clock: clock, program: p, runs: map[string]*runRecord{}, attempts: map[int]*attempt{}, slotJournal: slots}
}

// moment is the time of an event. The zero value means that the event has not happened.
type moment struct {
	position int
	time     time.Time
}

// runRecord is the history of one run, in all its rounds.
type runRecord struct {
	cancelled, terminated, paused moment
	versions                      map[int]bool // of the code that has executed the run
	// isDisturbed means that an engine has stalled or shut down while it held the run, so that other engines cannot know
	// which steps have begun.
	isDisturbed     bool
	firstStored     int // the position of the first result
	wasListed       bool
	mustNotStart    bool // a child whose parent was cancelled before it reached the call
	checkedVersion  int64
	latest          *execution
	steps           map[callID]*stepRecord
	signals         []*sentSignal // except those that the test has discarded
	unreadableNames []string      // of the signals that do not decode, including discarded ones
	slotRecord
}

type callID struct {
	round int
	name  string
}

type stepRecord struct {
	key      string
	attempts []*attempt
	token    int // the result
	// A checkpoint existed at the position of stored, and one that Resume can replace at that of storedUntilResume.
	stored, storedUntilResume checkpointProof
}

type checkpointProof struct {
	position int
	session  *session
}

func (p checkpointProof) isVisibleTo(se *session, readAfter int) bool {
	return p.position > 0 && (p.session == se || p.position < readAfter)
}

// readAfter returns the position up to which a session must know the run and its checkpoints. A run that had none when
// it was loaded needs no second check: an engine that stalls just after that check would act in the same way.
func (r *runRecord) readAfter(se *session) int {
	if r.firstStored == 0 || r.firstStored > se.began {
		return se.began
	}
	return int(se.readsAfter.Load())
}

type outcome int

const (
	inProgress outcome = iota
	succeeded
	failedTransiently
	failedPermanently
)

type attempt struct {
	token, number   int
	execution       *execution
	call            *call
	step            *stepRecord
	outcome         outcome
	endedTerminated bool
}

func (a *attempt) String() string { return a.execution.describe(a.call) }

type sentSignal struct {
	name  string
	token int // zero if the payload does not decode
	// The wait at which the run was suspended when the signal was sent, if any, and whether its deadline had come.
	wait   callID
	isLate bool
	isRead bool
}

func (x *execution) describe(c *call) string {
	return fmt.Sprintf("%s of %s, round %d", c.name, x.Name, x.Round)
}

// hasSeenDeploy reports whether calls may have been added or removed during the run.
func (r *runRecord) hasSeenDeploy() bool { return len(r.versions) > 1 }

func (r *runRecord) step(round int, name string) *stepRecord {
	id := callID{round, name}
	if r.steps[id] == nil {
		r.steps[id] = new(stepRecord)
	}
	return r.steps[id]
}

// update calls change with the record of a run, under the lock.
func (j *journal) update(name string, change func(*runRecord)) {
	j.mu.Lock()
	defer j.mu.Unlock()
	change(j.recordOf(name))
}

func (j *journal) recordOf(name string) *runRecord {
	if j.runs[name] == nil {
		j.runs[name] = &runRecord{versions: map[int]bool{}, steps: map[callID]*stepRecord{}}
	}
	return j.runs[name]
}

func (j *journal) mark() moment {
	j.mu.Lock()
	defer j.mu.Unlock()
	return moment{j.nextPosition(), j.clock.Now()}
}

func (j *journal) nextPosition() int {
	j.position++
	return j.position
}

func (j *journal) logf(format string, args ...any) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.lines = append(j.lines, j.clock.Now().Format("  Jan 2 15:04:05 ")+fmt.Sprintf(format, args...))
}

func (j *journal) reportViolation(format string, args ...any) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.reportIf(true, format, args...)
}

func (j *journal) reportIf(isViolated bool, format string, args ...any) {
	if isViolated {
		j.violations = append(j.violations, fmt.Sprintf(format, args...))
	}
}

func (j *journal) disturbAll() {
	j.mu.Lock()
	defer j.mu.Unlock()
	for _, r := range j.runs {
		r.isDisturbed = true
	}
}

func (j *journal) beginExecution(x *execution) *runRecord {
	j.mu.Lock()
	defer j.mu.Unlock()
	r := j.recordOf(x.Name)
	r.latest, r.versions[x.version] = x, true
	r.isDisturbed = r.isDisturbed || x.session.hasStalled.Load()
	return r
}

// isKnown reports whether an engine must know of an event when it reaches a call: it has loaded the run after the
// event, or the second in which it may overlook the event is over.
func (m moment) isKnown(loadedAfter int, reachedAt time.Time) bool {
	return m.position > 0 && (m.position < loadedAfter || reachedAt.Sub(m.time) > time.Second)
}

func (j *journal) beginAttempt(x *execution, c *call, key string, reachedAt time.Time) *attempt {
	j.mu.Lock()
	defer j.mu.Unlock()
	r, se := x.record, x.session
	st := r.step(x.Round, c.name)
	a := &attempt{token: j.nextPosition(), number: len(st.attempts) + 1, execution: x, call: c, step: st}
	j.attempts[a.token], st.attempts = a, append(st.attempts, a)
	if !strings.HasPrefix(c.name, string(kindLoop)) {
		j.lines = append(j.lines, fmt.Sprintf("      %s begins %s", x.process, a))
	}

	readAfter := r.readAfter(se)
	isStored := st.stored.isVisibleTo(se, readAfter) || st.storedUntilResume.position > j.lastResume && st.storedUntilResume.isVisibleTo(se, readAfter)
	j.reportIf(isStored, "a step with a stored outcome began again: %s", a)
	j.reportIf(st.key != "" && st.key != key, "the idempotency key changed: %s", a)
	st.key = key
	j.reportIf(r.terminated.isKnown(readAfter, reachedAt), "a step began after Terminate: %s", a)
	j.reportIf(r.paused.isKnown(se.began, reachedAt), "a step began after Pause: %s", a)
	mayRun := c.ignoresCancel || r.isDisturbed
	j.reportIf(!mayRun && r.cancelled.isKnown(se.began, reachedAt), "a step that no engine can have begun began after Cancel: %s", a)
	return a
}

func (j *journal) endAttempt(a *attempt, o outcome) {
	j.mu.Lock()
	defer j.mu.Unlock()
	a.outcome, a.endedTerminated = o, a.execution.record.terminated.position > 0
	if o == failedPermanently || o == succeeded && a.call.kind != kindTransaction {
		se := a.execution.session
		se.attemptsWithAnOutcome = append(se.attemptsWithAnOutcome, a)
	}
}

// forgetOutcomes excuses a session from storing the outcomes from before its stall, whose writes may have timed out.
func (j *journal) forgetOutcomes(se *session) {
	j.mu.Lock()
	defer j.mu.Unlock()
	se.attemptsWithAnOutcome = nil
}

// endSession notes that an engine stores each outcome that a step has returned, even during a shutdown.
func (j *journal) endSession(se *session) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if se.isCutOff.Load() || se.began < j.lastResume {
		return
	}
	for _, a := range se.attemptsWithAnOutcome {
		// Another engine may have replaced a result that was queued during a stall. The later outcomes are then dropped.
		if !se.hasStalled.Load() || len(a.execution.queuedResults()) == 0 {
			a.step.storedUntilResume = checkpointProof{j.nextPosition(), se}
		}
	}
}

// endStep checks the result of a step's call, which may be a replay.
func (j *journal) endStep(x *execution, c *call, token int, err error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	st, se := x.record.step(x.Round, c.name), x.session
	// An engine that has stalled may store checkpoints in a generation that has been deleted, where they do not count.
	isCurrent := !se.hasStalled.Load()
	switch {
	case errors.Is(err, flow.ErrCancelled):
		j.reportIf(c.ignoresCancel, "a step with IgnoreCancel was cancelled: %s", x.describe(c))
		hidesEffect := isCurrent && c.kind != kindTransaction && !x.record.hasSeenDeploy() && st.hasBegunWithoutFailure()
		j.reportIf(hidesEffect, "a step was cancelled although an engine had begun it: %s", x.describe(c))
	case err != nil:
		if se.began > j.lastResume && st.storedUntilResume.position <= j.lastResume {
			st.storedUntilResume = checkpointProof{j.nextPosition(), se}
		}
	default:
		if isCurrent && x.record.firstStored == 0 {
			x.record.firstStored = j.nextPosition()
		}
		if st.stored.position == 0 {
			st.stored = checkpointProof{j.nextPosition(), se}
		}
		j.reportIf(j.attempts[token].step != st, "%s returned the result of %s", x.describe(c), j.attempts[token])
		if isCurrent {
			j.reportIf(st.token != 0 && st.token != token, "a replay returned another result: %s", x.describe(c))
			st.token = token
		}
	}
}

// confirmResults notes that results which x had only queued must now be stored, because x has begun an ordinary step.
func (j *journal) confirmResults(x *execution, tokens []int) {
	for _, token := range tokens {
		j.mu.Lock()
		c := j.attempts[token].call
		j.mu.Unlock()
		j.endStep(x, c, token, nil)
	}
}

func (st *stepRecord) hasBegunWithoutFailure() bool {
	for _, a := range st.attempts {
		if a.outcome == failedTransiently || a.outcome == failedPermanently {
			return false
		}
	}
	return len(st.attempts) > 0
}

// endWait checks the result of a wait for a signal, which may be a replay.
func (j *journal) endWait(x *execution, c *call, token int, err error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.reportIf(err == nil && token == 0, "a wait returned a payload that was never sent: %s", x.describe(c))
	for _, sent := range x.record.signals {
		isForThisWait := sent.wait == callID{x.Round, c.checkpoint}
		if err == nil && sent.token == token {
			sent.isRead = true
			j.reportIf(isForThisWait && sent.isLate, "a late signal won: %s", x.describe(c))
		}
		// An engine that has stalled may have reached the wait first, and so have an earlier deadline.
		lost := isForThisWait && !sent.isLate && errors.Is(err, flow.ErrTimeout) && !x.record.isDisturbed
		j.reportIf(lost, "a wait timed out although a signal came in time: %s", x.describe(c))
	}
}

func (j *journal) reachChild(x *execution, id string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if child := j.recordOf(id); !child.wasListed {
		child.mustNotStart = !x.record.isDisturbed && x.record.cancelled.isKnown(x.session.began, j.clock.Now())
	}
}

// forgetRun drops the record of a deleted child, because an engine that stalled while starting it can start it again.
func (j *journal) forgetRun(name string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	delete(j.runs, name)
	j.recordOf(name).wasListed = true
}

func (j *journal) recordResume() {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.lastResume = j.nextPosition()
}
