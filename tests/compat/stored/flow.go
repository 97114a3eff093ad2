package stored

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// The flow database holds runs of package workflows in every state, in two queues and under both prefixes.

// CrashedProcess is the name of the process that crashed in a step of the run "crashed".
const CrashedProcess = "crashed"

// OpenFlow returns the application of a flow database. Its schedule starts a run each midnight.
func OpenFlow(db *mongo.Database, prefix string, clock mongostore.Clock, opts wf.Options) (*wf.App, error) {
	cfg := Config(db.Name(), prefix, clock)
	cfg.Carry = func(context.Context) map[string]string { return Carried }
	opts.Backoff, opts.TickEvery = time.Hour, 24*time.Hour
	return wf.New(db.Client(), cfg, opts)
}

// WriteFlow writes the flow fixtures to an empty database on the replica set at uri.
func WriteFlow(ctx context.Context, uri string, db *mongo.Database) (err error) {
	for _, prefix := range []string{"", Binary} {
		w := &flowWriter{ctx: ctx, db: db, prefix: prefix, clock: mongostoretest.NewClock(Now.Add(-13 * time.Hour))}
		if w.app, err = OpenFlow(db, prefix, w.clock, wf.Options{Name: "release", HasBug: true}); err != nil {
			return err
		}
		w.check(w.app.Setup(ctx))
		w.drain() // starts the schedule before midnight
		w.clock.Advance(13*time.Hour - time.Minute)
		w.writeSuspended()
		w.writeFinished()
		w.writeDue(uri)
		if w.check(w.app.Close(ctx)); w.err != nil {
			return fmt.Errorf("prefix %q: %w", prefix, w.err)
		}
	}
	return nil
}

// flowWriter writes the flow fixtures of one prefix and collects the errors.
type flowWriter struct {
	ctx    context.Context
	db     *mongo.Database
	prefix string
	clock  *mongostoretest.Clock
	app    *wf.App
	err    error
}

func (w *flowWriter) check(err error) { w.err = errors.Join(w.err, err) }

func (w *flowWriter) start(id string, calls ...wf.Call) {
	w.check(w.app.Start(w.ctx, "", id, wf.NewScript(calls...).WithUndo(wf.Step("refund"))))
}

// signal uses the payload as the key too.
func (w *flowWriter) signal(id, name, payload string) {
	w.check(w.app.Engines[""].Signal(w.ctx, id, name, payload, payload))
}

func (w *flowWriter) drain() {
	for _, queue := range wf.Queues {
		_, err := w.app.Engines[queue].Drain(w.ctx)
		w.check(err)
	}
}

var charge, ship, awaitGo = wf.Step("charge"), wf.Step("ship"), wf.Signal("go", 0)

func (w *flowWriter) writeSuspended() {
	w.start("awaits-signal", charge, wf.Transaction("bill"), wf.Signal("go", 48*time.Hour), ship)
	w.start("times-out", charge, wf.Signal("go", time.Hour), ship)
	w.start("sleeps", charge, wf.Sleep("nap", time.Hour), ship)
	w.start("awaits-child", wf.Child("", "first", charge), wf.Child(wf.MailQueue, "second", charge, wf.Sleep("nap", time.Hour), ship), ship)
	w.start("branches", wf.Parallel([]wf.Call{charge}, []wf.Call{awaitGo}, []wf.Call{wf.Sleep("nap", time.Hour), wf.Step("pack")}), ship)
	w.start("retrying", charge, wf.Flaky("ship"))
	w.start("blocked", charge, wf.Bug(), ship)
	w.start("unread", wf.Signal("item", 0), awaitGo, wf.Signal("item", 0), wf.Signal("item", 0), wf.Signal("item", time.Hour))
	w.start("continued", charge, wf.Continue(wf.Transaction("bill"), awaitGo, wf.Signal("item", 0), ship))
	w.start("paused", charge, wf.Sleep("nap", time.Hour), ship)
	w.start("resumed", charge, wf.Broken("pack"), awaitGo, ship)
	w.start("cancelling", charge, awaitGo, ship) // see writeDue
	w.check(w.app.Start(w.ctx, wf.MailQueue, "letter", wf.NewScript(wf.Step("print"), wf.Sleep("dry", time.Hour), wf.Step("post"))))
	for _, payload := range []string{"one", "zwölf<&>", "three"} {
		w.signal("unread", "item", payload)
	}
	w.signal("continued", "item", "early")
	w.drain()
	w.check(w.app.Effects.Repair(w.ctx, "resumed", "pack"))
	w.check(w.app.Engines[""].Resume(w.ctx, "resumed"))
	_, err := w.app.Engines[""].Store().Pause(w.ctx, "paused")
	w.check(err)
}

func (w *flowWriter) writeFinished() {
	w.start("done", charge, wf.Transaction("bill"), wf.Sleep("nap", time.Second), wf.Signal("never", time.Second), awaitGo)
	w.start("failed", charge, wf.Broken("ship"))
	w.start("terminated", charge, awaitGo, ship)
	w.start("cancelled", charge, awaitGo, ship)
	w.drain()
	w.signal("done", "go", "now")
	w.check(w.app.Engines[""].Terminate(w.ctx, "terminated", "by an operator"))
	w.check(w.app.Engines[""].Cancel(w.ctx, "cancelled"))
	for range 3 {
		w.drain()
		w.clock.Advance(time.Second)
	}
}

// writeDue leaves runs that an engine has yet to execute, so no Drain of their queue may follow.
func (w *flowWriter) writeDue(uri string) {
	w.start("unnotified", wf.Child(wf.MailQueue, "child", charge), ship)
	_, err := w.app.Engines[""].Drain(w.ctx)
	w.check(err)
	w.stopInFirstStep(wf.MailQueue) // the child finishes, but no handler starts for its notification
	w.start("crashed", charge, wf.Transaction("bill"), ship)
	w.crashInStep(uri, "ship")
	w.check(w.app.Engines[""].Cancel(w.ctx, "cancelling"))
	w.start("unstarted", charge, ship)
}

func (w *flowWriter) stopInFirstStep(queue string) {
	ctx, stop := context.WithCancel(w.ctx)
	defer stop()
	app, err := OpenFlow(w.db, w.prefix, w.clock, wf.Options{Name: "release", AfterEffect: func(string, wf.Call) { stop() }})
	if w.check(err); err == nil {
		w.check(errors.Join(app.Engines[queue].Run(ctx), app.Close(w.ctx)))
	}
}

func (w *flowWriter) crashInStep(uri, step string) {
	var hangs atomic.Bool
	w.check(crashWhen(w.ctx, uri, func() (bool, error) { return hangs.Load(), nil }, func(ctx context.Context, client *mongo.Client, crashed <-chan struct{}) error {
		// Without the schedule, which a starting engine would wake.
		app, err := wf.New(client, Config(w.db.Name(), w.prefix, w.clock), wf.Options{Name: CrashedProcess, HasBug: true, AfterEffect: func(_ string, call wf.Call) {
			if call.Name == step {
				hangs.Store(true)
				<-crashed
			}
		}})
		if err != nil {
			return err
		}
		return app.Engines[""].Run(ctx)
	}))
}
