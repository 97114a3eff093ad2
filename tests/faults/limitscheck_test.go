package faults_test

import (
	"context"
	"slices"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// limitsRecord is the report line of TestLimitsSurviveKills on one topology.
type limitsRecord struct {
	Topology string  `json:"limits"`
	Server   string  `json:"server"` // the version of MongoDB
	Seconds  float64 `json:"seconds"`
	Failed   bool    `json:"failed"`

	Runs        int `json:"runs"`
	Keys        int `json:"keys"`
	Attempts    int `json:"attempts"`
	Controls    int `json:"controls"` // runs that got Cancel or Terminate
	Deletes     int `json:"deletes"`
	WorkerKills int `json:"worker_kills"`
	ServerKills int `json:"server_kills"` // in a replica set, each is a failover
	LostReplies int `json:"lost_replies"`

	InterruptedAttempts int `json:"interrupted_attempts"` // their process was killed
	RefusedDeletes      int `json:"refused_deletes"`      // of terminated runs, at first
	OutlivedLeases      int `json:"outlived_leases"`      // attempts that went on after their lease was lost
	RepeatedAttempts    int `json:"repeated_attempts"`    // under the rate

	ExceededQuotas int `json:"exceeded_quotas"`
	Unfinished     int `json:"unfinished"`   // runs that did not end as their plan allows
	LeakedSlots    int `json:"leaked_slots"` // holders and waiting tickets at the end

	SplitRuns     int `json:"split_runs"`     // in addition to Runs; the other counts include them
	HolderRecords int `json:"holder_records"` // the different ones that samples have found
	StartsRecords int `json:"starts_records"` // likewise, with each of their versions
	LeakedRecords int `json:"leaked_records"` // of holders, at the end
}

// check compares the journal with the quotas, and the stored data with the plan, after the workers have ended.
func (s *limitsScenario) check() {
	t, r := s.t, s.record
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	attempts := s.journal.timedAttempts()
	u := usageOf(attempts)
	s.checkQueue(ctx, attempts, []quotaPeak{
		{"runs at once", runLimit, runConcurrency, u.runs},
		{"runs of one key at once", runLimit, keyConcurrency, u.runsPerKey},
		{"steps at once", workLimit, workConcurrency, u.works},
		{"starts within a period", askLimit, askRate, u.asks},
	})
	s.checkCosts("costs within a period", attempts, askRate, u.askCosts)
	s.split.check(ctx)
	t.Logf("%+v", *r)
	assert.Positive(t, r.InterruptedAttempts, "interrupted attempts")
	assert.Positive(t, r.RepeatedAttempts, "repeated attempts")
	assert.Positive(t, r.ServerKills, "server kills")
	assert.Positive(t, r.LostReplies, "lost replies")
}

// quotaPeak is a quota with its highest use.
type quotaPeak struct {
	name, limit string
	quota       int
	peak
}

// checkQueue checks one queue, and adds its counts to the record.
func (s *limitsScenario) checkQueue(ctx context.Context, attempts []timedAttempt, peaks []quotaPeak) {
	s.checkQuotas(attempts, peaks)
	s.checkEnds(ctx)
	all, err := s.checker.LimitStats(ctx)
	require.NoError(s.t, err)
	require.Len(s.t, all, 3)
	for _, l := range all {
		s.record.LeakedSlots += l.Holders + l.Waiting
		assert.Zero(s.t, l.Holders+l.Waiting, "holders and waiting tickets: %+v", l)
	}
	s.record.RefusedDeletes += int(s.refusals.Load())
}

// checkQuotas also fails if a quota was never reached, because the test could then not have seen it exceeded.
func (s *limitsScenario) checkQuotas(attempts []timedAttempt, peaks []quotaPeak) {
	r, u := s.record, usageOf(attempts)
	r.Attempts += len(attempts)
	r.InterruptedAttempts += u.interrupted
	r.OutlivedLeases += u.outlived
	r.RepeatedAttempts += u.repeated
	for _, q := range peaks {
		s.t.Logf("%s: %d of %d, reached %d times", q.name, q.use, q.quota, q.times)
		assert.Equal(s.t, q.quota, q.use, q.name)
		if q.use > q.quota {
			r.ExceededQuotas++
			logAttemptsAround(s.t, attempts, q.limit, q.at)
		}
	}
}

// checkCosts requires that no period exceeds the rate by a whole ticket's cost, and that a ticket above the whole rate has been admitted.
// checkEnds finds any other such ticket that starves.
func (s *limitsScenario) checkCosts(name string, attempts []timedAttempt, rate int, u costUsage) {
	highest := u.withoutLargest
	s.t.Logf("%s, without the largest: %d under a rate of %d, reached %d times; largest cost %d",
		name, highest.use, rate, highest.times, u.largestCost)
	assert.Greater(s.t, u.largestCost, rate, "%s: the largest that was admitted", name)
	if !assert.Less(s.t, highest.use, rate, "%s, without the largest", name) {
		s.record.ExceededQuotas++
		logAttemptsAround(s.t, attempts, askLimit, highest.at)
	}
}

func (s *limitsScenario) checkEnds(ctx context.Context) {
	r, statuses, keys := s.record, map[string]string{}, map[string]bool{}
	for row, err := range s.checker.Store().All(ctx, mongostore.ListOptions{}) {
		require.NoError(s.t, err)
		require.NoError(s.t, row.Err)
		statuses[row.ID] = row.Status
	}
	for _, run := range s.runs {
		keys[run.Key] = true
		if run.control != "" {
			r.Controls++
		}
		if run.isDeleted {
			r.Deletes++
		}
		if allowed := run.allowedEnds(); !slices.Contains(allowed, statuses[run.id]) {
			if r.Unfinished++; r.Unfinished <= 10 {
				d, err := s.checker.Describe(ctx, run.id)
				s.t.Errorf("%+v is %q, want one of %q: %+v (%v)", run, statuses[run.id], allowed, d, err)
			}
		}
	}
	r.Keys += len(keys)
}

// allowedEnds returns the statuses that the run may have at the end. A control may come too late.
func (r limitedRun) allowedEnds() []string {
	switch {
	case r.isDeleted:
		return []string{""}
	case r.control == cancelRun:
		return []string{"CANCELLED", "DONE"}
	case r.control == terminateRun:
		return []string{"FAILED", "DONE"}
	}
	return []string{"DONE"}
}
