package faults_test

import (
	"context"
	"fmt"
	"slices"
	"strconv"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// check stops the load, and compares the outcomes that the callers saw with the bank's ledger and the stored data.
func (s *hostsScenario) check() {
	s.load.finish()
	ctx, cancel := context.WithTimeout(s.t.Context(), 3*mongotest.Timeout)
	defer cancel()

	statuses, finished := s.readStatuses(ctx), map[string][]timedCall{}
	for _, call := range s.load.snapshot() {
		s.record.Operations++
		if call.isOrder() {
			s.record.Orders++
		}
		if call.ended.IsZero() {
			s.violate("%s has not finished; its outcome is %q and its status %q", call.id(), s.outcome(call.id()), statuses[call.id()])
			continue
		}
		finished[call.Work] = append(finished[call.Work], call)
		s.checkOutcome(call, statuses[call.id()])
	}
	s.checkUnreplicatedOrders(statuses)
	s.checkCommits(ctx, finished[commitWork])
	s.checkRequests(ctx, finished[requestWork])
	s.checkTally(ctx, finished[eventWork])
	s.checkLimit(ctx)
	stats, err := s.checker.engine.Stats(ctx)
	require.NoError(s.t, err)
	if stats.Dead+stats.Failing > 0 {
		s.violate("runs are dead-lettered or failing: %+v", stats)
	}
	r := s.record
	s.t.Logf("%d faults, %d operations, %d orders, %d refunds, %d runs rolled back, %d violations",
		r.countFaults(), r.Operations, r.Orders, r.Refunds, r.RolledBack, r.Violations)
}

func (s *hostsScenario) violate(format string, args ...any) {
	s.t.Helper()
	if s.record.Violations++; s.record.Violations <= 200 {
		s.t.Errorf(format, args...)
	}
}

func (s *hostsScenario) readStatuses(ctx context.Context) map[string]string {
	statuses := map[string]string{}
	for row, err := range s.checker.engine.Store().All(ctx, mongostore.ListOptions{Limit: 1000}) {
		require.NoError(s.t, err)
		require.NoError(s.t, row.Err)
		statuses[row.ID] = row.Status
	}
	return statuses
}

func (s *hostsScenario) checkOutcome(call timedCall, status string) {
	id, outcome := call.id(), s.outcome(call.id())
	allowed := []string{succeeded}
	switch {
	case call.Work == tickWork || call.Work == requestWork:
		allowed = []string{outcome}
	case call.isOrder() && call.isRefused():
		allowed = []string{"FAILED"}
	case call.isOrder() && call.isCancelled():
		allowed = append(allowed, "CANCELLED")
	}
	if !slices.Contains(allowed, outcome) {
		s.violate("%s has the outcome %q, want one of %q", id, outcome, allowed)
	}
	if (call.isOrder() || call.Work == limitedWork) && status != outcome {
		s.violate("%s has the outcome %q, but the status %q", id, outcome, status)
	}
	if call.isOrder() {
		s.checkOrder(id, status)
	}
	for _, e := range call.effects() {
		if n := s.bank.timesApplied(e.service, e.subject); n != 1 {
			s.violate("%v was applied %d times", e, n)
		}
	}
}

// orderEffects are an order's entries in the ledger.
type orderEffects struct{ charge, refund, ship, recall int }

func (s *hostsScenario) effectsOf(order string) orderEffects {
	times := func(service string) int { return s.bank.timesApplied(service, order) }
	return orderEffects{times(chargeService), times(refundService), times(shipService), times(recallService)}
}

func (s *hostsScenario) checkOrder(id, status string) {
	shipped, refunded := orderEffects{charge: 1, ship: 1}, orderEffects{charge: 1, refund: 1}
	allowed := map[string][]orderEffects{succeeded: {shipped}, "FAILED": {refunded}, "CANCELLED": {refunded, {}}}
	effects := s.effectsOf(id)
	if !slices.Contains(allowed[status], effects) {
		s.violate("%s is %q, but has the effects %+v", id, status, effects)
	}
	s.record.Refunds += effects.refund
}

// checkUnreplicatedOrders allows a run to exist, because a start that was still in flight may have reached the new primary.
func (s *hostsScenario) checkUnreplicatedOrders(statuses map[string]string) {
	for _, id := range s.unreplicated {
		if status, exists := statuses[id]; exists {
			s.checkOrder(id, status)
			continue
		}
		if slices.Contains(s.storedByOldPrimary, id) {
			s.record.RolledBack++
		}
		if s.outcome(id) == succeeded {
			s.violate("%s was acknowledged, and then rolled back", id)
		}
		if effects := s.effectsOf(id); effects != (orderEffects{}) {
			s.violate("%s was rolled back, but has the effects %+v", id, effects)
		}
	}
	if len(s.unreplicated) > 0 {
		assert.Positive(s.t, s.record.RolledBack, "runs that were rolled back")
	}
}

func (s *hostsScenario) checkCommits(ctx context.Context, commits []timedCall) {
	var j shopJournal
	for _, call := range commits {
		if j.ID != call.journalID() {
			j = shopJournal{}
			require.NoError(s.t, s.checker.store.Load(ctx, call.journalID(), &j))
		}
		if n := len(slices.DeleteFunc(slices.Clone(j.Commits), func(n int) bool { return n != call.Number })); n != 1 {
			s.violate("%s was applied %d times", call.id(), n)
		}
	}
}

// checkRequests finds a lost request by a position that was answered twice, and a duplicate by a position that is too high.
func (s *hostsScenario) checkRequests(ctx context.Context, requests []timedCall) {
	isTaken := map[int]bool{}
	for _, call := range requests {
		position, _ := strconv.Atoi(s.outcome(call.id()))
		if position < 1 || position > len(requests) || isTaken[position] {
			s.violate("%s has the reply %q, want a position of its own from 1 to %d", call.id(), s.outcome(call.id()), len(requests))
		}
		isTaken[position] = true
	}
	var applied int
	_, err := s.checker.engine.State(ctx, queueID, &applied)
	require.NoError(s.t, err)
	if applied != len(requests) {
		s.violate("%d requests were answered, but %d applied", len(requests), applied)
	}
}

// checkTally checks the writes of the transactional handler. They count towards no recovery time, because MongoDB keeps the locks of a
// killed worker's transaction for up to 90 s.
func (s *hostsScenario) checkTally(ctx context.Context, events []timedCall) {
	s.await("the last deliveries", func() bool {
		stats, err := s.checker.events.Stats(ctx)
		require.NoError(s.t, err)
		require.Zero(s.t, stats.Dead, "dead letters")
		return stats.Pending+stats.Waiting+stats.Processing == 0
	})
	var once []string
	require.NoError(s.t, s.checker.db.Collection(tallyCollection).Distinct(ctx, "_id", bson.M{"times": 1}).Decode(&once))
	for _, call := range events {
		if !slices.Contains(once, call.id()) {
			s.violate("the transaction for %s was not applied exactly once", call.id())
		}
	}
}

// checkLimit leaves out the steps of a stalled process, which a limit is documented not to count.
func (s *hostsScenario) checkLimit(ctx context.Context) {
	attempts := slices.DeleteFunc(s.journal.timedAttempts(), func(a timedAttempt) bool {
		return slices.ContainsFunc(s.stalls[a.Process], func(stall span) bool { return a.Began < stall.end && a.Ended > stall.begin })
	})
	highest := usageOf(attempts).works
	s.t.Logf("steps at once: %d of %d, reached %d times", highest.use, packingConcurrency, highest.times)
	assert.GreaterOrEqual(s.t, highest.use, packingConcurrency, "the test could not have seen the quota exceeded")
	if highest.use > packingConcurrency {
		s.violate("%d steps were executing at once, under a quota of %d", highest.use, packingConcurrency)
		logAttemptsAround(s.t, attempts, workLimit, highest.at)
	}
	s.await("the limit to free its slots", func() bool {
		limits, err := s.checker.engine.LimitStats(ctx)
		require.NoError(s.t, err)
		return limits[0].Holders+limits[0].Waiting == 0
	})
}

func repeatedEffects(calls []bankCall) (repeats []string) {
	for _, call := range calls {
		if call.isRepeat {
			repeats = append(repeats, fmt.Sprint(call.effect))
		}
	}
	return repeats
}
