package flowmodel

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const (
	defaultActionScenarios = 8
	// Many runs share a scenario, so that one kill hits several, and the setup of its engines costs little for each.
	wavesPerScenario, runsPerWave = 5, 10
)

// TestActionModel checks that each effect of an action is either kept or undone once, although each deploy replaces the function of
// every run from a random call on. A run that a deploy has blocked is rolled back.
func TestActionModel(t *testing.T) {
	runActionScenarios(t, defaultActionScenarios, func(*actionScenario, uint64) {},
		"deploys", "kills", "stalls", "cancellations", "lost replies", "calls repeated after a kill or stall", "DONE", "FAILED", "CANCELLED",
		"actions kept", "actions undone", "actions failed", "rollbacks", "runs that several versions have executed",
		"blocked at ContinueAsNew")
}

// runActionScenarios logs the counts of all events. It requires the given events, unless fewer scenarios than the default have run.
func runActionScenarios(t *testing.T, defaultCount int, configure func(s *actionScenario, index uint64), events ...string) {
	mongotest.SkipIfShort(t, "sends many commands")
	totals := newEventCounts()
	runScenarios(t, defaultCount, func(t *testing.T, server *mongotest.Server, seed, index uint64) *actionScenario {
		s := newActionScenario(t, server, seed, index, totals)
		configure(s, index)
		return s
	})
	totals.check(t, defaultCount, events...)
}

type actionScenario struct {
	*scenario
	enginesCtx   context.Context
	service      *sagaService
	sagas        *flow.Workflow[sagaInput, []string]
	idle         [2]*sagaProcess // two, so that cached histories become outdated; nil until needed
	processCount int
	drains       int
	totals       *eventCounts

	hasRepairs, hasFixedCode bool
}

func newActionScenario(t *testing.T, server *mongotest.Server, seed, index uint64, totals *eventCounts) *actionScenario {
	s := &actionScenario{scenario: newEmptyScenario(t, server, seed, index, theme{}), totals: totals}
	s.codec = codecOfScenario(t, index)
	s.service = &sagaService{seed: s.Uint64(), runs: map[string]*sagaRecord{}, keys: map[string]bool{}, counts: map[string]int{}}
	s.setUpDatabase(seed, index)
	s.enginesCtx, s.service.stopEngines = context.WithCancel(s.ctx)
	s.sagas = flow.Register[sagaInput, []string](s.operator, "saga", nil)
	return s
}

func (s *actionScenario) run() {
	for wave := range maxStalls {
		if wave < wavesPerScenario {
			s.startWave()
		}
		s.listRuns()
		s.signalAndCancel(8)
		s.drainWithFault()
		if s.chance(60) {
			s.deployNewFunctions()
		}
		s.clock.Advance(leaseFor + time.Second)
		s.repairSome(s.selectRuns(isUnfinished), 35)
		s.repairSome(s.selectRuns(isFinished), 15)
	}
	s.finishSagas()
	for id, run := range s.runs {
		var reached []string
		if run.Status == "DONE" {
			var err error
			reached, err = s.sagas.Handle(id).Result(s.ctx)
			s.requireNoError(err)
		}
		d := s.describe(id)
		s.service.update(id, func(r *sagaRecord) { r.checkFinishedRun(d, reached) })
	}
	s.stopAtViolation()
	s.service.mu.Lock()
	defer s.service.mu.Unlock()
	for event, n := range s.service.counts {
		s.totals.add(event, n)
	}
	s.totals.count(scenarioEvent)
	s.totals.add("runs", s.starts)
	s.totals.add("children", len(s.runs)-s.starts)
}

func (s *actionScenario) startWave() {
	for range runsPerWave {
		s.starts++
		id := fmt.Sprint("run", s.starts)
		_, err := s.sagas.Start(s.ctx, id, sagaInput{HasNoActions: s.hasRepairs && s.starts%2 == 0})
		s.requireNoError(err)
		if s.hasRepairs { // most waits would otherwise time out, and leave no signal for a rewind to return
			s.requireNoError(s.operator.Signal(s.ctx, id, "wait0", 1, ""))
		}
	}
}

func (s *actionScenario) deployNewFunctions() {
	if s.hasFixedCode {
		return
	}
	s.version++
	s.service.count("deploys")
}

// signalAndCancel cancels the given percentage of the unfinished runs, and half of the blocked ones. It terminates those that no version of
// the code can continue.
func (s *actionScenario) signalAndCancel(percent int) {
	for _, id := range s.selectRuns(isUnfinished) {
		run := s.runs[id]
		if s.terminateIfStranded(id) {
			continue
		}
		d := diceFor(s.service.seed, id, s.drains)
		if waitsForSignal(run) && d.chance(40) {
			name := fmt.Sprint("wait", d.IntN(namesPerKind["wait"]))
			s.service.update(id, func(r *sagaRecord) { r.logf("signal %s", name) })
			s.requireNoError(s.operator.Signal(s.ctx, id, name, 1, ""))
		}
		if d.chance(percent) || run.ActivePath == blocked && d.chance(50) {
			s.cancelOnce(id)
		}
	}
}

