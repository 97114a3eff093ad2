package flowmodel

import (
	"fmt"
	"slices"
	"time"

	"github.com/execstore/mongostore/flow"
)

// This file has the invariant of rates. finishAllRuns finds a ticket that starves.

// ratedStart is a run or an attempt that has begun under a Rate.
type ratedStart struct {
	at   time.Time
	cost int
}

func (s ratedStart) String() string {
	return fmt.Sprintf("%d at %s", s.cost, s.at.Format(time.TimeOnly))
}

// rateUse shows how far a scenario has tested the rates. A start counts once for each quota with a Rate.
type rateUse struct {
	starts      int
	atBound     int // one more unit in their period would have been a violation
	oversized   int // their cost exceeds the whole Rate
	largestCost int
}

// checkRate adds a start, and requires that its period exceeds the Rate by less than one ticket's cost. It leaves out the largest cost
// instead of the latest, because work may begin in another order than that of its admission. j.mu must be held.
func (j *journal) checkRate(id quotaID, q flow.Quota, cost int) {
	now := j.clock.Now()
	hasExpired := func(s ratedStart) bool { return now.Sub(s.at) >= q.Per }
	j.starts[id] = append(slices.DeleteFunc(j.starts[id], hasExpired), ratedStart{now, cost})
	var sum, largest int
	for _, s := range j.starts[id] {
		sum, largest = sum+s.cost, max(largest, s.cost)
	}
	j.reportIf(sum-largest >= q.Rate, "%s has a rate of %d, but has starts with the costs %v", id, q.Rate, j.starts[id])
	use := &j.rateUse
	use.starts, use.largestCost = use.starts+1, max(use.largestCost, cost)
	if sum-largest == q.Rate-1 {
		use.atBound++
	}
	if cost > q.Rate {
		use.oversized++
	}
}

func (s *scenario) logRateUse() {
	s.journal.mu.Lock()
	defer s.journal.mu.Unlock()
	if s.theme.hasLimits {
		s.t.Logf("use of the rates: %+v", s.journal.rateUse)
	}
}
