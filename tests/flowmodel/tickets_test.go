package flowmodel

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/execstore/mongostore/flow"
)

// This file adds limits to a program, and has the operations for them. slots_test.go has their invariants.

// Runs and steps use different limits, because a step must not name the limit of its run.
const (
	runLimit, ratedRunLimit   = "runs", "launches"
	stepLimit, ratedStepLimit = "steps", "calls"
	ratePeriod                = 32 * time.Second
)

var ticketKeys = []string{"", "a", "b"}

var limitsTheme = theme{
	name: "limits", stalls: 40, optional: 10, broken: 8, overtakes: 20,
	calls:                 map[kind]int{kindStep: 6, kindCharge: 6, kindParallel: 5, kindSleep: 2, kindWait: 1},
	operations:            map[string]int{"start": 10, "cancel": 5, "start and cancel": 3, "deploy and cancel": 3, "pause": 2, "terminate": 2},
	operationsDuringStall: map[string]int{"cancel": 5, "terminate": 2, "pause": 2},
}

// themeWithLimits alternates between limitsTheme and the others, and adds the operations for limits. Every second group of eight
// scenarios has costs. The others show an excess of one start, for which a large cost would allow.
func themeWithLimits(seed, index uint64) theme {
	th := limitsTheme
	if index%2 == 1 {
		th = themes[index/2%uint64(len(themes))]
	}
	weights := map[string]int{"set quota": 7, "deploy": 3, "stall and compete": 6, "stall, deploy and cancel": 12}
	maps.Copy(weights, th.operations)
	th.operations, th.hasLimits = weights, true
	if index/8%2 == 1 {
		th.costs = dice{rand.New(rand.NewPCG(seed, ^index))}
	}
	return th
}

func (g *generator) generateLimits() {
	rate := func(n int) flow.Quota { return flow.Quota{Rate: n, Per: ratePeriod} }
	g.limits = map[string]flow.Limit{
		runLimit:       {Total: flow.Quota{Concurrency: 1 + g.IntN(2)}, PerKey: flow.Quota{Concurrency: g.IntN(2)}},
		stepLimit:      {Total: flow.Quota{Concurrency: 1 + g.IntN(2)}, PerKey: flow.Quota{Concurrency: g.IntN(2)}},
		ratedRunLimit:  {Total: rate(1)},
		ratedStepLimit: {Total: flow.Quota{Concurrency: g.IntN(3), Rate: 3, Per: ratePeriod}, PerKey: pick(g.dice, flow.Quota{}, rate(2))},
	}
	g.deploysOnlyTickets = g.chance(50) || g.name == limitsTheme.name
	stepLimits := []string{stepLimit, stepLimit, ratedStepLimit, ""}
	if g.hasCosts() {
		stepLimits = []string{stepLimit, ratedStepLimit, ratedStepLimit, ratedStepLimit, ratedStepLimit, ""}
	}
	for _, name := range slices.Sorted(maps.Keys(g.program.calls)) {
		c := g.program.calls[name]
		for version := range c.tickets {
			switch {
			case c.kind != kindStep && c.kind != kindTransaction && c.kind != kindCharge:
			case version == 0 || g.chance(75):
				c.tickets[version] = g.withCost(pickTicket(g.dice, stepLimits...))
			default: // the deploy changes at most the cost
				c.tickets[version] = g.withCost(c.tickets[version-1])
			}
		}
	}
}

// pickTicket returns the zero Ticket if it picks the empty name.
func pickTicket(d dice, limits ...string) flow.Ticket {
	if limit := pick(d, limits...); limit != "" {
		return flow.Ticket{Limit: limit, Key: pick(d, ticketKeys...), Priority: pick(d, -1, 0, 0, 1)}
	}
	return flow.Ticket{}
}

func (th theme) hasCosts() bool { return th.costs.Rand != nil }

// withCost gives t a random cost, unless t is zero or the theme has no costs. The last two costs exceed every Rate.
func (th theme) withCost(t flow.Ticket) flow.Ticket {
	if th.hasCosts() && t.Limit != "" {
		t.Cost = pick(th.costs, 0, 0, 1, 1, 2, 2, 3, 4, 1_000_000_000)
	}
	return t
}

