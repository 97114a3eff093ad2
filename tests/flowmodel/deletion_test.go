package flowmodel

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestDeletionModel reuses two IDs for families whose IDs come from ChildID, and deletes and purges finished runs at random. Each
// family must have the same result and effects as without the deletions.
func TestDeletionModel(t *testing.T) { runScenarios(t, 6, newDeletionScenario) }

// family is the input of a run that has one child in each round, unless Depth is 0. Each run returns Token.
type family struct {
	Token, Depth, Rounds int
	IsAttached           bool
}

type deletionScenario struct {
	*scenario
	workflow   *flow.Workflow[family, int]
	unchecked  map[string]family // by root ID
	streamEnds map[string]int64  // by root ID: the number of items since its last deletion
	itemsRead  map[string]int64  // by root ID: how many of those the reader has received
	positions  map[string]int64  // by root ID: the position of a reader that knows nothing of deletions

	mu      sync.Mutex
	effects map[int]int // by token
}

func newDeletionScenario(t *testing.T, server *mongotest.Server, seed, index uint64) *deletionScenario {
	s := &deletionScenario{
		scenario:  newEmptyScenario(t, server, seed, index, theme{name: "deletions"}),
		itemsRead: map[string]int64{},
		unchecked: map[string]family{}, streamEnds: map[string]int64{}, positions: map[string]int64{}, effects: map[int]int{},
	}
	s.register = func(p *process) { s.registerOn(p.engine) }
	s.setUp(seed, index, s.program)
	s.workflow = s.registerOn(s.operator)
	return s
}

func (s *deletionScenario) registerOn(e *flow.Engine) (w *flow.Workflow[family, int]) {
	runChild := func(c *flow.Context, in family) (int, error) {
		if in.Depth, in.Rounds = in.Depth-1, 1; !in.IsAttached {
			return flow.RunChild(c, w, c.ChildID("c"), in)
		}
		child, err := flow.StartChild(c, w, c.ChildID("c"), in)
		if err != nil {
			return 0, err
		}
		return child.Wait(c)
	}
	w = flow.Register(e, "family", func(c *flow.Context, in family) (int, error) {
		token, err := flow.Step(c, "effect", func(ctx context.Context) (int, error) {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.effects[in.Token]++
			return in.Token, flow.Emit(ctx, in.Token)
		})
		if err == nil && in.Depth > 0 {
			token, err = runChild(c, in)
			err = errors.Join(err, flow.Sleep(c, "after the child", time.Minute))
		}
		if in.Rounds--; err == nil && token == in.Token && in.Rounds > 0 {
			return 0, flow.ContinueAsNew(in)
		}
		return token, err
	})
	return w
}

func (s *deletionScenario) run() {
	for i := 0; i < operationsPerScenario || len(s.unchecked) > 0; i++ {
		require.Less(s.t, i, maxFinishingRounds, "runs never finish")
		if id := pick(s.dice, rootIDs...); i < operationsPerScenario && s.unchecked[id].Token == 0 {
			s.startFamily(id, family{Token: i + 1, Depth: 1 + s.IntN(2), Rounds: 1 + s.IntN(2), IsAttached: s.chance(50)})
		}
		s.clock.Advance(time.Minute)
		pick(s.dice, s.processes...).drain(nowhere, 0)
		s.checkAndDeleteFinishedRuns()
		if s.chance(10) {
			n, err := s.operator.Store().Purge(s.ctx, mongostore.PurgeOptions{FinishedBefore: s.clock.Now()})
			s.requireNoError(err)
			s.journal.logf("purge %d runs", n)
		}
	}
	s.stopIfViolated()
}

func (s *deletionScenario) startFamily(id string, in family) {
	s.journal.logf("start %s with %+v", id, in)
	if _, err := s.operator.Store().Inspect(s.ctx, id); errors.Is(err, mongostore.ErrNotFound) {
		s.streamEnds[id] = 0
		s.itemsRead[id] = 0
	}
	_, err := s.workflow.Start(s.ctx, id, in, flow.StartOptions{Rerun: true})
	s.requireNoError(err)
	s.unchecked[id] = in
}

func (s *deletionScenario) checkAndDeleteFinishedRuns() {
	for run, err := range s.operator.Store().All(s.ctx, mongostore.ListOptions{}) {
		if s.requireNoError(err); isUnfinished(run) {
			require.NotEqual(s.t, blocked, run.ActivePath, "%s: %s", run.ID, run.Outcome)
			continue
		}
		require.Equal(s.t, "DONE", run.Status, "%s: %s", run.ID, run.Outcome)
		percent := 10
		if in, ok := s.unchecked[run.ID]; ok {
			s.checkFamily(run.ID, in)
			delete(s.unchecked, run.ID)
			percent = 50
		}
		if s.chance(percent) {
			s.journal.logf("delete %s", run.ID)
			s.requireNoError(s.operator.Delete(s.ctx, run.ID))
		}
	}
}

func (s *deletionScenario) checkFamily(id string, in family) {
	token, err := s.workflow.Handle(id).Result(s.ctx)
	s.requireNoError(err)
	require.Equal(s.t, in.Token, token)
	require.Equal(s.t, in.Rounds*(in.Depth+1), s.effects[token], "the effects of %s", id)

	s.streamEnds[id] += int64(in.Rounds)
	if s.positions[id] != 0 && s.itemsRead[id] == 0 { // the position is from a deleted run
		var err error
		for _, err = range s.operator.Stream(s.ctx, id, s.positions[id]) {
			break
		}
		require.ErrorIs(s.t, err, flow.ErrItemsExpired)
		s.positions[id] = 0
	}
	for item, err := range s.operator.Stream(s.ctx, id, s.positions[id]) {
		s.requireNoError(err)
		s.positions[id] = item.Position
		s.itemsRead[id]++
	}
	require.Equal(s.t, s.streamEnds[id], s.itemsRead[id], "the reader of %s", id)
}
