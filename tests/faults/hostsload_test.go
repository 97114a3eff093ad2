package faults_test

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/base/wait"
)

// This file submits the work of TestAcrossHosts, and measures when it is normal.

const (
	slowAfter     = 5 * time.Second  // an operation that takes longer is slow
	calmPeriod    = 2 * tickInterval // has at least one operation of each kind
	recoveryLimit = time.Minute
	pollInterval  = 100 * time.Millisecond
)

// kindsOfWork are timed separately. Three kinds are orders, which add up to two a second.
var kindsOfWork = []string{rawWork, commitWork, orderWork, waitWork, longWaitWork, requestWork, limitedWork, tickWork, eventWork}

// timedCall is an operation, from its submission until its caller has the result or all its handlers have had their effect.
type timedCall struct {
	webCall
	began, ended time.Time
	isOverdue    bool // the test has reported it, and no longer waits for it
}

func (c timedCall) isOrder() bool {
	return c.Work == orderWork || c.Work == waitWork || c.Work == longWaitWork
}

// hostsLoad submits work at a fixed rate, whether or not the earlier work has finished.
type hostsLoad struct {
	s          *hostsScenario
	stop       context.CancelFunc
	submitters sync.WaitGroup

	mu    sync.Mutex
	calls []timedCall
}

// startHostsLoad needs the schedule's first time.
func startHostsLoad(s *hostsScenario, origin time.Time) *hostsLoad {
	ctx, stop := context.WithCancel(s.t.Context())
	l := &hostsLoad{s: s, stop: stop}
	for _, work := range kindsOfWork {
		interval := tickInterval
		if work == orderWork {
			interval /= 2
		}
		l.submitters.Go(func() {
			for n := 0; ; n++ {
				at := origin.Add(time.Duration(n) * interval)
				if work != tickWork { // a fault begins inside an order, and must not always find the other work in the same phase
					at = at.Add(rand.N(interval))
				}
				if !wait.For(ctx, time.Until(at)) || ctx.Err() != nil {
					return
				}
				l.submit(timedCall{webCall: webCall{work, n}, began: at})
			}
		})
	}
	return l
}

func (l *hostsLoad) submit(call timedCall) {
	l.mu.Lock()
	defer l.mu.Unlock()
	i := len(l.calls)
	l.calls = append(l.calls, call)
	if call.Work != tickWork {
		_ = json.NewEncoder(l.s.web.Stdin).Encode(call.webCall) // the test fails if the process has ended
	}
	go func() {
		for !l.hasFinished(call) {
			if !wait.For(l.s.t.Context(), pollInterval) {
				return
			}
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		l.calls[i].ended = time.Now()
	}()
}

func (l *hostsLoad) hasFinished(call timedCall) bool {
	if call.Work != tickWork && l.s.outcome(call.id()) == "" {
		return false
	}
	return !slices.ContainsFunc(call.effects(), func(e effect) bool { return l.s.bank.timesApplied(e.service, e.subject) == 0 })
}

// effects returns the entries that the bank's ledger must have once. Those of an order depend on its outcome, and are left out.
func (c timedCall) effects() (all []effect) {
	switch c.Work {
	case tickWork:
		all = append(all, effect{tickService, fmt.Sprint(c.began.Unix())})
	case limitedWork:
		for i := range c.parcels() {
			all = append(all, effect{packService, fmt.Sprint(c.id(), "/", i)})
		}
	case eventWork:
		all = append(all, effect{sharedHandler, c.id()})
		for i := range shopWorkers {
			all = append(all, effect{ownHandler(i), c.id()})
		}
	}
	return all
}

func (l *hostsLoad) snapshot() []timedCall {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.calls)
}

// finish submits no more work, and waits at most recoveryLimit for the rest.
func (l *hostsLoad) finish() {
	l.stop()
	l.submitters.Wait()
	isPending := func(c timedCall) bool { return c.ended.IsZero() && !c.isOverdue }
	for began := time.Now(); slices.ContainsFunc(l.snapshot(), isPending) && time.Since(began) < recoveryLimit; {
		time.Sleep(pollInterval)
	}
}

// hasFinishedOrderSince reports whether an order that began after t has finished.
func (l *hostsLoad) hasFinishedOrderSince(t time.Time) bool {
	return slices.ContainsFunc(l.snapshot(), func(c timedCall) bool { return c.isOrder() && c.began.After(t) && !c.ended.IsZero() })
}

// abandonSlowCalls returns the IDs of the slow operations that are unfinished. They then do not count against later faults.
func (l *hostsLoad) abandonSlowCalls() (ids []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i, c := range l.calls {
		if c.ended.IsZero() && !c.isOverdue && time.Since(c.began) > slowAfter {
			l.calls[i].isOverdue, ids = true, append(ids, c.id())
		}
	}
	return ids
}

// recoveryTimes returns, for each kind of work, the time from the end of a fault until its last slow operation has finished.
// The times are final once the operations that began up to calmPeriod after the last of those moments have finished too.
func recoveryTimes(calls []timedCall, faultEnded, now time.Time) (times map[string]time.Duration, areFinal bool) {
	times = map[string]time.Duration{}
	var longest time.Duration
	oldestUnfinished := now
	for _, c := range calls {
		if c.isOverdue {
			continue
		}
		if c.ended.IsZero() {
			if c.ended = now; c.began.Before(oldestUnfinished) {
				oldestUnfinished = c.began
			}
		}
		if c.ended.Sub(c.began) > slowAfter {
			times[c.Work] = max(times[c.Work], c.ended.Sub(faultEnded))
			longest = max(longest, times[c.Work])
		}
	}
	return times, oldestUnfinished.Sub(faultEnded) > longest+calmPeriod
}

func TestRecoveryEndsWithTheLastSlowOperation(t *testing.T) {
	t.Parallel()
	at := func(seconds int) time.Time { return time.Unix(1000+int64(seconds), 0) }
	calls := []timedCall{
		{webCall: webCall{Work: orderWork}, began: at(-9), ended: at(20)},
		{webCall: webCall{Work: orderWork}, began: at(18), ended: at(23)},
		{webCall: webCall{Work: commitWork}, began: at(-9), ended: at(-1)},
		{webCall: webCall{Work: eventWork}, began: at(-9), isOverdue: true},
	}
	times, areFinal := recoveryTimes(calls, at(0), at(25))
	require.Equal(t, map[string]time.Duration{orderWork: 20 * time.Second, commitWork: 0}, times)
	require.True(t, areFinal)
	_, areFinal = recoveryTimes(calls, at(0), at(24))
	require.False(t, areFinal, "the calm period has not ended")

	calls = append(calls, timedCall{webCall: webCall{Work: waitWork}, began: at(24)})
	_, areFinal = recoveryTimes(calls, at(0), at(25))
	require.False(t, areFinal, "an operation of the calm period may still become slow")
	times, areFinal = recoveryTimes(calls, at(0), at(70))
	require.Equal(t, 70*time.Second, times[waitWork], "it hangs")
	require.False(t, areFinal)
}
