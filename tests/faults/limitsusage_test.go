package faults_test

import (
	"cmp"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// This file computes the use of the quotas from the times that the steps have measured.

// timedAttempt is one call of a step's function. Times are Unix nanoseconds on the clock that all processes share, or zero.
type timedAttempt struct {
	ID, Run, Key, Step, Limit string
	Queue                     string
	Activation                string // differs for each call of the run's function
	Process                   int
	Cost                      int  // Ticket.Cost
	Number                    int  // StepInfo.Attempt, which advances only if the engine knows the outcome of the attempt before
	IsNeverStopped            bool // its run is neither cancelled nor terminated

	Began, Ended int64
	LostLease    int64 // when its ctx ended with ErrLeaseLost
	HasFailed    bool  // its function returned an error
	WasKilled    bool  `json:"-"`
}

// span is the time from begin up to, but excluding, end. It may be empty.
type span struct{ begin, end int64 }

// peak is the highest use of a quota.
type peak struct {
	use   int
	times int   // how often it was reached
	at    int64 // when it was first reached
}

func (p *peak) add(other peak) {
	if other.use > p.use {
		*p = other
	} else if other.use == p.use {
		p.times += other.times
	}
}

func peakOverlap(spans []span) (highest peak) {
	type change struct {
		at    int64
		delta int
	}
	var changes []change
	for _, s := range spans {
		if s.begin < s.end {
			changes = append(changes, change{s.begin, 1}, change{s.end, -1})
		}
	}
	slices.SortFunc(changes, func(a, b change) int { return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.delta, b.delta)) })
	use := 0
	for _, c := range changes {
		if use += c.delta; c.delta > 0 {
			highest.add(peak{use, 1, c.at})
		}
	}
	return highest
}

// ratedStart is an attempt that counts against the rate.
type ratedStart struct {
	at   int64
	cost int // at least 1
}

// costUsage is the use of a rate by the costs of the attempts.
type costUsage struct {
	withoutLargest peak // of the costs that began in a period, minus the largest of them; it must stay below the rate
	largestCost    int
}

func (u *costUsage) add(other costUsage) {
	u.withoutLargest.add(other.withoutLargest)
	u.largestCost = max(u.largestCost, other.largestCost)
}

// costUsageOf examines the period that ends with each start. It leaves out the largest cost instead of the latest, because attempts may
// begin in another order than that of their admission.
func costUsageOf(starts []ratedStart) (u costUsage) {
	slices.SortFunc(starts, func(a, b ratedStart) int { return cmp.Compare(a.at, b.at) })
	for last, end := range starts {
		var sum, largest int
		for i := last; i >= 0 && end.at-starts[i].at < int64(askPeriod); i-- {
			sum, largest = sum+starts[i].cost, max(largest, starts[i].cost)
		}
		u.add(costUsage{peak{sum - largest, 1, end.at}, largest})
	}
	return u
}

// quotaUsage holds the peak of each quota. Only the two documented exceptions are left out: the part of an attempt after
// the loss of its lease does not count against a concurrency, and a repeated attempt does not count against the rate.
type quotaUsage struct {
	runs, runsPerKey, works, asks peak // asks ignores costs
	askCosts                      costUsage
	outlived, repeated            int // the attempts that an exception applies to
	interrupted                   int // the attempts that a kill has ended
}

