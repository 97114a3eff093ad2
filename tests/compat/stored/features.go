package stored

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/mongostoretest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// The features database holds runs with limits, streams, Map, Select, attached children, delays, timeouts, SignalWithStart and
// cron schedules. Most were written ten minutes before Now, so their waits of an hour end 50 minutes after it.

var refund = wf.Step("refund")

// WriteFeatures writes the features fixtures to an empty database on the replica set at uri.
func WriteFeatures(ctx context.Context, uri string, db *mongo.Database) error {
	clock := mongostoretest.NewClock(Now.Add(-13 * time.Hour))
	app, err := OpenFeatures(db, clock, wf.Options{Name: "release"})
	if err != nil {
		return err
	}
	w := &featureWriter{&flowWriter{ctx: ctx, db: db, clock: clock, app: app.App}, app, app.Engines[""]}
	w.check(errors.Join(app.AddSchedules(), app.Setup(ctx)))
	w.startWorkflow("talk", "streamed", "")
	w.startScript("rerun", flow.StartOptions{}, charge)
	w.drain() // starts the schedules before the time of "report"
	clock.Advance(13*time.Hour - 10*time.Minute)
	w.writeRunTickets()
	w.writeWaits()
	w.writeStepTickets(uri)
	w.writeDueWork()
	return errors.Join(w.err, app.Close(ctx))
}

// featureWriter writes the features fixtures and collects the errors.
type featureWriter struct {
	*flowWriter
	features *FeatureApp
	engine   *flow.Engine // of the first queue
}

func (w *featureWriter) startWorkflow(workflow, id, input string, opts ...flow.StartOptions) {
	_, err := w.features.workflows[workflow].Start(w.ctx, id, input, opts...)
	w.check(err)
}

func (w *featureWriter) startScript(id string, opts flow.StartOptions, calls ...wf.Call) {
	w.check(w.app.StartWith(w.ctx, id, wf.NewScript(calls...).WithUndo(refund), opts))
}

func (w *featureWriter) writeRunTickets() {
	enqueue := func(id, key string, priority int) {
		w.startScript(id, flow.StartOptions{Ticket: flow.Ticket{Limit: TenantsLimit, Key: key, Priority: priority}}, charge, awaitGo, ship)
	}
	w.check(w.engine.SetQuota(w.ctx, TenantsLimit, "raised", &flow.Quota{Concurrency: 2}))
	w.check(w.engine.SetQuota(w.ctx, TenantsLimit, "stopped", &flow.Quota{Concurrency: -1}))
	enqueue("holds", "acme", 0)
	enqueue("raised-1", "raised", 0)
	enqueue("raised-2", "raised", 0)
	enqueue("stopped", "stopped", 0)
	w.drain()
	enqueue("queued", "acme", 0)
	enqueue("urgent", "acme", 5)
	enqueue("raised-3", "raised", 0)
}

func (w *featureWriter) writeWaits() {
	w.startWorkflow("talk", "streaming", "")
	w.startWorkflow("crawl", "mapping", "a slow1 b slow2 c d")
	w.startWorkflow("race", "signal-wins", "")
	w.startWorkflow("race", "child-wins", wf.MailQueue)
	w.startWorkflow("race", "nothing-wins", "")
	w.startWorkflow("race", "times-out", wf.MailQueue, flow.StartOptions{Timeout: time.Hour})
	w.startWorkflow("race", "terminated", "") // see writeDueWork
	w.startScript("delayed", flow.StartOptions{At: w.clock.Now().Add(time.Hour)}, charge, ship)
	w.startScript("failed", flow.StartOptions{}, charge, wf.Broken("ship"))
	w.start("rejects", awaitGo)
	w.check(w.engine.Signal(w.ctx, "rejects", "go", 1, "number"))
	for _, payload := range []string{"one", "two", "three"} {
		w.check(w.features.SendItem(w.ctx, "entity", payload))
	}
	w.check(w.engine.Terminate(w.ctx, "schedule cleanup", "by an operator"))
	w.drain()
}

// writeStepTickets uses up an overridden quota: a crashed step holds its slot, and is the second of its two starts.
func (w *featureWriter) writeStepTickets(uri string) {
	w.check(w.engine.SetQuota(w.ctx, APILimit, "", &flow.Quota{Concurrency: 1, Rate: 2, Per: time.Hour}))
	w.startWorkflow("metered", "step-done", "acme")
	w.drain()
	w.clock.Advance(10*time.Minute - 30*time.Second) // the crashed process's lease lasts a minute
	w.startWorkflow("metered", "step-holds", "acme")
	w.crashInSlot(uri, "step-holds")
	w.startWorkflow("metered", "step-waits", "globex")
	w.drain()
}

// crashInSlot crashes a process once it has published the attempt of the step "call" of a run.
func (w *featureWriter) crashInSlot(uri, id string) {
	var hangs atomic.Bool
	isPublished := func() (bool, error) {
		run, err := w.engine.Describe(w.ctx, id)
		return err == nil && hangs.Load() && len(run.InProgress) > 0, err
	}
	w.check(crashWhen(w.ctx, uri, isPublished, func(ctx context.Context, client *mongo.Client, crashed <-chan struct{}) error {
		hang := func(_ string, call wf.Call) {
			if call.Name == "call" {
				w.clock.Advance(5 * time.Second) // only slow attempts are published
				hangs.Store(true)
				<-crashed
			}
		}
		app, err := OpenFeatures(client.Database(w.db.Name()), w.clock, wf.Options{Name: CrashedProcess, AfterEffect: hang})
		if err != nil {
			return err
		}
		return app.Engines[""].Run(ctx)
	}))
}

// writeDueWork leaves work that an engine has yet to do, so no Drain may follow.
func (w *featureWriter) writeDueWork() {
	w.check(w.engine.Terminate(w.ctx, "terminated", "by an operator"))
	w.check(w.features.SendItem(w.ctx, "new-entity", "one"))
	w.startScript("rerun", flow.StartOptions{Rerun: true}, ship)
}
