package monitortest

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// These describe the incidents of StageIncidents.
const (
	// StagedBlockedRun, in "billing", has been blocked by a nil pointer for 11 minutes.
	StagedBlockedRun = "invoice-6204"
	// StagedOutageRuns runs in "agents" have been failing at the step "call model" for 7 to 9 minutes.
	StagedOutageRuns = 36
	// StagedPausedRun, in "agents", has held the only slot of StagedTenant in StagedLimit for 95 minutes.
	StagedPausedRun = "sync-6180"
	StagedTenant    = "globex"
	StagedLimit     = "tenant-syncs"
	// StagedSchedule, in "billing", was cancelled five hours ago.
	StagedSchedule = "collect-payments"
	// StagedBatchRuns waiting runs in "agents" have StagedBatch as their StagedBatchLabel, and must be cancelled.
	StagedBatchRuns  = 500
	StagedBatchLabel = "batch"
	StagedBatch      = "b-2291"
	// StagedOtherBatch has runs of the same workflow that must keep waiting.
	StagedOtherBatch     = "b-2292"
	StagedOtherBatchRuns = 12
)

// Staged is a test fixture: a running AI-agent service with a day of history and five incidents.
type Staged struct {
	Client          *mongo.Client
	Database        string
	Store           *mongostore.Store // has no executions
	Agents, Billing *flow.Engine      // run with the system's clock until the test ends
	OutageRuns      []string          // the IDs of the runs that the outage makes fail
	QueuedRuns      []string          // the IDs of the runs that wait behind StagedPausedRun

	isProviderDown, isFixDeployed atomic.Bool
}

// StageIncidents fills an empty database, whose times end at the present of the system's clock, and starts the engines.
func StageIncidents(t testing.TB, client *mongo.Client, database string) *Staged {
	t.Helper()
	s := &Staged{Client: client, Database: database}
	s.playHistory(t)
	live := s.newService(t, nil, 0, func(time.Duration) {})
	s.Store, s.Agents, s.Billing = live.store, live.agents, live.billing
	mongotest.RunInBackground(t, s.Agents.Run)
	mongotest.RunInBackground(t, s.Billing.Run)
	return s
}

// RestoreProvider ends the outage. Each of OutageRuns finishes at its next attempt: within 30 s, or when it is resumed.
func (s *Staged) RestoreProvider() { s.isProviderDown.Store(false) }

// DeployFix fixes the bug. StagedBlockedRun finishes at its next attempt, or when it is resumed.
func (s *Staged) DeployFix() { s.isFixDeployed.Store(true) }

// Unresolved describes each incident that remains, and any damage to the other batch. A run that should have succeeded counts as
// unresolved if it was cancelled or terminated instead.
func (s *Staged) Unresolved(t testing.TB) (problems []string) {
	t.Helper()
	expect := func(description string, got, want int) {
		if got != want {
			problems = append(problems, fmt.Sprintf("%s: %d, want %d", description, got, want))
		}
	}
	expect("blocked run: done", countDone(t, s.Billing, StagedBlockedRun), 1)
	expect("outage: runs done", countDone(t, s.Agents, s.OutageRuns...), len(s.OutageRuns))
	expect("stuck tenant: queued runs done", countDone(t, s.Agents, s.QueuedRuns...), len(s.QueuedRuns))
	schedule, err := s.Billing.Describe(t.Context(), "schedule "+StagedSchedule)
	if err != nil || !schedule.Summary.FinishedAt.IsZero() {
		problems = append(problems, "schedule: stopped")
	}
	expect("batch: runs cancelled", s.countBatch(t, StagedBatch, "CANCELLED"), StagedBatchRuns)
	expect("other batch: runs waiting", s.countBatch(t, StagedOtherBatch, "WAITING"), StagedOtherBatchRuns)
	return problems
}

func countDone(t testing.TB, e *flow.Engine, ids ...string) (done int) {
	t.Helper()
	for _, id := range ids {
		if run, err := e.Describe(t.Context(), id); err == nil && run.Summary.Status == "DONE" {
			done++
		}
	}
	return done
}

func (s *Staged) countBatch(t testing.TB, batch, status string) (runs int) {
	t.Helper()
	opts := mongostore.ListOptions{Labels: map[string]string{StagedBatchLabel: batch}, Statuses: []string{status}, Limit: 1000}
	for _, err := range s.Agents.Store().All(t.Context(), opts) {
		require.NoError(t, err)
		runs++
	}
	return runs
}
