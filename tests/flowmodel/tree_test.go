package flowmodel

import (
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestTreeModel generates trees of attached children, with Select, Map, streams, delays, timeouts and interruptible steps. Its deploys
// use Version, so unlike those of TestModel they hide no stored call.
func TestTreeModel(t *testing.T) { runScenarios(t, 18, newTreeScenario) }

var treeThemes = []theme{
	{name: "everything", stalls: 35, optional: 15, broken: 8},
	{
		name: "children", stalls: 50, optional: 5, broken: 8, calls: map[kind]int{kindSelect: 8, kindAttach: 10},
		operations: map[string]int{"cancel": 6, "terminate": 3, "start and stall": 12, "signal": 20, "deploy": 5},
	},
	{
		name: "maps", stalls: 50, optional: 5, broken: 20, calls: map[kind]int{kindMap: 24},
		operations: map[string]int{"cancel": 5, "resume": 8, "interrupt": 6, "start and stall": 12},
	},
	{
		name: "reruns", stalls: 45, optional: 10, broken: 30, calls: map[kind]int{kindStep: 20},
		operations: map[string]int{"signal with start": 20, "interrupt": 6}, operationsDuringStall: map[string]int{"signal with start": 12},
	},
	{
		name: "limits", stalls: 30, optional: 5, broken: 25, hasLimits: true, calls: map[kind]int{kindAttach: 10},
		operations: map[string]int{"start": 10, "terminate": 3, "resume and cancel": 12},
	},
	{name: "deploys and failures", stalls: 25, optional: 40, broken: 25, operations: map[string]int{"deploy": 10, "resume": 10}},
}

// treeScenario has the engines, the clock and the journal of a scenario, but its own workflows, operations and invariants.
type treeScenario struct {
	*scenario
	treeJournal
	code treeProgram
	tree *flow.Workflow[treeInput, string] // of the operator, which has the latest code for CheckReplay

	stored       map[string]storedRun // by ID, as last listed
	streamEnds   map[string]int64     // by ID: the last position read
	delayedUntil map[string]time.Time // by ID; see isDelayed
	interruption atomic.Pointer[interruption]
}

func newTreeScenario(t *testing.T, server *mongotest.Server, seed, index uint64) *treeScenario {
	s := &treeScenario{scenario: newEmptyScenario(t, server, seed, index, treeThemes[index%uint64(len(treeThemes))])}
	s.treeJournal = treeJournal{
		records: map[string]*treeRecord{}, generations: map[bson.ObjectID]*generation{}, effects: map[int]*effect{},
		attempts: map[string][]*effect{}, events: map[int]*sentEvent{}, heldBy: map[*session][]string{},
	}
	s.code, s.streamEnds, s.delayedUntil = generateTreeProgram(s.dice, s.theme), map[string]int64{}, map[string]time.Time{}
	if s.theme.hasLimits {
		limit := func() flow.Limit { return flow.Limit{Total: flow.Quota{Concurrency: 1 + s.IntN(2)}} }
		s.program.limits = map[string]flow.Limit{runLimit: limit(), childLimit: limit(), stepLimit: limit()}
	}
	s.register = func(p *process) { s.registerOn(p.engine, p) }
	s.setUp(seed, index, s.code)
	s.tree = s.registerOn(s.operator, nil)
	return s
}

// storedRun is a run with its snapshot.
type storedRun struct {
	mongostore.Summary
	runformat.State
	in     treeInput
	timers []mongostore.Timer
}

// load may be called in any goroutine.
func (s *treeScenario) load(id string) (r storedRun, exists bool) {
	stored, err := s.operator.Store().Inspect(s.ctx, id)
	if err == nil {
		r.Summary, r.timers = stored.Summary, stored.Timers
		err = errors.Join(json.Unmarshal(stored.Data, &r.State), json.Unmarshal([]byte(r.Input.JSON), &r.in))
	}
	if err != nil && !errors.Is(err, mongostore.ErrNotFound) {
		s.journal.reportViolation("cannot load %s: %v", id, err)
	}
	return r, err == nil
}

func (s *treeScenario) run() {
	s.start()
	for range operationsPerScenario {
		if !s.isIdle && s.chance(65) {
			s.drain()
		}
		s.applyRandomOperation()
	}
	for _, id := range rootIDs {
		if isSuspended(s.runs[id]) && s.chance(50) {
			s.sendEvent(id)
		}
	}
	s.journal.logf("finish all runs")
	for s.chance(50) && s.release() { // an engine that stays stalled has crashed
	}
	s.version = codeVersions - 1
	s.processes[0].version = s.version
	s.finishAllRuns()
	for s.release() {
	}
	s.finishAllRuns()
	s.readRemainingEvents()
	s.advanceBy(leaseFor + time.Second) // a terminated run keeps its slots until its lease ends
	s.drainOn(s.processes[0], nowhere, 0)
	s.checkLimitsAreIdle()
	s.stopIfViolated()
}

// finishAllRuns supplies the signals that the runs wait for. Each run must then finish.
func (s *treeScenario) finishAllRuns() {
	for range maxFinishingRounds {
		s.drainOn(s.processes[0], nowhere, 0)
		unfinished := s.selectRuns(isUnfinished)
		if len(unfinished) == 0 {
			return
		}
		for _, id := range unfinished {
			if names := s.selectedSignals(id); len(names) > 0 && s.chance(30) {
				s.sendSignal(id, names[0])
			}
		}
		s.advanceBy(longestWait + time.Second)
	}
	s.journal.reportViolation("runs never finish: %v", s.selectRuns(isUnfinished))
	s.stopIfViolated()
}

// refresh lists the runs, checks those that have changed, and stops the test after any violation.
func (s *treeScenario) refresh() {
	before := s.stored
	s.isIdle, s.runs, s.stored = false, map[string]mongostore.Summary{}, map[string]storedRun{}
	var changed []string
	for run, err := range s.operator.Store().All(s.ctx, mongostore.ListOptions{}) {
		s.requireNoError(err)
		if s.runs[run.ID], s.stored[run.ID] = run, before[run.ID]; run.Version != before[run.ID].Version {
			s.stored[run.ID], _ = s.load(run.ID)
			changed = append(changed, run.ID)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(before)) {
		if _, exists := s.runs[id]; !exists {
			s.waiveEvents(id)
			delete(s.streamEnds, id)
		}
	}
	for _, id := range slices.Sorted(slices.Values(changed)) {
		r := s.stored[id]
		s.journal.logf("  %s is %s %s %q (cancel %t, maps %v)", r.in.Name, r.Status, r.ActivePath, r.Outcome, r.Cancel, r.Maps)
		s.checkChangedRun(before[id], r)
	}
	s.stopIfViolated()
}
