package compat

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/leasewatch"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// version returns the name of the process whose turn has the number n.
func version(n int) string { return []string{"old", "new"}[n%2] }

// fleet is a process of the latest release and one of the current code on one database, with the scenarios in progress.
// Their clocks move only with setClocks.
type fleet struct {
	t       *testing.T
	old     *peer
	current *wf.Process // in the test's process, so that the race detector covers it
	now     time.Time
	runs    []*scenarioRun

	client   *mongo.Client // of the current code
	watch    *leasewatch.Watch
	database string
}

type scenarioRun struct {
	scenario
	id         string
	nextSender int
}

func startFleet(t *testing.T, oldProgram string, step flow.StepOptions) *fleet {
	server := mongotest.ReplicaSet(t)
	_, database := server.Database(t)
	watch := leasewatch.New()
	client := server.Client(t, options.Client().SetMonitor(watch.Monitor()))
	current, err := wf.NewProcess(client, database, "new", step)
	require.NoError(t, err)
	for _, engine := range current.Engines {
		admin.ForStore(engine.Store()).ExtendClaimTimeout() // a claim that times out can fail a drain, or leave a lease that never expires
	}
	require.NoError(t, current.Setup(t.Context()))
	t.Cleanup(func() {
		require.NoError(t, current.Do(context.Background(), wf.Command{Verb: "stop"}))
		require.NoError(t, current.Close(context.Background()))
	})
	f := &fleet{t: t, old: startPeer(t, server, database, oldProgram, "old"), current: current, now: wf.Epoch}
	f.client, f.watch, f.database = client, watch, database
	f.do("old", wf.Command{Verb: "drain"}) // starts the schedule at wf.Epoch
	return f
}

func (f *fleet) do(process string, command wf.Command) {
	f.t.Helper()
	if process == "new" {
		require.NoError(f.t, f.current.Do(f.t.Context(), command), "%s %s", command.Verb, command.Run)
		return
	}
	line, err := json.Marshal(command)
	require.NoError(f.t, err)
	f.old.do(string(line))
}

func (f *fleet) setClocks(now time.Time) {
	f.now = now
	f.do("old", wf.Command{Verb: "set clock", Now: now})
	f.do("new", wf.Command{Verb: "set clock", Now: now})
}

// start starts a run of s in the process version(sender).
func (f *fleet) start(s scenario, sender int) (id string) {
	id = fmt.Sprintf("%s-%d", s.name, len(f.runs))
	f.do(version(sender), wf.Command{Verb: "start", Run: id, Script: s.script})
	f.runs = append(f.runs, &scenarioRun{s, id, sender + 1})
	return id
}

// startScenarios starts each scenario twice, so that both versions send each of its commands.
func (f *fleet) startScenarios() (ids []string) {
	for _, s := range scenarios {
		ids = append(ids, f.start(s, 0), f.start(s, 1))
	}
	return ids
}

// sendDueActions sends at most one command to each run. It returns the runs that have yet to end.
func (f *fleet) sendDueActions() (unfinished []wf.Summary) {
	rows, err := f.current.List(f.t.Context(), "", mongostore.ListOptions{DefinitionID: "script"})
	require.NoError(f.t, err)
	for _, row := range rows {
		i := slices.IndexFunc(f.runs, func(r *scenarioRun) bool { return r.id == row.ID && len(r.actions) > 0 })
		if i >= 0 || row.FinishedAt.IsZero() {
			unfinished = append(unfinished, row)
		}
		if i < 0 {
			continue
		}
		if r, next := f.runs[i], f.runs[i].actions[0]; next.when == "" || next.when == row.Status || next.when == row.ActivePath {
			next.Run = r.id
			f.do(version(r.nextSender), next.Command)
			r.actions, r.nextSender = r.actions[1:], r.nextSender+1
		}
	}
	return unfinished
}

func (f *fleet) stepLogs() map[string]wf.StepLog {
	logs, err := f.current.Effects.Read(f.t.Context())
	require.NoError(f.t, err)
	return logs
}

func tickID(at time.Time) string { return "tick@" + at.Format(time.RFC3339) }

// requireEnds checks the end of each scenario, one run for each scheduled time, and all effects. It returns the steps' logs.
func (f *fleet) requireEnds() map[string]wf.StepLog {
	t, runs := f.t, readRuns(f.t, f.current.App)
	for _, r := range f.runs {
		require.Equal(t, r.end, endOf(runs[r.id]), r.id)
		require.Zero(t, runs[r.id].UnreadSignals, r.id)
		delete(runs, r.id)
	}
	for at := wf.Epoch.Add(wf.TickEvery); !at.After(f.now); at = at.Add(wf.TickEvery) {
		require.Equal(t, "DONE report count", endOf(runs[tickID(at)]), tickID(at))
		delete(runs, tickID(at))
	}
	for id, run := range runs {
		require.NotEmpty(t, run.Summary.ParentID, "unexpected run %s", id)
		require.Equal(t, "DONE", run.Summary.Status, id)
	}
	requireOnlyScheduleIsPending(t, f.current.App)
	return requireEffectsOnce(t, f.current.App)
}
