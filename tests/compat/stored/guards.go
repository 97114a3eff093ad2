package stored

import (
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// The guards database holds guarded runs with their unread signals, the inputs of kept periods, schedules with a time zone, and a delivery
// that was buried without a token. Its engines last ran ten minutes before Now, so their waits of an hour end 50 minutes after it.

// BuriedDelivery is the ID of the delivery that the guards database has buried without a token.
const BuriedDelivery = "mailer:buried"

// WriteGuards writes the guards fixtures to an empty database on a replica set.
func WriteGuards(ctx context.Context, db *mongo.Database) error {
	clock := mongostoretest.NewClock(Now.Add(-12 * time.Minute))
	app, err := OpenGuards(db, clock, wf.Options{Name: "release"})
	if err != nil {
		return err
	}
	w := &guardsWriter{&recoveryWriter{&flowWriter{ctx: ctx, db: db, clock: clock, app: app.App}, app, app.Engines[""]}}
	w.check(errors.Join(app.Setup(ctx), app.Store.Setup(ctx), app.Events.Setup(ctx)))
	w.check(app.Reports.Set(ctx, "waiting", EveningSpec))
	w.writeHeld()
	w.writeRead()
	w.start("monthly", wf.Continue(wf.Step("feb"), wf.Continue(awaitGo, wf.Continue(wf.Step("apr"))))) // its first period has no checkpoint
	w.writeRewound()
	w.writeBuried()
	return errors.Join(w.err, app.Close(ctx))
}

// guardsWriter writes the guards fixtures and collects the errors.
type guardsWriter struct{ *recoveryWriter }

// writeHeld lets two minutes pass. It leaves "held" blocked by a misspelt signal, and "backdated" paused with the signal that an operator
// has supplied after the run's cancellation.
func (w *guardsWriter) writeHeld() {
	w.start("held", wf.Guard(), wf.Signal("go", time.Minute), ship)
	w.start("backdated", wf.Guard(), charge, awaitGo, wf.Sleep("nap", time.Hour))
	w.drain()
	sentAt := w.clock.Now()
	w.signal("held", "goo", "now")
	w.signal("backdated", "goo", "now")
	w.clock.Advance(2 * time.Minute)
	w.check(w.engine.Cancel(w.ctx, "backdated"))
	w.drain()
	w.pause("backdated")
	w.signal("backdated", "go", "supplied")
	w.check(runquery.ControlOf(w.engine).Backdate(w.ctx, "backdated", "go", sentAt))
	w.check(w.engine.DiscardSignals(w.ctx, "backdated", "goo"))
}

// writeRead leaves "superseded" with a malformed signal that a later one has corrected, and "partial" with a partly read signal.
func (w *guardsWriter) writeRead() {
	w.start("superseded", wf.Guard(), awaitGo, wf.Continue(wf.Guard(), wf.Signal("go", time.Hour), ship))
	w.check(w.engine.Signal(w.ctx, "superseded", "go", 7, ""))
	w.signal("superseded", "go", "corrected")
	w.start("partial")
	w.check(w.engine.Signal(w.ctx, "partial", "quote", map[string]int{"Cents": 1900, "Other": 1}, ""))
	w.drain()
}

// writeRewound leaves "rewound" paused, and rewound to a step that later deploys make only if HasCall is true.
func (w *guardsWriter) writeRewound() {
	deployed := w.app.Deployed["rewound"]
	delete(w.app.Deployed, "rewound")
	w.start("rewound", charge, wf.Step("tax"), awaitGo)
	w.drain()
	w.app.Deployed["rewound"] = deployed
	w.pause("rewound")
	w.check(w.engine.Rewind(w.ctx, "rewound", "step tax"))
}

func (w *guardsWriter) writeBuried() {
	app := w.recovery
	for _, id := range []string{"buried", "behind"} {
		w.check(app.Events.Transaction(w.ctx, func(ctx context.Context) error {
			return app.Bus.Publish(ctx, outbox.PublishOptions{ID: id, Key: "key"}, opened{})
		}))
	}
	w.check(app.Events.Bury(w.ctx, &outbox.Delivery{ID: BuriedDelivery}, errUnavailable))
}