// usageOf needs attempts that have ended. A run counts from the beginning of its first attempt to the end of its last. The
// loss of a lease shortens that time only if the run may have finished.
func usageOf(attempts []timedAttempt) (u quotaUsage) {
	byStep := map[callID][]timedAttempt{}
	for _, a := range slices.SortedFunc(slices.Values(attempts), func(a, b timedAttempt) int { return cmp.Compare(a.Began, b.Began) }) {
		byStep[callID{a.Run, a.Step}] = append(byStep[callID{a.Run, a.Step}], a)
	}
	var works, asks []span
	var starts []ratedStart
	runsByKey := map[string]map[string]span{}
	for _, all := range byStep {
		resultAt := earliestResult(all)
		for i, a := range all {
			leased := leasedSpan(a, all[i+1:])
			if leased.end < a.Ended {
				u.outlived++
			}
			if a.WasKilled {
				u.interrupted++
			}
			switch {
			case a.Limit == workLimit:
				works = append(works, leased)
			case a.Limit == askLimit && i > 0 && a.repeats(all[i-1]):
				u.repeated++
			case a.Limit == askLimit:
				asks = append(asks, span{a.Began, a.Began + int64(askPeriod)})
				starts = append(starts, ratedStart{a.Began, max(a.Cost, 1)})
			}
			if runsByKey[a.Key] == nil {
				runsByKey[a.Key] = map[string]span{}
			}
			held := leased
			if a.IsNeverStopped { // with or without a lease, the run needs a result of this step
				held.end = max(held.end, resultAt)
			}
			if run := cmp.Or(runsByKey[a.Key][a.Run], held); held.begin < held.end {
				runsByKey[a.Key][a.Run] = span{min(run.begin, held.begin), max(run.end, held.end)}
			}
		}
	}
	var runs []span
	for _, ofKey := range runsByKey {
		u.runsPerKey.add(peakOverlap(slices.Collect(maps.Values(ofKey))))
		runs = slices.AppendSeq(runs, maps.Values(ofKey))
	}
	u.runs, u.works, u.asks, u.askCosts = peakOverlap(runs), peakOverlap(works), peakOverlap(asks), costUsageOf(starts)
	return u
}

// earliestResult returns when the first attempt of a step succeeded, or zero if none did.
func earliestResult(attempts []timedAttempt) (at int64) {
	for _, a := range attempts {
		if !a.HasFailed && !a.WasKilled && (at == 0 || a.Ended < at) {
			at = a.Ended
		}
	}
	return at
}

// repeats reports whether a takes the place of an attempt whose activation did not live to store the outcome.
func (a timedAttempt) repeats(previous timedAttempt) bool {
	return a.Activation != previous.Activation && a.Number <= previous.Number
}

// leasedSpan returns the part of an attempt during which it had its lease. A stalled process notices the loss late, so the
// lease has also ended once another activation repeats the attempt, unless that one already knows that it has no lease.
func leasedSpan(a timedAttempt, later []timedAttempt) span {
	end := min(a.Ended, cmp.Or(a.LostLease, a.Ended))
	if i := slices.IndexFunc(later, func(b timedAttempt) bool { return b.LostLease != b.Began }); i >= 0 && later[i].repeats(a) {
		end = min(end, later[i].Began)
	}
	return span{a.Began, end}
}

func TestUsageLeavesOutOnlyTheExceptions(t *testing.T) {
	t.Parallel()
	const period = int64(askPeriod)
	first := timedAttempt{Run: "a", Step: "s", Activation: "1", Number: 1, Began: 10, Ended: 30}
	for name, c := range map[string]struct {
		change                          func(first, second *timedAttempt)
		works, asks, outlived, repeated int
	}{
		"another run":             {func(_, b *timedAttempt) { b.Run = "b" }, 2, 2, 0, 0},
		"after the end":           {func(_, b *timedAttempt) { b.Run, b.Began = "b", 30 }, 1, 2, 0, 0},
		"after the lease":         {func(a, b *timedAttempt) { b.Run, a.LostLease = "b", 20 }, 1, 2, 1, 0},
		"before the lease's loss": {func(a, b *timedAttempt) { b.Run, a.LostLease = "b", 21 }, 2, 2, 1, 0},
		"repeated":                {func(_, b *timedAttempt) { b.Activation = "2" }, 1, 1, 1, 1},
		"repeated with no lease":  {func(_, b *timedAttempt) { b.Activation, b.LostLease = "2", 20 }, 1, 1, 1, 1},
		"twice in an activation":  {func(_, _ *timedAttempt) {}, 2, 2, 0, 0},
		"retried":                 {func(_, b *timedAttempt) { b.Activation, b.Number = "2", 2 }, 2, 2, 0, 0},
		"within the period":       {func(_, b *timedAttempt) { b.Run, b.Began, b.Ended = "b", 9+period, 2*period }, 1, 2, 0, 0},
		"a period later":          {func(_, b *timedAttempt) { b.Run, b.Began, b.Ended = "b", 10+period, 2*period }, 1, 1, 0, 0},
	} {
		a, b := first, first
		b.Began, b.Ended = 20, 40
		c.change(&a, &b)
		a.Limit, b.Limit = workLimit, workLimit
		works := usageOf([]timedAttempt{b, a})
		a.Limit, b.Limit = askLimit, askLimit
		asks := usageOf([]timedAttempt{b, a})
		got := []int{works.works.use, asks.asks.use, works.outlived, asks.repeated}
		require.Equal(t, []int{c.works, c.asks, c.outlived, c.repeated}, got, name)
	}

	u := usageOf([]timedAttempt{
		{Run: "a", Key: "k", Step: "1", Began: 1, Ended: 2}, {Run: "a", Key: "k", Step: "2", Began: 8, Ended: 9},
		{Run: "b", Key: "k", Step: "1", Began: 3, Ended: 6}, {Run: "c", Key: "l", Step: "1", Began: 4, Ended: 5},
	})
	require.Equal(t, []int{3, 2}, []int{u.runs.use, u.runsPerKey.use}, "a run counts between its steps")
}