// pickRunTicket takes no random number in a scenario without limits.
func (s *scenario) pickRunTicket() flow.Ticket {
	if !s.theme.hasLimits {
		return flow.Ticket{}
	}
	return s.theme.withCost(pickTicket(s.dice, runLimit, runLimit, runLimit, ratedRunLimit, "", ""))
}

// quotaID names the quota of one key of a limit, or its total.
type quotaID struct {
	limit, key string
	isTotal    bool
}

func (id quotaID) String() string {
	if id.isTotal {
		return id.limit
	}
	return fmt.Sprintf("key %q of %s", id.key, id.limit)
}

func quotasOf(t flow.Ticket) []quotaID {
	if t.Limit == "" {
		return nil
	}
	return []quotaID{{limit: t.Limit, isTotal: true}, {limit: t.Limit, key: t.Key}}
}

func (p program) declaredQuota(id quotaID) flow.Quota {
	if id.isTotal {
		return p.limits[id.limit].Total
	}
	return p.limits[id.limit].PerKey
}

// setQuota overrides a Concurrency, or removes the override. It keeps the rates.
func (s *scenario) setQuota() bool {
	if s.splitsLimits && s.chance(50) {
		s.stopAndRestoreRate()
		return true
	}
	id := quotaID{limit: pick(s.dice, runLimit, stepLimit, stepLimit), key: pick(s.dice, "", "", "a", "b")}
	id.isTotal = id.key == ""
	s.overrideConcurrency(id, pick(s.dice, -1, -1, 0, 1, 2, 3))
	return true
}

// overrideConcurrency removes the override if n is 0.
func (s *scenario) overrideConcurrency(id quotaID, n int) {
	s.journal.logf("set the concurrency of %s to %d", id, n)
	var q *flow.Quota
	if delete(s.overrides, id); n != 0 {
		q, s.overrides[id] = &flow.Quota{Concurrency: n}, n
	}
	s.requireNoError(s.operator.SetQuota(s.ctx, id.limit, id.key, q))
	stats := s.limitStats()
	holders := stats[slices.IndexFunc(stats, func(l flow.LimitStats) bool { return l.Name == id.limit })].Holders
	s.journal.setCeiling(id, cmp.Or(n, s.program.declaredQuota(id).Concurrency), holders)
	s.refresh()
}

func (s *scenario) removeOverrides() {
	for _, id := range slices.SortedFunc(maps.Keys(s.overrides), func(a, b quotaID) int { return cmp.Compare(a.String(), b.String()) }) {
		s.overrideConcurrency(id, 0)
	}
}

func (s *scenario) limitStats() []flow.LimitStats {
	stats, err := s.operator.LimitStats(s.ctx)
	s.requireNoError(err)
	return stats
}

// limitLease is how long a stalled engine can keep the others from serving a limit.
const limitLease = 5 * time.Second

// stallInStep starts a run, and returns a run in one of whose steps an engine has then stalled.
func (s *scenario) stallInStep() (id string, ok bool) {
	p := pick(s.dice, s.processes[1:]...)
	if !s.mayStall(p) {
		return "", false
	}
	for range 3 { // the run may be queued, or begin with a wait
		s.start()
		if s.drainOn(p, inStep); p.session != nil {
			return s.pickRun(s.isHeldAndUnfinished)
		}
		s.advanceBy(time.Minute)
	}
	return "", false
}

// stallAndCompete lets other runs ask for the slots of a stalled step, whose run may be terminated or paused meanwhile.
func (s *scenario) stallAndCompete() bool {
	if id, ok := s.stallInStep(); ok {
		pick(s.dice, func(string) {}, s.eraseRun, s.pauseRun)(id)
		s.start()
		s.advanceBy(limitLease + time.Second)
		s.drainOn(s.processes[0], nowhere)
	}
	return true
}

// stallDeployAndCancel cancels a step that has begun, and whose next attempt may have to wait with another ticket.
func (s *scenario) stallDeployAndCancel() bool {
	id, ok := s.stallInStep()
	if !ok {
		return true
	}
	s.deploy()
	if s.chance(50) {
		s.overrideConcurrency(quotaID{limit: stepLimit, isTotal: true}, -1)
	}
	if s.chance(50) {
		s.takeOver()
	}
	if s.isHeldAndUnfinished(s.runs[id]) && s.runs[id].ID == id {
		s.cancelRun(id)
	}
	s.takeOver()
	return true
}
