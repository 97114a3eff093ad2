package flowmodel

import (
	"cmp"
	"errors"
	"fmt"
	"sync"

	"github.com/execstore/mongostore"
)

// sagaService is a fake idempotent service. Its ledger is the oracle of TestActionModel, and it checks each call as it happens.
type sagaService struct {
	seed        uint64
	stopEngines func() // after a violation, because a faulty engine may never become idle

	mu         sync.Mutex
	position   int // orders the events, and is the source of results
	runs       map[string]*sagaRecord
	keys       map[string]bool
	counts     map[string]int
	violations []*sagaRecord
}

// sagaRecord is the ledger of one run.
type sagaRecord struct {
	service   *sagaService
	id        string
	round     int
	entries   map[string]*ledgerEntry // by step
	stepCalls int
	lines     []string
	repairs   repairLedger
	deployLedger

	lastProcess            *sagaProcess
	isCancelled, isUndoing bool
	blockedBy              string // the latest reason
	// The run was due or leased when a process was killed or stalled. Only a stalled process continues later.
	isDisturbed, mayGetLateWrites bool
}

// actionRequest is the input of an action. It differs in each replay, so the function must pass the result of StoredInput.
type actionRequest struct {
	Run, Step, Action     string
	Round, ReachedAt      int
	IsLate, FollowsCancel bool // IsLate means that the process may have lost its lease
}

type ledgerEntry struct {
	request  actionRequest
	do, undo operation
	// A Keep that has not returned may or may not have been stored in time.
	unreturnedKeeps int
	isKept          bool
}

// operation is the state of one idempotency key. Its times are positions.
type operation struct {
	key                            string
	calls                          int
	beganAt, appliedAt, answeredAt int // the result of do is appliedAt
	isRejected                     bool
	answeredTo                     *sagaProcess // the latest process that got a final answer
}

func (s *sagaService) update(id string, change func(*sagaRecord)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.position++; s.runs[id] == nil {
		s.runs[id] = &sagaRecord{service: s, id: id, entries: map[string]*ledgerEntry{}, repairs: newRepairLedger()}
	}
	change(s.runs[id])
}

func (s *sagaService) count(event string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.counts[event]++
}

func (r *sagaRecord) logf(format string, args ...any) {
	r.lines = append(r.lines, fmt.Sprintf(format, args...))
}

func (r *sagaRecord) reportIf(isViolated bool, format string, args ...any) {
	if isViolated {
		r.logf("VIOLATION: "+format, args...)
		r.service.violations = append(r.service.violations, r)
		r.service.stopEngines()
	}
}

// maxLinesPerRun is far more than any run logs.
const maxLinesPerRun = 1000

// beginFunction returns the code of p for the run, unless the run has been rolled back since that code was deployed.
func (s *sagaService) beginFunction(p *sagaProcess, id string, in sagaInput) (version int, code []statement) {
	s.update(id, func(r *sagaRecord) {
		version = r.chooseVersion(p.version)
		code = generateSaga(s.seed, version, id, in)
		r.logf("%s replays round %d with v%d: %v", p, in.Round, version, code)
		r.reportIf(len(r.lines) > maxLinesPerRun, "the function is replayed endlessly")
		r.reportIf(r.isUndoing && !p.wasFrozen(), "the function was called after an undo")
		r.round = max(r.round, in.Round)
		r.lastProcess = p
	})
	return version, code
}

func (s *sagaService) newRequest(p *sagaProcess, id, step string, round int, action string) (request actionRequest) {
	s.update(id, func(r *sagaRecord) {
		request = actionRequest{
			Run: id, Step: step, Action: action, Round: round, ReachedAt: s.position, IsLate: p.wasFrozen(), FollowsCancel: r.isCancelled,
		}
	})
	return request
}

// checkResult returns the step of the request, if the service has issued the result for it.
func (s *sagaService) checkResult(request actionRequest, result int) (passed []string) {
	s.update(request.Run, func(r *sagaRecord) {
		if e := r.entries[request.Step]; e != nil && e.do.appliedAt == result {
			passed = []string{request.Step}
		}
		r.reportIf(passed == nil, "%s returned a wrong result", request.Step)
	})
	return passed
}

func (s *sagaService) beginKeep(p *sagaProcess, id string, steps []string) {
	s.update(id, func(r *sagaRecord) {
		r.logf("%s calls Keep after %v", p, steps)
		for _, step := range steps {
			r.entries[step].unreturnedKeeps++
		}
	})
}