func TestCostUsageLeavesOutTheLargestCostOfEachPeriod(t *testing.T) {
	t.Parallel()
	const period = int64(askPeriod)
	for name, c := range map[string]struct {
		starts                  []ratedStart
		withoutLargest, largest int
	}{
		"alone":             {[]ratedStart{{1, 90}}, 0, 90},
		"largest first":     {[]ratedStart{{3, 2}, {1, 90}, {2, 1}}, 3, 90},
		"within the period": {[]ratedStart{{1, 90}, {period, 90}}, 90, 90},
		"a period later":    {[]ratedStart{{1, 90}, {1 + period, 5}, {2 + period, 4}}, 4, 90},
	} {
		u := costUsageOf(c.starts)
		require.Equal(t, []int{c.withoutLargest, c.largest}, []int{u.withoutLargest.use, u.largestCost}, name)
	}
}

func TestUsageCountsARunWithoutALeaseOnlyWhileItCannotHaveFinished(t *testing.T) {
	t.Parallel()
	lost := timedAttempt{Run: "a", Step: "s", Activation: "1", Began: 10, LostLease: 20, Ended: 60}
	repeat := timedAttempt{Run: "a", Step: "s", Activation: "2", Began: 25, Ended: 30}
	other := timedAttempt{Run: "b", Step: "s", Began: 40, Ended: 50}
	require.Equal(t, 1, usageOf([]timedAttempt{lost, other}).runs.use, "it may have been terminated")

	lost.IsNeverStopped, repeat.IsNeverStopped = true, true
	require.Equal(t, 2, usageOf([]timedAttempt{lost, other}).runs.use, "its step has no result")
	require.Equal(t, 1, usageOf([]timedAttempt{lost, repeat, other}).runs.use, "another attempt has succeeded")

	repeat.HasFailed = true
	require.Equal(t, 2, usageOf([]timedAttempt{lost, repeat, other}).runs.use, "another attempt has failed")
}

// logAttemptsAround lists the attempts in a limit that were executing or had begun within a period before a time.
func logAttemptsAround(t *testing.T, attempts []timedAttempt, limit string, at int64) {
	t.Helper()
	slices.SortFunc(attempts, func(a, b timedAttempt) int { return cmp.Compare(a.Began, b.Began) })
	for _, a := range attempts {
		if a.Limit == limit && a.Began <= at && (a.Ended > at || limit != workLimit && a.Began > at-int64(askPeriod)) {
			t.Logf("%s %s, attempt %d with cost %d in process %d: from %v to %v", a.Run, a.Step, a.Number, a.Cost, a.Process,
				time.Duration(a.Began-at), time.Duration(a.Ended-at))
		}
	}
}
