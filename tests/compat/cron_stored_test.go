package compat

import (
	"context"
	"fmt"
	"os"
	"sync"
	"testing"
	"time"
	_ "time/tzdata"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/tests/compat/stored"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// cronDump has the first stored form of editable schedules, codes and costs. Never change it: every later release must continue its runs.
// It was dumped at 01:45 on the day of wf.Epoch, and holds:
//
//   - three schedules, which have the checkpoint "step start" for 01:00 and wait in "select next". The run that "waiting" has started
//     was deleted, so that a repeated step would show. "edited" and "deleted" have an unread edit to inKolkata from 01:10, and "deleted"
//     also a Delete from 01:40.
//   - the runs of deployDeclined, which wait for their signal, and the failed child "parent/pay".
//   - three runs with tickets of cost 5, under costQuota. "spent-1" began at 01:00, and "spent-2" and "spent-3" wait.
const cronDump = "testdata/cron-codes-costs.jsonl"

var (
	inKolkata = cron.Spec{Cron: "0 * * * *", Zone: "Asia/Kolkata", SkipOverlap: true} // at half past in UTC
	costQuota = flow.Quota{Rate: 2, Per: time.Hour}
)

// TestStoredCronCodesAndCosts continues the runs of cronDump with a strict engine.
func TestStoredCronCodesAndCosts(t *testing.T) {
	t.Parallel()
	client, database := mongotest.ReplicaSet(t).Database(t)
	dump, err := os.Open(cronDump)
	require.NoError(t, err)
	defer func() { require.NoError(t, dump.Close()) }()
	require.NoError(t, stored.Restore(t.Context(), client.Database(database), dump))
	clock := mongostoretest.NewClock(wf.Epoch.Add(105 * time.Minute))
	app := openStrictApp(t, client.Database(database), clock)
	engine, reports := app.Engines[""], registerReports(app)
	var failures sync.Map
	deployDeclined(app, func(id string, err error) { failures.Store(id, err) })
	specs := map[string]cron.Spec{"waiting": onTheHour, "edited": inKolkata, "deleted": {}}
	requireSpecs(t, reports, specs)

	require.NoError(t, engine.Signal(t.Context(), "declined", "go", "now", ""))
	require.NoError(t, engine.Signal(t.Context(), "parent", "go", "now", ""))
	clock.RunFor(t, time.Hour, engine)

	requireSpecs(t, reports, specs)
	require.Equal(t, map[string][]string{
		"waiting": {"02:00"}, "edited": {"01:00", "01:30", "02:30"}, "deleted": {"01:00", "01:30"},
	}, readReports(t, app))
	const childMessage = `flow: step "charge" failed: card 42: declined`
	for id, message := range map[string]string{"declined": "card 42: declined", "parent": childMessage} {
		failure, _ := failures.Load(id)
		err, _ := failure.(error)
		requireStepError(t, err, message, errDeclined)
	}
	requireWorkflowError(t, app, "parent/pay", childMessage, errDeclined)
	const waitsForNext = "WAITING select next, select next: signal edit"
	for id, state := range map[string]string{
		"declined": "DONE deployed", "parent": "DONE deployed", "spent-2": "DONE charge", "spent-3": "WAITING limit l spent",
		"cron report/waiting": waitsForNext, "cron report/edited": waitsForNext, "cron report/deleted": "DONE ",
	} {
		run, err := app.Read(t.Context(), "", id)
		require.NoError(t, err)
		require.Equal(t, state, stateOf(run), id)
	}
}

func openStrictApp(t *testing.T, db *mongo.Database, clock *mongostoretest.Clock) *wf.App {
	app, err := wf.New(db.Client(), mongostore.Config{Database: db.Name(), Clock: clock, OpTimeout: mongotest.Timeout},
		wf.Options{Name: "new", Configure: func(o *flow.Options) {
			o.Strict, o.Limits = true, map[string]flow.Limit{"l": {PerKey: costQuota}}
		}})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, app.Close(context.Background())) })
	set, err := limits.Open(app.Engines[""].Store())
	require.NoError(t, err)
	admin.ForStore(app.Engines[""].Store()).ExtendClaimTimeout()
	admin.ForStore(set.Store()).ExtendClaimTimeout()
	return app
}

// deployDeclined gives the runs "declined" and "parent" a failure with a code, of a step and of a child. After a signal, they pass it to
// report.
func deployDeclined(app *wf.App, report func(id string, err error)) {
	chargeCard := func(c *flow.Context) error {
		return flow.Do(c, "charge", func(context.Context) error { return mongostore.Permanent(fmt.Errorf("card 42: %w", errDeclined)) })
	}
	app.Deployed["parent/pay"] = chargeCard
	for id, fail := range map[string]func(*flow.Context) error{
		"declined": chargeCard, "parent": func(c *flow.Context) error { return app.Interpret(c, wf.Child("", "pay")) },
	} {
		app.Deployed[id] = func(c *flow.Context) error {
			failure := fail(c)
			err := app.Interpret(c, awaitGo)
			report(id, failure)
			return err
		}
	}
}
