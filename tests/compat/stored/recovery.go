package stored

import (
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// The recovery database holds the work that a restore, a wrong deploy and write conflicts have held up. It also has editable schedules,
// codes, costs and kept periods. Its engines last ran ten minutes before Now, so their waits of an hour end 50 minutes after it.

// ErrLocked is the cause of the postponements in the recovery database.
var ErrLocked = errors.New("WriteConflict")

// WriteRecovery writes the recovery fixtures to an empty database on a replica set.
func WriteRecovery(ctx context.Context, db *mongo.Database) error {
	clock := mongostoretest.NewClock(Now.Add(-time.Hour))
	app, err := OpenRecovery(db, clock, wf.Options{Name: "release"})
	if err != nil {
		return err
	}
	w := &recoveryWriter{&flowWriter{ctx: ctx, db: db, clock: clock, app: app.App}, app, app.Engines[""]}
	w.check(errors.Join(app.Setup(ctx), app.Store.Setup(ctx), app.Events.Setup(ctx)))
	w.writeRestored() // first, because it pauses all runs
	for _, id := range []string{"waiting", "edited", "deleted"} {
		w.check(app.Reports.Set(ctx, id, FirstSpec))
	}
	w.drain()
	clock.Advance(50 * time.Minute)
	w.writeCodesAndCosts()
	w.writePeriods()
	w.writePostponed()
	w.writeStrict()
	w.writeUnapplied() // no Drain may follow
	return errors.Join(w.err, app.Close(ctx))
}

// recoveryWriter writes the recovery fixtures and collects the errors.
type recoveryWriter struct {
	*flowWriter
	recovery *RecoveryApp
	engine   *flow.Engine
}

func (w *recoveryWriter) pause(id string) {
	_, err := w.engine.Store().Pause(w.ctx, id)
	w.check(err)
}

// writeRestored makes the calls of `mongostore after-restore -pause`. The command itself would store the time of the system's clock.
func (w *recoveryWriter) writeRestored() {
	ids := []string{"restored", "held-back", "paused-before"}
	for _, id := range ids {
		w.start(id, charge, wf.Signal("go", 30*time.Minute), ship)
	}
	w.drain()
	w.pause("paused-before")
	for _, id := range ids {
		_, err := admin.ForStore(w.engine.Store()).PauseAfterRestore(w.ctx, id)
		w.check(err)
	}
	w.check(errors.Join(w.recovery.Store.AfterRestore(w.ctx), w.engine.Store().AfterRestore(w.ctx)))
	w.pause("held-back")
}

// writeCodesAndCosts leaves "spent-2", "spent-3" and the second step of "metered" waiting for their rates.
func (w *recoveryWriter) writeCodesAndCosts() {
	w.start("declined")
	w.start("parent")
	w.start("metered")
	for _, id := range []string{"spent-1", "spent-2", "spent-3"} {
		w.check(w.app.StartWith(w.ctx, id, wf.NewScript(charge), flow.StartOptions{Ticket: costlyTicket("runs")}))
		w.drain()
	}
}

// writePeriods leaves "rewound" paused, as a repair does.
func (w *recoveryWriter) writePeriods() {
	april := wf.Continue(wf.Step("apr"), awaitGo, wf.Continue(wf.Step("may")))
	w.start("monthly", wf.Step("jan"), wf.Continue(wf.Step("feb"), wf.Continue(wf.Step("mar"), april)))
	w.start("rerun", wf.Step("jan"), wf.Continue(wf.Step("feb"), wf.Continue(wf.Broken("mar")))) // see writeUnapplied
	w.start("rewound", awaitGo, charge, wf.Step("tax"), wf.Step("mail"), ship)
	w.signal("rewound", "go", "now")
	w.drain()
	w.pause("rewound")
	w.check(w.engine.Rewind(w.ctx, "rewound", "step tax", "step mail"))
}

// writePostponed postpones two entries, two deliveries and two steps once. Another entry or delivery waits behind each "unlocked".
func (w *recoveryWriter) writePostponed() {
	app := w.recovery
	app.Handle = func(string) error { return runner.Postpone(time.Hour, ErrLocked) } // as after a lasting conflict, but for longer
	for id, events := range map[string][]string{"locked": {"locked"}, "unlocked": {"unlocked", "behind"}} {
		var changes mongostore.Changes
		for _, event := range events {
			changes.Emits = append(changes.Emits, mongostore.Emit{TargetID: event, Event: "opened"})
			w.check(app.Events.Transaction(w.ctx, func(ctx context.Context) error {
				return app.Bus.Publish(ctx, outbox.PublishOptions{ID: event, Key: id}, opened{})
			}))
		}
		_, err := app.Store.Commit(w.ctx, newOrder(id), changes)
		w.check(err)
		w.start(id)
	}
	_, relayErr := app.Relay.Drain(w.ctx)
	_, busErr := app.Bus.Drain(w.ctx)
	w.check(errors.Join(relayErr, busErr))
	w.drain()
}

func (w *recoveryWriter) writeStrict() {
	for _, id := range []string{"renamed", "lossy", "selecting", "awaits-child"} {
		w.start(id)
	}
	w.start("overtaken", charge, awaitGo, ship) // see writeUnapplied
	w.drain()
	w.recovery.HasWrongDeploy = true
	w.signal("renamed", "go", "now")
	w.signal("lossy", "go", "now")
	w.drain()
}

// writeUnapplied makes the changes that no engine has seen.
func (w *recoveryWriter) writeUnapplied() {
	w.check(w.engine.Cancel(w.ctx, "overtaken"))
	w.signal("overtaken", "go", "late")
	w.check(w.app.StartWith(w.ctx, "rerun", wf.NewScript(wf.Step("apr")), flow.StartOptions{Rerun: true}))

	// Without this run, a repeat of the schedule's stored step would show.
	w.check(w.engine.Delete(w.ctx, "report/waiting@2024-03-01T11:50:00Z"))
	w.clock.Advance(2 * time.Minute)
	for _, id := range []string{"edited", "deleted", "new"} {
		w.check(w.recovery.Reports.Set(w.ctx, id, EditedSpec))
	}
	w.clock.Advance(5 * time.Minute) // beyond the first time of EditedSpec
	w.check(w.recovery.Reports.Delete(w.ctx, "deleted"))
}
