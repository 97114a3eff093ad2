package flowmodel

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// ledgerCollection has the token of each attempt of a transaction that has committed.
const ledgerCollection = "ledger"

// scenario is one program with its database, engines and operations.
type scenario struct {
	dice
	t       *testing.T
	ctx     context.Context
	server  *mongotest.Server
	db      string
	ledger  *mongo.Collection
	clock   *mongostoretest.Clock
	theme   theme
	program program
	journal *journal

	hasRepeatableSteps bool             // see mayRepeat
	codec              mongostore.Codec // of the action and order models; nil for the default
	register           func(*process)   // adds the workflows of another model to a new engine; may be nil

	operator  *flow.Engine // never executes runs
	starter   *flow.Workflow[input, string]
	processes []*process // the first never stalls
	version   int        // of the latest deploy
	hasFix    bool       // all engines make an optional call exactly if the run has stored it

	runs           map[string]mongostore.Summary // by ID, as last listed
	rootNames      map[string]string             // input.Name by ID
	held           []string                      // the IDs of the runs that the latest stalled engine has leased
	isIdle         bool                          // nothing has happened since an engine last drained
	starts, stalls int

	overrides         map[quotaID]int // the concurrencies that SetQuota has stored
	splitsLimits      bool
	limitsLeasedUntil time.Time // by an engine that has stalled
}

func newScenario(t *testing.T, server *mongotest.Server, seed, index uint64) *scenario {
	return newScenarioOf(t, server, seed, index, themes[index%uint64(len(themes))])
}

func newScenarioOf(t *testing.T, server *mongotest.Server, seed, index uint64, th theme) *scenario {
	s := newEmptyScenario(t, server, seed, index, th)
	s.program = generateProgram(s.dice, s.theme)
	s.setUp(seed, index, s.program)
	return s
}

func newEmptyScenario(t *testing.T, server *mongotest.Server, seed, index uint64, th theme) *scenario {
	return &scenario{
		dice: dice{rand.New(rand.NewPCG(seed, index))}, t: t, server: server, clock: new(mongostoretest.Clock),
		theme: th, rootNames: map[string]string{}, overrides: map[quotaID]int{},
	}
}

// setUp creates the database and the engines. A failure prints code.
func (s *scenario) setUp(seed, index uint64, code fmt.Stringer) {
	t := s.t
	s.journal = newJournal(s.clock, s.program)
	t.Cleanup(func() { // runs after the engines have stopped
		if t.Failed() {
			t.Logf("program (%s):\n%soperations:\n%s", s.theme.name, code, strings.Join(s.journal.lines, "\n"))
		}
	})
	s.setUpDatabase(seed, index)
	s.starter = flow.Register[input, string](s.operator, "model", nil)
	s.processes = []*process{
		s.newProcess("A", 4, mongotest.Timeout), s.newProcess("B", 1, mongotest.Timeout), s.newProcess("C", 1, time.Millisecond),
	}
}

func (s *scenario) setUpDatabase(seed, index uint64) {
	t := s.t
	ctx, cancel := context.WithTimeout(t.Context(), 3*mongotest.Timeout) // for all operations together
	t.Cleanup(cancel)
	s.ctx = ctx
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("to repeat: %s=%d %s=%d go test -run '^%s$' ./tests/flowmodel",
				mongotest.EnvSeed, seed, envScenarios, index+1, strings.ReplaceAll(t.Name(), "/", "$/^"))
		}
	})
	schema := "flowmodel"
	if s.theme.hasLimits {
		schema += " with limits"
	}
	client, db := s.server.IndexedDatabase(t, schema, func(client *mongo.Client, db string) {
		s.requireNoError(s.newOperator(client, db).Setup(ctx))
		s.requireNoError(client.Database(db).CreateCollection(ctx, ledgerCollection))
	})
	s.db, s.ledger, s.operator = db, client.Database(db).Collection(ledgerCollection), s.newOperator(client, db)
}

func (s *scenario) newOperator(client *mongo.Client, db string) *flow.Engine {
	store, err := mongostore.New(client, mongostore.Config{Database: db, Clock: s.clock, Codec: s.codec, OpTimeout: mongotest.Timeout})
	s.requireNoError(err)
	s.t.Cleanup(func() { s.requireNoError(store.Close(context.Background())) })
	e, err := flow.New(store, flow.Options{Limits: s.program.limits})
	s.requireNoError(err)
	return e
}

func (s *scenario) requireNoError(err error) {
	s.t.Helper()
	require.NoError(s.t, err)
}

func (s *scenario) run() {
	s.start()
	s.start()
	for range operationsPerScenario {
		if !s.isIdle && s.chance(65) {
			s.drain()
		}
		s.applyRandomOperation()
	}
	s.finishAllRuns()
	s.checkNoHolderRemains()
	s.logRateUse()
	s.checkLedger()
	s.stopIfViolated()
}

// maxFinishingRounds is far more than the number of suspensions of any program.
const maxFinishingRounds = 200

