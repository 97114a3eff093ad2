package flowmodel

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// TestModelWithBursts keeps the rates used up for many periods, which the few runs of the other scenarios seldom do.
func TestModelWithBursts(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, splitsLimits := range map[string]bool{"unsplit": false, "split": true} {
		t.Run(name, func(t *testing.T) {
			runScenarios(t, 4, func(t *testing.T, server *mongotest.Server, seed, index uint64) *burstScenario {
				s := &burstScenario{scenario: newEmptyScenario(t, server, seed, index, themeWithLimits(seed, 0))}
				s.splitsLimits = splitsLimits
				s.generate(index%2 == 1)
				s.setUp(seed, index, s)
				return s
			})
		})
	}
}

const stepsPerBurst, branchesPerBurst = 20, 8

// burstScenario has one run for each key. Each run asks for another slot whenever one of its steps ends.
type burstScenario struct {
	*scenario
	costs map[string][]int // of the steps, by key
	begun map[string][]int // the indexes of the steps in the order of their starts, by key; journal.mu guards it
}

// generate gives one of the first steps of each run a cost above the whole rate, if hasCosts is true.
func (s *burstScenario) generate(hasCosts bool) {
	total, perKey := flow.Quota{Rate: 6 + s.IntN(4), Per: ratePeriod}, flow.Quota{Rate: 4 + s.IntN(2), Per: ratePeriod}
	s.program.limits = map[string]flow.Limit{ratedStepLimit: {Total: total, PerKey: perKey}}
	s.costs, s.begun = map[string][]int{}, map[string][]int{}
	for _, key := range ticketKeys {
		if s.costs[key] = make([]int, stepsPerBurst); !hasCosts {
			continue
		}
		for i := range stepsPerBurst {
			s.costs[key][i] = s.IntN(4)
		}
		s.costs[key][s.IntN(branchesPerBurst)] = pick(s.dice, total.Rate+1, 10*total.Rate, 1_000_000_000)
	}
}

func (s *burstScenario) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "  limits %v\n", s.program.limits)
	for _, key := range ticketKeys {
		fmt.Fprintf(&b, "  key %q has the costs %v\n", key, s.costs[key])
	}
	return b.String()
}

func (s *burstScenario) burst(c *flow.Context, key string) (bool, error) {
	return true, flow.ForEach(c, s.costs[key], branchesPerBurst, func(c *flow.Context, i, cost int) error {
		ticket := flow.Ticket{Limit: ratedStepLimit, Key: key, Cost: cost}
		return flow.Do(c, fmt.Sprint("call ", i), func(context.Context) error {
			s.journal.mu.Lock()
			defer s.journal.mu.Unlock()
			s.journal.checkQuotas(ticket, true)
			s.begun[key] = append(s.begun[key], i)
			return nil
		}, flow.StepOptions{Ticket: ticket})
	})
}

func (s *burstScenario) run() {
	e := s.newOperator(s.ledger.Database().Client(), s.db)
	if s.splitsLimits {
		s.limitsOf(e).SplitAtAnySize()
	}
	burst := flow.Register(e, "burst", s.burst)
	for _, key := range ticketKeys {
		_, err := burst.Start(s.ctx, "key "+key, key)
		s.requireNoError(err)
	}
	s.clock.RunFor(s.t, 2*ratePeriod*stepsPerBurst*3, e) // twice as long as with one step in each period
	s.stopIfViolated()
	for _, key := range ticketKeys {
		require.Len(s.t, s.begun[key], stepsPerBurst, "the steps of key %q that have begun", key)
		if largest := slices.Max(s.costs[key]); largest > 0 { // its ticket is at least a period older than that of the last step
			position := slices.Index(s.begun[key], slices.Index(s.costs[key], largest))
			require.Less(s.t, position, slices.Index(s.begun[key], stepsPerBurst-1), "small tickets overtook a large one: %v", s.begun[key])
		}
		mongostoretest.RequireStatus(s.t, e.Store(), "key "+key, "DONE")
	}
	s.checkLimitsAreIdle()
	s.stopIfViolated()
	s.logRateUse()
}
