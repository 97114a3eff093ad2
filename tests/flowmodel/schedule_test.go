package flowmodel

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestScheduleModel stalls, overtakes and restarts the engines of a schedule whose runs may outlast its period.
func TestScheduleModel(t *testing.T) { runScenarios(t, 4, newScheduleScenario) }

const scheduleName, schedulePeriod = "report", time.Minute

var scheduleOptions = []flow.ScheduleOptions{
	{SkipOverlap: true},
	{SkipOverlap: true, CatchUp: retention}, // longer than a scenario
	{CatchUp: 150 * time.Second},
	{SkipOverlap: true, Start: flow.StartOptions{Timeout: 80 * time.Second}},
}

type scheduleScenario struct {
	*scenario
	opts      flow.ScheduleOptions
	durations []time.Duration // of the runs, in turn
	began     time.Time
	keys      map[time.Time]string // the idempotency key of each run's step; guarded by the journal's lock
}

func newScheduleScenario(t *testing.T, server *mongotest.Server, seed, index uint64) *scheduleScenario {
	s := &scheduleScenario{scenario: newEmptyScenario(t, server, seed, index, theme{name: "schedule"}), keys: map[time.Time]string{}}
	s.opts, s.began = scheduleOptions[index%uint64(len(scheduleOptions))], s.clock.Now()
	for range 5 {
		s.durations = append(s.durations, pick(s.dice, 0, 0, 10*time.Second, 90*time.Second, longestWait))
	}
	s.register = s.registerSchedule
	s.setUp(seed, index, s)
	return s
}

func (s *scheduleScenario) String() string {
	return fmt.Sprintf("%+v, runs of %v\n", s.opts, s.durations)
}

func (s *scheduleScenario) registerSchedule(p *process) {
	w := flow.Register(p.engine, scheduleName, func(c *flow.Context, at time.Time) (int, error) {
		err := flow.Do(c, "work", func(ctx context.Context) error {
			s.beginWork(at, flow.IdempotencyKey(ctx))
			p.gate.pass(inStep)
			return nil
		})
		if err != nil {
			return 0, err
		}
		return 0, flow.Sleep(c, "rest", s.durations[at.Minute()%len(s.durations)])
	})
	next := func(last time.Time) time.Time { return last.Truncate(schedulePeriod).Add(schedulePeriod) }
	w.ScheduleWith(scheduleName, next, func(at time.Time) time.Time { return at }, s.opts)
}

func (s *scheduleScenario) beginWork(at time.Time, key string) {
	j := s.journal
	j.mu.Lock()
	defer j.mu.Unlock()
	j.reportIf(s.clock.Now().Before(at), "the run for %v began early", at)
	j.reportIf(s.keys[at] != "" && s.keys[at] != key, "%v has two runs", at)
	s.keys[at] = key
}

func (s *scheduleScenario) run() {
	s.drainOn(s.processes[0], nowhere)
	for range operationsPerScenario {
		s.advanceBy(pick(s.dice, 0, 20*time.Second, 20*time.Second, schedulePeriod, schedulePeriod, longestWait))
		if p := pick(s.dice, s.processes[1:]...); s.mayStall(p) && s.chance(50) {
			s.drainOn(p, pick(s.dice, beforeWrite, beforeWrite, beforeWrite, inStep))
		}
		if s.chance(60) {
			s.advanceBy(pick(s.dice, 0, schedulePeriod))
			s.interruptHeldRuns()
			s.drainOn(s.processes[0], nowhere)
		}
		if p, ok := s.pickProcess(true); ok && s.chance(50) {
			s.journal.logf("end the stall of %s", p)
			pick(s.dice, p.release, p.release, p.shutDown)()
			s.refresh()
		}
	}
}

func (s *scheduleScenario) drainOn(p *process, point stallPoint) {
	s.journal.logf("%s drains", p)
	finished := p.drain(point, s.IntN(8))
	if s.refresh(); finished {
		s.checkNoTimeIsMissed()
		return
	}
	s.journal.logf("%s stalls %s", p, point)
	s.stalls++
	s.held = s.selectRuns(func(run mongostore.Summary) bool { return !s.inspect(run.ID).LeasedUntil.IsZero() })
}

// refresh lists the runs. With SkipOverlap, each must have finished before a later one.
func (s *scheduleScenario) refresh() {
	before := s.runs
	s.runs = map[string]mongostore.Summary{}
	for run, err := range s.operator.Store().All(s.ctx, mongostore.ListOptions{}) {
		s.requireNoError(err)
		if s.runs[run.ID] = run; run.Version != before[run.ID].Version {
			s.journal.logf("  %s is %s %s %q", run.ID, run.Status, run.ActivePath, run.Outcome)
		}
		s.journal.reportViolationIf(run.ActivePath == blocked, "%s is blocked: %s", run.ID, run.Outcome)
	}
	ids := s.scheduledRuns()
	for i := 1; i < len(ids) && s.opts.SkipOverlap; i++ {
		s.journal.reportViolationIf(isUnfinished(s.runs[ids[i-1]]), "%s overlaps %s", ids[i], ids[i-1])
		s.journal.reportViolationIf(s.opts.CatchUp > 0 && ids[i] != s.runIDAfter(i+1), "%s was started out of turn", ids[i])
	}
	s.stopIfViolated()
}

// scheduledRuns returns the IDs in the order of their times.
func (s *scheduleScenario) scheduledRuns() []string {
	return s.selectRuns(func(run mongostore.Summary) bool { return strings.HasPrefix(run.ID, scheduleName+"@") })
}

func (s *scheduleScenario) runIDAfter(periods int) string {
	return scheduleName + "@" + s.began.Add(time.Duration(periods)*schedulePeriod).UTC().Format(time.RFC3339)
}

// checkNoTimeIsMissed is for when an engine has drained.
func (s *scheduleScenario) checkNoTimeIsMissed() {
	elapsed, schedule := s.clock.Now().Sub(s.began), s.runs["schedule "+scheduleName]
	latest := int(elapsed / schedulePeriod)
	if s.isDelayed(schedule.ID) || strings.HasPrefix(schedule.ActivePath, "previous run") {
		return
	}
	s.journal.reportViolationIf(schedule.Status != "WAITING", "the schedule is %s", schedule.Status)
	overlapsLatest := func(id string) bool {
		return isUnfinished(s.runs[id]) || s.runs[id].FinishedAt.Sub(s.began) >= elapsed.Truncate(schedulePeriod)
	}
	if s.opts.SkipOverlap && s.opts.CatchUp == 0 && slices.ContainsFunc(s.scheduledRuns(), overlapsLatest) {
		return
	}
	for n := latest; n > 0 && (n == latest || elapsed-time.Duration(n)*schedulePeriod <= s.opts.CatchUp); n-- {
		_, exists := s.runs[s.runIDAfter(n)]
		s.journal.reportViolationIf(!exists, "%s was not started", s.runIDAfter(n))
	}
	s.stopIfViolated()
}