func (s *actionScenario) terminateIfStranded(id string) (isTerminated bool) {
	s.service.update(id, func(r *sagaRecord) {
		isTerminated = r.isStranded && s.runs[id].ActivePath == blocked
		if isTerminated {
			r.logf("terminate")
			r.isTerminated = true
			s.requireNoError(s.operator.Terminate(s.ctx, id, ""))
		}
	})
	return isTerminated
}

// cancelOnce never repeats a cancellation, because that could hide the loss of the first.
func (s *actionScenario) cancelOnce(id string) {
	s.service.update(id, func(r *sagaRecord) {
		if !r.isCancelled {
			r.logf("cancel")
			r.isCancelled = true
			s.service.counts["cancellations"]++
			s.requireNoError(s.operator.Cancel(s.ctx, id))
		}
	})
}

// maxSkipsByPoint has the points at which a process freezes, and roughly how often a Drain passes each.
var maxSkipsByPoint = map[stallPoint]int{beforeWrite: 50, inDo: 30, inUndo: 10, beforeRecord: 8, beforeKeep: 2, beforeDecision: 3}

// drainUntil lets an idle process execute the latest deploy, and returns that process.
func (s *actionScenario) drainUntil(point stallPoint) *sagaProcess {
	s.drains++
	i := s.IntN(len(s.idle))
	if s.idle[i] == nil || s.idle[i].wasFrozen() {
		s.idle[i] = s.newSagaProcess()
	}
	p := s.idle[i]
	p.version = s.version
	p.drain(point, s.IntN(max(maxSkipsByPoint[point], 1)))
	s.listRuns()
	return p
}

// drainWithFault kills or stalls a process. Usually another process, with other code, then takes its runs over.
func (s *actionScenario) drainWithFault() {
	point, fault := pick(s.dice, slices.Sorted(maps.Keys(maxSkipsByPoint))...), pick(s.dice, "kills", "kills", "stalls")
	p := s.drainUntil(point)
	if !p.wasFrozen() {
		return
	}
	s.service.count(fault)
	var held []string
	for _, id := range s.selectRuns(s.isRunningOrLeased) {
		s.service.update(id, func(r *sagaRecord) {
			r.logf("the test %s %s %s", fault, p, point)
			r.isDisturbed, r.mayGetLateWrites = true, r.mayGetLateWrites || fault == "stalls"
			if r.lastProcess == p && s.runs[id].Status == "RUNNING" {
				held = append(held, id)
				s.service.counts["runs hit by "+fault]++
			}
		})
	}
	s.signalAndCancel(10)
	s.repairSome(held, 10)
	if s.chance(70) {
		s.deployNewFunctions()
	}
	if s.chance(80) {
		s.endLeases(held, fault == "kills" || s.chance(30) || s.hasRepairs && s.chance(70))
		s.repairSome(held, 60)
		s.drainUntil(nowhere)
	}
	if fault == "stalls" {
		p.release()
	}
}

// isRunningOrLeased includes a suspended run whose lease the frozen process has yet to release. Its next activation also follows a crash.
func (s *actionScenario) isRunningOrLeased(run mongostore.Summary) bool {
	if !isSuspended(run) {
		return run.Status == "RUNNING"
	}
	stored, err := s.operator.Store().Inspect(s.ctx, run.ID)
	s.requireNoError(err)
	return !stored.LeasedUntil.IsZero()
}

// endLeases can leave the clock alone. A stalled process then still trusts its last read of the lease.
func (s *actionScenario) endLeases(ids []string, byTime bool) {
	if byTime {
		s.clock.Advance(leaseFor + time.Second)
		return
	}
	for _, id := range ids {
		_, err := s.operator.Store().Interrupt(s.ctx, id)
		s.requireNoError(err)
		_, err = s.operator.Store().RetryNow(s.ctx, id)
		s.requireNoError(err)
	}
}

// finishSagas requires that every run finishes without a further deploy. It cancels only blocked runs.
func (s *actionScenario) finishSagas() {
	for range maxFinishingRounds {
		if s.drainUntil(nowhere); len(s.selectRuns(isUnfinished)) == 0 {
			return
		}
		s.signalAndCancel(0)
		s.clock.Advance(4 * leaseFor)
	}
	for _, id := range s.selectRuns(isUnfinished) {
		s.service.update(id, func(r *sagaRecord) { r.reportIf(true, "the run never finishes") })
	}
	s.stopAtViolation()
}

func (s *actionScenario) listRuns() {
	before := s.runs
	s.runs = map[string]mongostore.Summary{}
	for run, err := range s.operator.Store().All(s.ctx, mongostore.ListOptions{}) {
		s.requireNoError(err)
		if s.runs[run.ID] = run; run.Version == before[run.ID].Version {
			continue
		}
		s.service.update(run.ID, func(r *sagaRecord) {
			if r.logf("  the run is %s %s %q", run.Status, run.ActivePath, run.Outcome); isSuspended(run) && run.ActivePath == blocked {
				r.checkBlockedRun(run, s.version)
			}
		})
	}
	s.stopAtViolation()
}

func (s *actionScenario) stopAtViolation() {
	s.service.mu.Lock()
	defer s.service.mu.Unlock()
	if v := s.service.violations; len(v) > 0 {
		s.t.Fatalf("invariant violated by %s:\n%s", v[0].id, strings.Join(v[0].lines, "\n"))
	}
}
