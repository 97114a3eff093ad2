package flow_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// copyRun stores n copies of a run that has not begun.
func copyRun(f *fixture, id string, n int) {
	runs := f.client.Database(f.db).Collection("flow_executions")
	var shared bson.D
	require.NoError(f.t, runs.FindOne(f.ctx(), bson.M{"_id": id}).Decode(&shared))
	shared = slices.DeleteFunc(shared, func(e bson.E) bool { return e.Key == "_id" })
	copies := make([]bson.D, n)
	for i := range copies {
		copies[i] = slices.Concat(bson.D{{Key: "_id", Value: fmt.Sprint(id, "-", i)}}, shared)
	}
	_, err := runs.InsertMany(f.ctx(), copies)
	require.NoError(f.t, err)
}

// examinedByReads returns the most keys or documents that any recorded query examines now.
func examinedByReads(f *fixture, rec *mongotest.Commands) (most int64) {
	for _, command := range rec.Commands() {
		if command.Name == "find" || command.Name == "aggregate" {
			totals := mongotest.Explain(f.t, f.client.Database(f.db), command.Body)
			most = max(most, totals.KeysExamined, totals.DocsExamined)
		}
	}
	rec.Reset()
	return most
}

func TestPauseWorkflow_BacklogCostsOtherWorkNothing(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many runs")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const backlog = 3000
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{})
		rec.IncludePauseChecks = true
		require.NoError(t, e.Setup(f.ctx()))
		p := newPausable(e, new(stepJournal))
		web := newPausable(f.engine(flow.Options{}), p.steps)
		start(f, web.ship, "ship", 0)
		copyRun(f, "ship", backlog)
		operator, sent := engineWithRecorder(f, flow.Options{})
		f.pauseWorkflow(operator, "ship")
		assert.LessOrEqual(t, examinedByReads(f, sent), int64(4), "pausing")
		f.drain(e)
		require.Empty(t, p.steps.all())

		rec.Reset()
		start(f, web.mail, "mail-1", 0)
		f.drain(e)
		require.Equal(t, []string{"mail-1"}, p.steps.all())
		assert.LessOrEqual(t, examinedByReads(f, rec), int64(2), "other work")

		f.pauseWorkflow(e, "mail")
		start(f, web.mail, "mail-2", 0)
		f.drain(e)
		f.resumeWorkflow(operator, "mail")
		assert.LessOrEqual(t, examinedByReads(f, sent), int64(2), "resuming another workflow")

		f.resumeWorkflow(operator, "ship")
		assert.LessOrEqual(t, len(sent.Commands()), 2*backlog/1000+10, "resuming: %v", sent.Names())
		stats, err := e.Store().Stats(f.ctx())
		require.NoError(t, err)
		assert.EqualValues(t, backlog+2, stats.Due)
	})
}

func TestPauseWorkflow_PassesOfALimitSkipTheBacklog(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many runs")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{Limits: map[string]flow.Limit{"calls": {Total: flow.Quota{Concurrency: 1}}}})
		require.NoError(t, e.Setup(f.ctx()))
		p := newPausable(e, new(stepJournal))
		startLimited := func(w *flow.Workflow[int, int], id string) {
			_, err := w.Start(f.ctx(), id, 0, flow.StartOptions{Ticket: flow.Ticket{Limit: "calls"}})
			require.NoError(t, err)
		}
		f.pauseWorkflow(e, "ship")
		startLimited(p.ship, "ship")
		copyRun(f, "ship", 1000)
		f.clock.Advance(time.Minute)
		startLimited(p.mail, "mail-1")
		f.drain(e)

		rec.Reset()
		startLimited(p.mail, "mail-2")
		f.drain(e)

		require.Equal(t, []string{"mail-1", "mail-2"}, p.steps.all())
		assert.LessOrEqual(t, examinedByReads(f, rec), int64(5))
	})
}

func TestPauseWorkflow_OnlyABusyEngineChecksAndAtMostOnceASecond(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		rec := &mongotest.Commands{IncludePauseChecks: true}
		client := f.server.Client(t, options.Client().SetMonitor(rec.Monitor()))
		p := newPausable(f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{}), new(stepJournal))
		checks := func() int {
			return len(slices.DeleteFunc(rec.Commands(), func(c mongotest.Command) bool { return !proxy.IsPauseCheck(c.Body) }))
		}
		for i := range 100 {
			_, err := p.ship.Start(f.ctx(), fmt.Sprint(i), 0, flow.StartOptions{At: f.clock.Now().Add(time.Hour)})
			require.NoError(t, err)
		}
		f.drain(p.Engine)
		require.Zero(t, checks())

		f.clock.Advance(time.Hour)
		began := time.Now()
		f.drain(p.Engine)
		require.Len(t, p.steps.all(), 100)
		assert.Positive(t, checks())
		assert.LessOrEqual(t, checks(), 1+int(time.Since(began).Seconds()))
	})
}
