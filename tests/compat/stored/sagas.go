package stored

import (
	"context"
	"errors"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/mongostoretest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// The sagas database holds runs with actions, state, requests, cancellation reasons and repairs, and a split limit. They were written
// ten minutes before Now, so their backoffs end 50 minutes after it.

var hotel, flight = book(wf.Step("hotel"), wf.Step("free-hotel")), book(wf.Step("flight"), wf.Step("free-flight"))

// WriteSagas writes the sagas fixtures to an empty database on the replica set at uri.
func WriteSagas(ctx context.Context, uri string, db *mongo.Database) error {
	clock := mongostoretest.NewClock(Now.Add(-15 * time.Minute))
	app, err := OpenSagas(db, clock, wf.Options{Name: "release"})
	if err != nil {
		return err
	}
	set, err := limits.Open(app.Engines[""].Store())
	if err != nil {
		return err
	}
	set.SplitAtAnySize()
	w := &sagaWriter{&flowWriter{ctx: ctx, db: db, clock: clock, app: app.App}, app, app.Engines[""]}
	w.check(app.Setup(ctx))
	w.start("recovered", charge, ship)
	w.crashInStep(uri, ship.Name)
	clock.Advance(5 * time.Minute) // beyond the crashed process's lease
	w.writeActions()
	w.writeRequests(uri)
	w.writeRepairs()
	w.writeSplitLimit()
	w.check(w.engine.CancelWith(ctx, "cancelling", "duplicate")) // no Drain may follow
	return errors.Join(w.err, set.Flush(ctx), app.Close(ctx))
}

// sagaWriter writes the sagas fixtures and collects the errors.
type sagaWriter struct {
	*flowWriter
	sagas  *SagaApp
	engine *flow.Engine
}

// startTrip starts a run whose compensation waits for the signal "go".
func (w *sagaWriter) startTrip(id string, calls ...wf.Call) {
	_, err := w.sagas.trips.Start(w.ctx, id, wf.NewScript(calls...).WithUndo(awaitGo))
	w.check(err)
}

func (w *sagaWriter) writeActions() {
	w.startTrip("open", hotel, awaitGo)
	w.startTrip("kept", hotel, keep, flight, awaitGo, wf.Broken("pay"))
	w.startTrip("retrying", hotel, book(wf.Flaky("flight"), wf.Step("free-flight")), wf.Broken("pay"))
	w.startTrip("undoing", hotel, book(wf.Step("flight"), wf.Flaky("free-flight")), book(wf.Step("car"), wf.Step("free-car")),
		wf.Broken("pay"))
	w.startTrip("undone", hotel, book(wf.Broken("flight"), wf.Step("free-flight")))
	w.startTrip("cancelled", hotel, wf.Signal("never", 0))
	w.startTrip("cancelling", hotel, wf.Signal("never", 0))
	w.start("unreached", wf.Payment("pay"), awaitGo)
	w.drain()
	w.check(w.engine.CancelWith(w.ctx, "cancelled", "too expensive"))
	w.app.Deployed["unreached"] = func(*flow.Context) error { return errors.New("out of stock") }
	w.signal("unreached", "go", "now")
	w.drain()
}

// writeRequests leaves the requests "a" and "b" answered, and "c" unread. Each caller crashes while it waits for its reply.
func (w *sagaWriter) writeRequests(uri string) {
	w.startTrip("asked", publishNow, answer, answer, awaitGo, answer)
	isStored := func() (bool, error) {
		run, err := w.engine.Describe(w.ctx, "asked")
		return err == nil && run.UnreadSignals > 0, err
	}
	for _, key := range []string{"a", "b", "c"} {
		w.check(crashWhen(w.ctx, uri, isStored, func(ctx context.Context, client *mongo.Client, _ <-chan struct{}) error {
			caller, err := OpenSagas(client.Database(w.db.Name()), w.clock, wf.Options{})
			if err == nil {
				_, err = caller.Ask(ctx, key)
			}
			return err
		}))
		w.drain()
	}
}

// writeRepairs leaves its runs paused, as a repair does.
func (w *sagaWriter) writeRepairs() {
	w.start("rewound", charge, wf.Step("tax"), wf.Step("mail"), ship)
	w.start("resolved", charge, wf.Flaky("tax"), ship)
	w.startTrip("resolved-action", book(wf.Flaky("hotel"), wf.Step("free-hotel")), wf.Broken("pay"))
	w.drain()
	for _, id := range []string{"rewound", "resolved", "resolved-action"} {
		_, err := w.engine.Store().Pause(w.ctx, id)
		w.check(err)
	}
	w.check(w.engine.Rewind(w.ctx, "rewound", "step tax", "step mail"))
	w.check(w.engine.ResolveStep(w.ctx, "resolved", "step tax", 19, nil))
	w.check(w.engine.ResolveStep(w.ctx, "resolved-action", "step hotel", 19, nil))
}

// writeSplitLimit leaves the key "busy" at its concurrency, and the key "spent" at its rate.
func (w *sagaWriter) writeSplitLimit() {
	for _, id := range []string{"busy-1", "spent-1", "spent-2", "busy-2", "spent-3"} {
		key, _, _ := strings.Cut(id, "-")
		script := wf.NewScript(charge)
		if key == "busy" {
			script = wf.NewScript(charge, awaitGo)
		}
		w.check(w.app.StartWith(w.ctx, id, script, flow.StartOptions{Ticket: flow.Ticket{Limit: TenantsLimit, Key: key}}))
		w.drain()
	}
}
