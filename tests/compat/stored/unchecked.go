package stored

import (
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/mongostoretest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// The unchecked database holds runs that wrong deploys and signals have damaged without an error. Only a release with Options.Strict can
// write it, with that option off. Its engines last ran ten minutes before Now, so each AwaitDeadline ends 50 minutes after it.

// WriteUnchecked writes the unchecked fixtures to an empty database on a replica set.
func WriteUnchecked(ctx context.Context, db *mongo.Database) error {
	clock := mongostoretest.NewClock(Now.Add(-70 * time.Minute))
	app, err := OpenUnchecked(db, clock, wf.Options{Name: "release"})
	if err != nil {
		return err
	}
	w := &flowWriter{ctx: ctx, db: db, clock: clock, app: app.App}
	w.check(app.Setup(ctx))
	app.deploy(true)
	for id := range removals {
		w.start(id)
	}
	w.start("old-price")
	w.start("lossy")
	w.drain()

	app.deploy(false)
	clock.Advance(time.Hour) // ends the removed waits and backoffs, so that their runs go past them
	w.signal("wait-before-action", "review", "now")
	w.signal("wait-before-signal", "packed", "now")
	w.start("new-price")
	w.start("unchanged", charge, AwaitDeadline, ship)
	writeWrongSignals(w)
	return errors.Join(w.err, app.Close(ctx))
}

// writeWrongSignals leaves "corrected" past a malformed signal. No engine has seen the signals of "unseen" and "untagged", so no Drain may
// follow.
func writeWrongSignals(w *flowWriter) {
	sendAndCorrect := func(id string) {
		w.check(w.app.Engines[""].Signal(w.ctx, id, "go", 7, "malformed"))
		w.signal(id, "go", "corrected")
	}
	w.start("corrected", awaitGo, AwaitDeadline, ship)
	w.start("unseen", awaitGo, ship)
	w.start("unexpected")
	w.start("untagged")
	sendAndCorrect("corrected")
	w.signal("unexpected", "opened", "now")
	w.drain()
	sendAndCorrect("unseen")
	w.check(w.app.Engines[""].Signal(w.ctx, "untagged", "quote", map[string]int{"Cents": 1900, "Other": 1}, ""))
}
