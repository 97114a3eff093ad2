package flowmodel

import (
	"slices"
	"testing"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestModelWithSplitLimits is TestModelWithLimits with engines that move every holder and start to a record as soon as they can.
func TestModelWithSplitLimits(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	runScenarios(t, 16, func(t *testing.T, server *mongotest.Server, seed, index uint64) *scenario {
		s := newEmptyScenario(t, server, seed, index, themeWithLimits(seed, index))
		s.program = generateProgram(s.dice, s.theme)
		rated := s.program.limits[ratedStepLimit]
		rated.PerKey = flow.Quota{Rate: 1 + s.IntN(2), Per: ratePeriod}
		s.program.limits[ratedStepLimit], s.splitsLimits = rated, true
		s.register = func(p *process) { s.limitsOf(p.engine).SplitAtAnySize() }
		s.setUp(seed, index, s.program)
		return s
	})
}

func (s *scenario) limitsOf(e *flow.Engine) *limits.Set {
	set, err := limits.Open(e.Store())
	s.requireNoError(err)
	return set
}

// stopAndRestoreRate lets an engine drain while a quota has no rate. The earlier starts must still count afterwards.
func (s *scenario) stopAndRestoreRate() {
	id := quotaID{limit: ratedStepLimit, key: pick(s.dice, ticketKeys...)}
	id.isTotal = id.key == ""
	s.overrideConcurrency(id, -1)
	s.drainOn(s.processes[0], nowhere)
	s.overrideConcurrency(id, 0)
}

// checkSlotIsStored checks the invariant of split limits for work that is executing: its slot is in the document or has a record.
func (s *scenario) checkSlotIsStored(run string, t flow.Ticket) {
	if s.splitsLimits && t.Limit == runLimit {
		slots, err := s.limitsOf(s.operator).Slots(s.ctx, t.Limit)
		isStored := slices.Contains(slots, limits.Slot{Run: run, Key: t.Key})
		s.journal.reportViolationIf(!isStored, "%s executes, but the slots of %s are %v, error %v", run, t.Limit, slots, err)
	}
}