// finishAllRuns ends all disturbances, and supplies whatever the runs wait for. Each run must then finish.
func (s *scenario) finishAllRuns() {
	s.journal.logf("finish all runs")
	for s.release() {
	}
	for s.unpause() {
	}
	s.removeOverrides()
	for range maxFinishingRounds {
		s.drainOn(pick(s.dice, s.processes...), nowhere)
		if id, ok := s.pickRun(s.isResumableRoot); ok {
			s.resumeRun(id)
			continue
		}
		unfinished := s.selectRuns(isUnfinished)
		if len(unfinished) == 0 {
			return
		}
		for _, id := range unfinished {
			if s.runs[id].ActivePath == blocked && s.applyRemedy(id) {
				continue
			}
			for _, wait := range s.pendingWaits(id) {
				if wait.Until.IsZero() {
					s.sendSignal(id, signalOf(wait))
				}
			}
		}
		s.advanceBy(leaseFor + time.Second)
	}
	s.journal.reportViolation("runs never finish: %v", s.selectRuns(isUnfinished))
}

// refresh lists the runs, checks those that have finished, and stops the test after any violation.
func (s *scenario) refresh() {
	s.isIdle = false
	before := s.runs
	s.runs = map[string]mongostore.Summary{}
	for run, err := range s.operator.Store().All(s.ctx, mongostore.ListOptions{}) {
		s.requireNoError(err)
		s.runs[run.ID] = run
	}
	for _, id := range slices.Sorted(maps.Keys(s.runs)) {
		if run := s.runs[id]; run.Status != before[id].Status || run.ActivePath != before[id].ActivePath {
			s.journal.logf("  %s is %s %s %q", s.nameOf(id), run.Status, run.ActivePath, run.Outcome)
		}
		s.checkListedRun(s.runs[id])
	}
	for id, run := range before {
		if _, exists := s.runs[id]; !exists && run.ParentID != "" {
			s.journal.forgetRun(id)
		}
	}
	s.stopIfViolated()
}

func (s *scenario) stopIfViolated() {
	s.journal.mu.Lock()
	violations := slices.Clone(s.journal.violations)
	s.journal.mu.Unlock()
	if len(violations) > 0 {
		s.t.Fatalf("invariant violated after the last operation below: %s", strings.Join(slices.Compact(violations), "\n"))
	}
}

// nameOf returns the input.Name of the current run with the ID.
func (s *scenario) nameOf(id string) string {
	if name, isRoot := s.rootNames[id]; isRoot {
		return name
	}
	return id
}

func isUnfinished(run mongostore.Summary) bool { return run.FinishedAt.IsZero() }

func isFinished(run mongostore.Summary) bool { return !isUnfinished(run) }

func isSuspended(run mongostore.Summary) bool {
	return run.Status == "WAITING" || run.Status == "RETRYING"
}

func isPaused(run mongostore.Summary) bool { return !run.PausedAt.IsZero() }

func (s *scenario) isHeldAndUnfinished(run mongostore.Summary) bool {
	return isUnfinished(run) && slices.Contains(s.held, run.ID)
}

func (s *scenario) selectRuns(matches func(mongostore.Summary) bool) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(s.runs)), func(id string) bool { return !matches(s.runs[id]) })
}

// pickRun prefers a run that a stalled engine holds.
func (s *scenario) pickRun(matches func(mongostore.Summary) bool) (id string, ok bool) {
	ids := s.selectRuns(matches)
	if held := slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return !slices.Contains(s.held, id) }); len(held) > 0 && s.chance(80) {
		ids = held
	}
	if len(ids) == 0 {
		return "", false
	}
	return pick(s.dice, ids...), true
}

func (s *scenario) describe(id string) *flow.Description {
	d, err := s.operator.Describe(s.ctx, id)
	s.requireNoError(err)
	return d
}

func (s *scenario) inspect(id string) *mongostore.Inspection {
	stored, err := s.operator.Store().Inspect(s.ctx, id)
	s.requireNoError(err)
	return stored
}

// blocked is the name of the pending call of a blocked run. It hides the other calls in ActivePath.
const blocked = "blocked"

func waitsForSignal(run mongostore.Summary) bool {
	return strings.Contains(run.ActivePath, "signal ") || run.ActivePath == blocked
}

// pendingWaits returns the waits for signals at which a run is suspended.
func (s *scenario) pendingWaits(id string) []flow.Pending {
	if !waitsForSignal(s.runs[id]) {
		return nil
	}
	return slices.DeleteFunc(s.describe(id).Pending, func(p flow.Pending) bool { return signalOf(p) == "" })
}

// signalOf returns the name of the signal that a call waits for, or "".
func signalOf(p flow.Pending) string {
	name, isWait := strings.CutPrefix(p.Name, "signal ")
	if name, _, _ = strings.Cut(name, "#"); isWait {
		return name
	}
	return ""
}

func roundOf(run mongostore.Summary) (round int) {
	_, _ = fmt.Sscan(run.Labels()[roundLabel], &round) // a run that has never suspended has no label
	return round
}
