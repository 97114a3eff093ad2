package faults_test

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// flowRecord is the report line of TestFlowSurvivesKills on one topology.
type flowRecord struct {
	Topology string  `json:"flow"`
	Server   string  `json:"server"` // the version of MongoDB
	Seconds  float64 `json:"seconds"`
	Failed   bool    `json:"failed"`

	Runs        int `json:"runs"` // without children
	WorkerKills int `json:"worker_kills"`
	Pauses      int `json:"pauses"`
	ServerKills int `json:"server_kills"`
	LostReplies int `json:"lost_replies"`

	Steps               int `json:"steps"`
	Transactions        int `json:"transactions"`
	Signals             int `json:"signals"`
	FailedAttempts      int `json:"failed_attempts"`
	InterruptedAttempts int `json:"interrupted_attempts"` // their process was killed
	DiscardedResults    int `json:"discarded_results"`    // of successful attempts that are not the checkpoint
	Replays             int `json:"replays"`              // returns of a call after its first

	Unfinished        int `json:"unfinished"` // runs and children that are not DONE
	DeadLetters       int `json:"dead_letters"`
	WrongResults      int `json:"wrong_results"`
	WrongKeys         int `json:"wrong_keys"`
	WrongTransactions int `json:"wrong_transactions"`
	WrongSignals      int `json:"wrong_signals"`
}

// flowCheck compares the journal with the stored data, after the workers have ended.
type flowCheck struct {
	*flowScenario
	results    *flow.Workflow[flowInput, flowResults]
	effects    map[string][]string // the values of the inserted documents, by run
	keyOwners  map[string]callID
	violations int
	lostQueues int // runs that have lost the checkpoints of several draws
}

func (s *flowScenario) check() {
	t, r := s.t, s.record
	c := &flowCheck{flowScenario: s, effects: map[string][]string{}, keyOwners: map[string]callID{}}
	c.results = flow.Register[flowInput, flowResults](s.checker, flowWorkflow, nil)
	cursor, err := s.direct.Database(flowDatabase).Collection(effectsCollection).Find(t.Context(), bson.D{})
	require.NoError(t, err)
	var effects []flowEffect
	require.NoError(t, cursor.All(t.Context(), &effects))
	for _, effect := range effects {
		c.effects[effect.Run] = append(c.effects[effect.Run], effect.Value)
	}
	for i, in := range s.inputs {
		c.checkRun(flowRunID(i), in)
	}
	t.Logf("%+v", *r)
	assert.Zero(t, c.violations, "violations")
	// A test that has not reached these cases proves nothing.
	assert.Positive(t, r.WorkerKills, "worker kills")
	assert.Positive(t, r.Pauses, "pauses")
	assert.Positive(t, r.LostReplies, "lost replies")
	assert.GreaterOrEqual(t, r.InterruptedAttempts, r.WorkerKills, "each kill interrupts an attempt")
	assert.Positive(t, r.FailedAttempts, "failed attempts")
	assert.Positive(t, r.DiscardedResults, "steps that succeeded twice")
	assert.Positive(t, r.Replays, "replays")
	assert.Positive(t, c.lostQueues, "crashes with several checkpoints queued")
}

// violate counts a violation, and reports the first few.
func (c *flowCheck) violate(counter *int, format string, args ...any) {
	*counter++
	if c.violations++; c.violations <= 10 {
		c.t.Errorf(format, args...)
	}
}

func (c *flowCheck) checkRun(id string, in flowInput) {
	ctx, cancel := context.WithTimeout(c.t.Context(), mongotest.Timeout)
	defer cancel()
	stored := c.checkCheckpoints(ctx, id, in.checkpointNames(id))
	if stored == nil {
		return
	}
	result, err := c.results.Handle(id).Result(ctx)
	if err != nil || !maps.Equal(result, stored) {
		c.violate(&c.record.WrongResults, "%s: the result is %v (%v), but the checkpoints are %v", id, result, err, stored)
	}
	for n, name := range []string{"signal item#1", "signal item#2"} {
		if c.record.Signals++; stored[name] != signalPayload(id, n+1) {
			c.violate(&c.record.WrongSignals, "%s: %s consumed %q", id, name, stored[name])
		}
	}
	c.checkDraws(id, stored)
	if in.HasTransaction {
		if c.record.Transactions++; !slices.Equal(c.effects[id], []string{stored["step apply"]}) {
			c.violate(&c.record.WrongTransactions, "%s: the transaction returned %s, but inserted %v", id, stored["step apply"], c.effects[id])
		}
	}
	if child := childID(id); in.HasChild {
		if steps := c.checkCheckpoints(ctx, child, []string{"step flaky"}); steps["step flaky"] != stored["child "+child] {
			c.violate(&c.record.WrongResults, "%s has the checkpoints %v, but its parent got %s", child, steps, stored["child "+child])
		}
	}
}