// endKeep leaves the verdict to confirmKeep, because the function cannot tell a dry run from a real replay.
func (s *sagaService) endKeep(p *sagaProcess, id string, steps []string) {
	s.update(id, func(r *sagaRecord) {
		r.logf("%s returns from Keep", p)
		for _, step := range steps {
			r.entries[step].unreturnedKeeps--
		}
	})
}

// confirmKeep takes the steps that the interceptor gets during a real Keep.
func (s *sagaService) confirmKeep(id string, steps []string) {
	s.update(id, func(r *sagaRecord) {
		for _, step := range steps {
			e := cmp.Or(r.entries[step], new(ledgerEntry))
			r.reportIf(e.unreturnedKeeps == 0, "a Keep has kept %s, which it does not cover", step)
			e.isKept = true
		}
	})
}

var (
	errUnavailable = errors.New("unavailable")
	errReplyLost   = errors.New("the reply was lost")
	errRejected    = mongostore.Permanent(errors.New("rejected"))
)

func (s *sagaService) callStep(p *sagaProcess, id, step, key string, round int) (err error) {
	s.update(id, func(r *sagaRecord) {
		r.stepCalls++
		err = pick(diceFor(s.seed, id, step, r.stepCalls), nil, nil, nil, nil, errUnavailable, errRejected)
		r.logf("%s calls %s: %v", p, step, err)
		r.checkAttemptAfterRepairs(p, "step "+step, key)
		for _, e := range r.entries {
			r.reportIf(e.request.Round == round && r.isCancelled && !r.isDisturbed && !p.wasFrozen(), "%s began after Cancel", step)
		}
	})
	return err
}

// serviceCall is one attempt of do or undo.
type serviceCall struct {
	actionRequest
	process                 *sagaProcess
	action, key, checkpoint string
	result                  int
	err                     error
	repeatsAnsweredCall     bool
}

func (r *sagaRecord) do(c *serviceCall) {
	if r.isDroppedAttempt(c) {
		c.err = errRejected
		return
	}
	e := cmp.Or(r.entries[c.Step], &ledgerEntry{request: c.actionRequest})
	r.entries[c.Step] = e
	r.answer(c, e, &e.do)
	r.reportIf(c.FollowsCancel && !c.IsLate, "%s was recorded after Cancel", c.Step)
	c.result = e.do.appliedAt
}

func (r *sagaRecord) undo(c *serviceCall) {
	e := cmp.Or(r.entries[c.Step], new(ledgerEntry))
	r.isUndoing = true
	r.answer(c, e, &e.undo)
	r.reportIf(c.result == 0 || c.result != e.do.appliedAt, "the undo of %s got a wrong result", c.Step)
}

// maxFailingCalls lets each operation end.
const maxFailingCalls = 3

// answer applies op at most once. It rejects a do only before its effect, and then for good. The rejection of an undo does not last.
func (r *sagaRecord) answer(c *serviceCall, e *ledgerEntry, op *operation) {
	s := r.service
	if op.calls++; op.calls == 1 {
		r.reportIf(s.keys[c.key], "%s has the key of another operation", c.checkpoint)
		op.key, op.beganAt, s.keys[c.key] = c.key, cmp.Or(op.beganAt, s.position), true
	}
	switch d, isDo := diceFor(s.seed, r.id, c.checkpoint, op.calls), op == &e.do; {
	case op.isRejected:
		c.err = errRejected
	case op.calls > maxFailingCalls:
	case op.appliedAt == 0 && d.chance(6):
		c.err, op.isRejected = errRejected, isDo
	case d.chance(16):
		c.err = pick(d, errUnavailable, errReplyLost)
	}
	isLost := errors.Is(c.err, errReplyLost)
	if isLost {
		s.counts["lost replies"]++
	}
	if c.err == nil || isLost {
		op.appliedAt = cmp.Or(op.appliedAt, s.position)
	}
	r.logf("%s calls %s: %v", c.process, c.checkpoint, c.err)
	r.checkAttemptAfterRepairs(c.process, c.checkpoint, c.key)
	r.reportIf(c.key != op.key, "%s got a second key", c.checkpoint)
	r.reportIf(c.actionRequest != e.request || c.action != c.Action, "%s did not get the stored action and input", c.checkpoint)
	r.lastProcess, c.repeatsAnsweredCall = c.process, op.answeredTo != nil
	r.reportIf(c.repeatsAnsweredCall && !op.answeredTo.wasFrozen() && !c.process.wasFrozen(), "%s was repeated without a fault", c.checkpoint)
	if c.err == nil || op.isRejected {
		op.answeredAt, op.answeredTo = cmp.Or(op.answeredAt, s.position), c.process
	}
}
