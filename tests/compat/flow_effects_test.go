package compat

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/tests/compat/stored"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// readRuns returns the runs of both queues by ID, except the schedule.
func readRuns(t *testing.T, app *wf.App) map[string]wf.Run {
	t.Helper()
	runs := map[string]wf.Run{}
	for _, queue := range wf.Queues {
		rows, err := app.List(t.Context(), queue, mongostore.ListOptions{DefinitionID: "script"})
		require.NoError(t, err)
		for _, row := range rows {
			runs[row.ID], err = app.Read(t.Context(), queue, row.ID)
			require.NoError(t, err)
		}
	}
	return runs
}

// endOf returns the status of a run with its result, its error, or the trail of its cancellation.
func endOf(run wf.Run) string {
	if run.Summary.Status == "CANCELLED" && run.Result == "cancelled" {
		trail, _, _ := strings.Cut(run.Summary.Outcome, ":")
		return "CANCELLED " + trail
	}
	return run.Summary.Status + " " + run.Result
}

// stateOf returns the end of a finished run, or the status and the active path of another.
func stateOf(run wf.Run) string {
	if run.Summary.FinishedAt.IsZero() {
		return run.Summary.Status + " " + run.Summary.ActivePath
	}
	return endOf(run)
}

func requireOnlyScheduleIsPending(t *testing.T, app *wf.App) {
	t.Helper()
	for queue, e := range app.Engines {
		stats, err := e.Store().Stats(t.Context())
		require.NoError(t, err)
		if queue == "" {
			stats.Pending-- // the schedule
		}
		require.Equal(t, mongostore.Stats{}, stats)
	}
}

// requireEffectsOnce checks every step that any process has attempted, and returns their logs. Only a crashed process
// may have performed a step without storing it.
func requireEffectsOnce(t *testing.T, app *wf.App, crashed ...string) map[string]wf.StepLog {
	t.Helper()
	logs, err := app.Effects.Read(t.Context())
	require.NoError(t, err)
	stepByKey := map[string]string{}
	for id, log := range logs {
		require.NoError(t, checkStepLog(log, crashed))
		key := log.Attempts[0].IdempotencyKey
		require.NotContains(t, stepByKey, key, "%s has the idempotency key of another step", id)
		stepByKey[key] = id
	}
	for _, run := range readRuns(t, app) {
		requireLastAttemptsStored(t, run, logs)
	}
	return logs
}

// requireNewEffects returns, by run, the names of the steps that were attempted since before, once for each attempt. It checks that no step
// was repeated, except those that a rewind has dropped from the run "rewound".
func requireNewEffects(t *testing.T, app *wf.App, before map[string]wf.StepLog) map[string]string {
	t.Helper()
	logs, err := app.Effects.Read(t.Context())
	require.NoError(t, err)
	performed := map[string]string{}
	for _, step := range slices.Sorted(maps.Keys(logs)) {
		id, name, _ := strings.Cut(step, " ")
		for range logs[step].Attempts[len(before[step].Attempts):] {
			performed[id] = strings.TrimSpace(performed[id] + " " + name)
		}
		if step == "rewound tax" || step == "rewound ship" {
			requireRepeatedWithNewKey(t, before[step], logs[step])
		} else {
			require.NoError(t, checkStepLog(logs[step], []string{stored.CrashedProcess}))
		}
	}
	return performed
}

// requireRepeatedWithNewKey checks that a step which a rewind has dropped was performed once more, under another idempotency key.
func requireRepeatedWithNewKey(t *testing.T, before, after wf.StepLog) {
	t.Helper()
	added := after.Attempts[len(before.Attempts):]
	if after.Kind == "transaction" { // it may run again after a transient error
		require.Equal(t, 2, after.LedgerEntries, after.ID)
		added = slices.Compact(added)
	}
	require.Len(t, added, 1, after.ID)
	require.NotEqual(t, before.Attempts[0].IdempotencyKey, added[0].IdempotencyKey, after.ID)
}

// requireLastAttemptsStored checks that no step of run was attempted after its checkpoint.
func requireLastAttemptsStored(t *testing.T, run wf.Run, logs map[string]wf.StepLog) {
	t.Helper()
	id := run.Summary.ID
	for _, c := range run.Checkpoints {
		if words := strings.Fields(c.Name); c.Kind == "result" && (words[0] == "step" || words[0] == "retry") {
			attempts := logs[id+" "+words[len(words)-1]].Attempts
			require.EqualValues(t, len(attempts), c.Value, "%s of %s must hold the result of its last attempt: %v", c.Name, id, attempts)
		}
	}
}

func checkStepLog(log wf.StepLog, crashed []string) error {
	repeated := 0 // attempts by live processes that another attempt has followed
	for i, attempt := range log.Attempts {
		if attempt.IdempotencyKey != log.Attempts[0].IdempotencyKey {
			return fmt.Errorf("%s: the idempotency key changed: %v", log.ID, log.Attempts)
		}
		if i < len(log.Attempts)-1 && !slices.Contains(crashed, attempt.Process) {
			repeated++
		}
	}
	switch isTransaction := log.Kind == "transaction"; { // a transaction may run again after a transient error
	case isTransaction && log.LedgerEntries != 1:
		return fmt.Errorf("%s: the transaction was applied %d times: %v", log.ID, log.LedgerEntries, log.Attempts)
	case !isTransaction && repeated > log.Failures:
		return fmt.Errorf("%s: the step was repeated after a success: %v", log.ID, log.Attempts)
	}
	return nil
}

// processesOf returns the process of each attempt of a step.
func processesOf(log wf.StepLog) (names []string) {
	for _, attempt := range log.Attempts {
		names = append(names, attempt.Process)
	}
	return names
}

func TestStepLogCheckFindsViolations(t *testing.T) {
	t.Parallel()
	twice := []wf.Attempt{{Process: "old", IdempotencyKey: "a"}, {Process: "new", IdempotencyKey: "a"}}
	require.ErrorContains(t, checkStepLog(wf.StepLog{Attempts: twice}, []string{"new"}), "repeated")
	require.NoError(t, checkStepLog(wf.StepLog{Attempts: twice}, []string{"old"}))
	require.NoError(t, checkStepLog(wf.StepLog{Attempts: twice, Failures: 1}, nil))
	require.ErrorContains(t, checkStepLog(wf.StepLog{Kind: "transaction", Attempts: twice, LedgerEntries: 2}, []string{"old"}), "applied 2 times")
	require.ErrorContains(t, checkStepLog(wf.StepLog{Attempts: []wf.Attempt{twice[0], {IdempotencyKey: "b"}}, Failures: 1}, nil), "key changed")
}
