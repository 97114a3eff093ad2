package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/execstore/mongostore/examples/internal/harness"
	"github.com/execstore/mongostore/flow"
)

// These checks fail only for an excess that no delay can explain, so a slow machine cannot fail them.

// modelCall is a call of the model, with what the log shows about its slot.
type modelCall struct {
	call
	readyAt    time.Time // the step's input existed
	repeat     repeatCause
	replacedAt time.Time // a repeat took over the call's slot; zero if none did
}

// repeatCause says why a call has reused the slot of an earlier one with its key.
type repeatCause int

const (
	noRepeat repeatCause = iota
	afterKill
	afterLostLease // a stalled process has lost its lease, and either of the two calls may be its own
)

// notBefore is the earliest time at which the step may have begun. The latest is the call's receipt.
func (c modelCall) notBefore() time.Time {
	if c.queuedAt.After(c.readyAt) {
		return c.queuedAt
	}
	return c.readyAt
}

func (c modelCall) receipt() time.Time { return c.received }

// classifyModelCalls returns the calls of the model in the order of their receipt.
func classifyModelCalls(s *finalState) (calls []modelCall) {
	spans := spansByResult(s.calls)
	lastByKey := map[string]int{}
	for _, c := range s.calls {
		if !c.usesModel() {
			continue
		}
		next := modelCall{call: c, readyAt: spans[c.in].to}
		if i, ok := lastByKey[c.key]; ok {
			next.repeat = s.explainRepeat(calls[i].call, c)
			if next.repeat != noRepeat {
				calls[i].replacedAt = c.received
			}
		}
		lastByKey[c.key] = len(calls)
		calls = append(calls, next)
	}
	return calls
}

// explainRepeat returns noRepeat if the later call needs a slot of its own.
func (s *finalState) explainRepeat(earlier, later call) repeatCause {
	isDead := func(process string) bool {
		at, ok := s.killedAt[process]
		return ok && at.Before(later.received)
	}
	switch {
	case later.queuedAt.After(earlier.received): // it has waited for a new slot
		return noRepeat
	case isDead(earlier.caller) && !isDead(later.caller):
		return afterKill
	case later.received.Sub(earlier.queuedAt) >= s.lease: // the lease began after the wait, and may have expired
		return afterLostLease
	}
	return noRepeat
}

// checkConcurrency counts the call of a killed process too, because its run keeps the slot. A call is exempt only once it has
// outlived its lease, which the repeat of its step proves.
func checkConcurrency(calls []modelCall, quota int) harness.Check {
	var inSlots []span
	outlived := 0
	for _, c := range calls {
		served := span{c.received, c.ended}
		if c.repeat == afterLostLease {
			outlived++
			continue
		}
		if !c.replacedAt.IsZero() && c.replacedAt.Before(c.ended) {
			outlived++
			served.to = c.replacedAt
		}
		inSlots = append(inSlots, served)
	}
	peak := peakOverlap(inSlots)
	c := harness.Check{Summary: fmt.Sprintf("at most %d model calls at once (quota %d), apart from %d that outlived a lease",
		peak, quota, outlived)}
	if peak > quota {
		c.Failf("the model's concurrency was exceeded by %d", peak-quota)
	}
	return c
}

// checkRate checks the tokens of all tenants together. It exempts the repeats that reused a slot.
func checkRate(all []modelCall, quota flow.Quota) harness.Check {
	var calls []modelCall
	repeats := map[repeatCause]int{}
	for _, c := range all {
		repeats[c.repeat]++
		if c.repeat == noRepeat {
			calls = append(calls, c)
		}
	}
	c := checkTokens("all tenants", map[string][]modelCall{"the model": calls}, quota)
	if n := len(all) - len(calls); n > 0 {
		c.Summary += fmt.Sprintf("; repeats are exempt: %d in the whole demo (%d after a kill, %d after a lost lease), peak with them %d",
			n, repeats[afterKill], repeats[afterLostLease], peakInPeriod(all, quota.Per, modelCall.receipt))
	}
	return c
}

// checkTenantTokens exempts the same repeats as checkRate.
func checkTenantTokens(all []modelCall, runs int, quota flow.Quota) harness.Check {
	tenantOf := map[effect]string{}
	byTenant := map[string][]modelCall{}
	for i := range runs {
		p := planRun(i)
		for _, e := range p.modelCalls() {
			tenantOf[e] = p.tenant
		}
	}
	for _, c := range all {
		tenant := tenantOf[c.effect]
		if c.repeat == noRepeat {
			byTenant[tenant] = append(byTenant[tenant], c)
		}
	}
	return checkTokens("one tenant", byTenant, quota)
}