// checkDraws requires that each stored draw was computed from the stored draw before it.
func (c *flowCheck) checkDraws(id string, stored flowResults) {
	for i, name := range draws[1:] {
		if !strings.HasPrefix(stored["step "+name], stored["step "+draws[i]]) {
			c.violate(&c.record.WrongResults, "%s: %s stems from a result that is not stored: %v", id, name, stored)
		}
	}
	for value := range c.journal.history(callID{id, "step " + draws[2]}).attempts {
		if !strings.HasPrefix(value, stored["step "+draws[0]]) {
			c.lostQueues++
			return
		}
	}
}

// checkCheckpoints returns the values of a run's checkpoints, or nil unless the run is DONE.
func (c *flowCheck) checkCheckpoints(ctx context.Context, id string, wantNames []string) flowResults {
	d, err := c.checker.Describe(ctx, id)
	if err != nil {
		c.violate(&c.record.Unfinished, "%s: %v", id, err)
		return nil
	}
	if d.DeadLetter != "" {
		c.violate(&c.record.DeadLetters, "%s has a dead letter: %s", id, d.DeadLetter)
	}
	if d.Summary.Status != "DONE" {
		c.violate(&c.record.Unfinished, "%s is %s: %q, pending %+v", id, d.Summary.Status, d.Summary.Outcome, d.Pending)
		return nil
	}
	if d.UnreadSignals > 0 {
		c.violate(&c.record.WrongSignals, "%s has %d unread signals", id, d.UnreadSignals)
	}
	var names []string
	stored := flowResults{}
	for _, cp := range d.Checkpoints {
		if names = append(names, cp.Name); strings.HasPrefix(cp.Name, "start ") { // has no value
			continue
		}
		var value string
		if err := cp.Decode(&value); err != nil {
			c.violate(&c.record.WrongResults, "%s: %v", id, err)
		}
		stored[cp.Name] = value
		c.checkCall(callID{id, cp.Name}, value)
	}
	if slices.Sort(names); !slices.Equal(names, slices.Sorted(slices.Values(wantNames))) {
		c.violate(&c.record.WrongResults, "%s has the checkpoints %q, want %q", id, names, wantNames)
	}
	return stored
}

// checkCall compares a checkpoint's value with everything that any worker saw of its call.
func (c *flowCheck) checkCall(id callID, stored string) {
	h, r := c.journal.history(id), c.record
	r.Replays += max(h.returned[stored]-1, 0)
	hasReturnedAnother := len(h.returned) != 1 && !slices.Contains(heldSteps, id.name)
	if hasReturnedAnother || h.returned[stored] == 0 || isStep(id.name) && h.attempts[stored] != attemptSucceeded {
		c.violate(&r.WrongResults, "%v has more than one result: stored %s, returned %v, attempts %v", id, stored, h.returned, h.attempts)
	}
	for value := range h.used {
		if value != stored {
			c.violate(&r.WrongResults, "a step has begun with the result %s of %v, but %s is stored", value, id, stored)
		}
	}
	if !isStep(id.name) {
		return
	}
	r.Steps++
	for key := range h.keys {
		if other, isShared := c.keyOwners[key]; isShared || key == "" || len(h.keys) > 1 {
			c.violate(&r.WrongKeys, "%v has the idempotency keys %v; also used by: %v", id, h.keys, other)
			break
		}
		c.keyOwners[key] = id
	}
	for value, lastEvent := range h.attempts {
		switch {
		case lastEvent == attemptBegan:
			r.InterruptedAttempts++
		case lastEvent == attemptFailed:
			r.FailedAttempts++
		case value != stored:
			r.DiscardedResults++
		}
	}
}
