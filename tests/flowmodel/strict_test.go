package flowmodel

import (
	"testing"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// This file repeats the other models with Options.Strict. Their code is unchanged or uses Version, so no run may be blocked for a
// divergence.

// missedCallMessage is part of the error of a run that is blocked for a divergence.
const missedCallMessage = "does not reach the stored call"

// useStrict replaces the engines of a scenario that has not begun, and keeps its deploys from adding or removing calls.
func (s *scenario) useStrict() {
	s.isStrict, s.program.deploysOnlyTickets = true, true
	s.operator = s.newOperator(s.ledger.Database().Client(), s.db)
	for _, p := range s.processes {
		p.restart()
	}
}

// useStrict also gives the new operator the code for CheckReplay.
func (s *treeScenario) useStrict() {
	s.scenario.useStrict()
	s.tree = s.registerOn(s.operator, nil)
}

type strictScenario interface {
	run()
	useStrict()
}

func runStrictScenarios[S strictScenario](t *testing.T, defaultCount int, create func(*testing.T, *mongotest.Server, uint64, uint64) S) {
	mongotest.SkipIfShort(t, "sends many commands")
	runScenarios(t, defaultCount, func(t *testing.T, server *mongotest.Server, seed, index uint64) S {
		s := create(t, server, seed, index)
		s.useStrict()
		return s
	})
}

func TestStrictModel(t *testing.T) {
	runStrictScenarios(t, 8, func(t *testing.T, server *mongotest.Server, seed, index uint64) *scenario {
		s := newScenario(t, server, seed, index)
		s.hasRepeatableSteps = index%3 == 2
		return s
	})
}

func TestStrictModelWithLimits(t *testing.T) { runStrictScenarios(t, 2, newScenarioWithLimits) }

func TestStrictTreeModel(t *testing.T) { runStrictScenarios(t, 6, newTreeScenario) }

func TestStrictScheduleModel(t *testing.T) { runStrictScenarios(t, 2, newScheduleScenario) }

func TestStrictDeletionModel(t *testing.T) { runStrictScenarios(t, 2, newDeletionScenario) }

// TestStrictActionModel has repairs in every other scenario.
func TestStrictActionModel(t *testing.T) {
	runActionScenarios(t, 2, func(s *actionScenario, index uint64) {
		s.hasRepairs, s.hasFixedCode = index%2 == 1, true
		s.useStrict()
	}, "kills", "cancellations", "actions kept", "actions undone", "rewinds accepted", "resolves accepted")
}