// checkTokens applies the quota to each group of calls. A rate counts the starts of steps, and the model receives each call some time
// later. So a call counts against a period only if both its earliest possible start and its receipt are in that period.
func checkTokens(subject string, groups map[string][]modelCall, quota flow.Quota) (c harness.Check) {
	received := 0
	begun := 0
	for name, calls := range groups {
		n := peakInPeriod(calls, quota.Per, modelCall.notBefore)
		if n >= quota.Rate {
			c.Failf("the rate of %s was exceeded by a whole call and at least %d more tokens", name, n-quota.Rate)
		}
		received = max(received, peakInPeriod(calls, quota.Per, modelCall.receipt))
		begun = max(begun, n)
	}
	c.Summary = fmt.Sprintf("at most %d tokens plus one call for %s in any %v (quota %d)", received, subject, quota.Per, quota.Rate)
	if received >= quota.Rate && begun < quota.Rate {
		c.Summary += "; the calls over the quota may have begun in an earlier period"
	}
	return c
}

// peakInPeriod returns the most tokens of the calls that one period contains, each from its start to its receipt. It leaves out the
// period's largest call, because a call may begin while any of the rate is left. calls is in order of receipt.
func peakInPeriod(calls []modelCall, period time.Duration, start func(modelCall) time.Time) (peak int) {
	firstAt := func(t time.Time) int {
		i, _ := slices.BinarySearchFunc(calls, t, func(c modelCall, t time.Time) int { return c.received.Compare(t) })
		return i
	}
	for _, first := range calls {
		from := start(first)
		sum := 0
		largest := 0
		for _, c := range calls[firstAt(from):firstAt(from.Add(period))] {
			if !start(c).Before(from) {
				sum += c.tokens()
				largest = max(largest, c.tokens())
			}
		}
		peak = max(peak, sum-largest)
	}
	return peak
}

// checkTenants counts a run from the receipt of its first call to the end of its last. It holds its slot for longer.
func checkTenants(s *finalState, quota int) harness.Check {
	spans := spansByResult(s.calls)
	byTenant := map[string][]span{}
	for i := range s.results {
		p := planRun(i)
		if first, ok := spans[p.effects[0].result()]; ok {
			byTenant[p.tenant] = append(byTenant[p.tenant], span{first.from, spans[p.result()].to})
		}
	}
	var c harness.Check
	peak := 0
	for tenant, runs := range byTenant {
		n := peakOverlap(runs)
		peak = max(peak, n)
		if n > quota {
			c.Failf("%s had %d runs at once", tenant, n)
		}
	}
	c.Summary = fmt.Sprintf("at most %d runs of one tenant at once (quota %d)", peak, quota)
	return c
}

// medianWaits returns how long a step's input had existed when the model received it. That depends on the machine, so it is no check.
func medianWaits(s *finalState) (paying, others time.Duration) {
	spans := spansByResult(s.calls)
	waits := map[bool][]time.Duration{}
	for i := range s.results {
		p := planRun(i)
		for _, e := range p.modelCalls() {
			if served, ok := spans[e.result()]; ok {
				waits[p.isPaying] = append(waits[p.isPaying], served.from.Sub(spans[e.in].to))
			}
		}
	}
	median := func(all []time.Duration) time.Duration {
		slices.Sort(all)
		if len(all) == 0 {
			return 0
		}
		return all[len(all)/2].Round(time.Millisecond)
	}
	return median(waits[true]), median(waits[false])
}

// span includes from, but not to.
type span struct{ from, to time.Time }

// spansByResult returns, for the result of each effect, the first receipt and the first end among its calls.
func spansByResult(calls []call) map[string]span {
	spans := map[string]span{}
	for _, c := range calls {
		if first, ok := spans[c.result()]; !ok {
			spans[c.result()] = span{c.received, c.ended}
		} else if c.ended.Before(first.to) {
			spans[c.result()] = span{first.from, c.ended}
		}
	}
	return spans
}

func peakOverlap(spans []span) (peak int) {
	var starts, ends []time.Time
	for _, s := range spans {
		if s.from.Before(s.to) {
			starts = append(starts, s.from)
			ends = append(ends, s.to)
		}
	}
	slices.SortFunc(starts, time.Time.Compare)
	slices.SortFunc(ends, time.Time.Compare)
	ended := 0
	for i, start := range starts {
		for !ends[ended].After(start) {
			ended++
		}
		peak = max(peak, i+1-ended)
	}
	return peak
}
