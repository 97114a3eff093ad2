package stored

import (
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// The controls database holds both stores after an operator's interventions, with pauses, revoked leases, long-running
// handlers, a timer that may pass a backoff, and the times of claims and trace steps. OpenIncident opens it.

// WriteControls writes the controls fixtures to an empty database on the replica set at uri.
func WriteControls(ctx context.Context, uri string, db *mongo.Database) error {
	clock := mongostoretest.NewClock(Now.Add(-time.Hour))
	store, events, err := OpenIncident(db, clock)
	if err != nil {
		return err
	}
	if err := errors.Join(store.Setup(ctx), events.Setup(ctx)); err != nil {
		return err
	}
	w, p := &writer{ctx: ctx, store: store, clock: clock}, &publisher{ctx: ctx, store: events, clock: clock}
	w.writePauses()
	runCenturyAhead(clock, func() {
		w.writeInterventions()
		w.writePassedBackoff()
		p.writeInterventions()
		w.openTicket("hung", "")
		w.keepFirstError(hangHandlers(ctx, uri, db, clock))
	})
	return errors.Join(w.err, p.err, store.Close(ctx))
}

func (w *writer) openTicket(id, parent string) {
	w.commit(&Ticket{mongostore.Header{ID: id, DefinitionID: "ticket", ParentID: parent, Status: "RUNNING"}, "ada"}, mongostore.Changes{
		Emits: []mongostore.Emit{{TargetID: "mailer", Event: "opened"}}, Trace: bson.M{"step": "opened"},
	})
}

func (w *writer) control(change func(context.Context, string) (bool, error), id string) {
	_, err := change(w.ctx, id)
	w.keepFirstError(err)
}

func (w *writer) writePauses() {
	w.commit(&Ticket{mongostore.Header{ID: "paused-idle", DefinitionID: "ticket", Status: "RUNNING"}, "bob"}, mongostore.Changes{})
	w.control(w.store.Pause, "paused-idle")
	w.openTicket("paused", "paused-idle")
	w.control(w.store.Pause, "paused")
}

func (w *writer) writeInterventions() {
	w.openTicket("paused-leased", "")
	w.claim(time.Hour)
	w.control(w.store.Pause, "paused-leased")
	w.openTicket("interrupted", "")
	w.claim(time.Hour)
	w.control(w.store.Interrupt, "interrupted")
	w.openTicket("buried", "paused-idle")
	for _, entry := range w.claim(time.Hour).Outbox {
		entry.Token = "" // as an operator, while the handler runs
		w.keepFirstError(w.store.Bury(w.ctx, entry, errUnavailable))
	}
}

func (w *writer) writePassedBackoff() {
	w.commit(&Ticket{mongostore.Header{ID: "passed", DefinitionID: "ticket", ParentID: "paused-idle", Status: "RUNNING"}, "bob"}, mongostore.Changes{
		Emits:  []mongostore.Emit{{TargetID: "mailer", Event: "opened"}},
		Timers: []mongostore.TimerOp{{Path: "deadline", FireAt: w.clock.Now().Add(10 * time.Minute)}},
	})
	cfg := mongostore.RelayConfig{TimersPassBackoff: true, Backoff: func(int) time.Duration { return time.Hour }}
	relay, err := w.store.NewRelay(HandleAll(func(mongostore.Entry) error { return errUnavailable }), cfg)
	if err == nil {
		_, err = relay.Drain(w.ctx)
	}
	w.keepFirstError(err)
}

func (p *publisher) writeInterventions() {
	p.append(outbox.Message{ID: "e1", Type: "opened", Key: "k1", Payload: opened{}, Handlers: []string{"leased", "interrupted", "stuck", "dead", "hung"}})
	p.claim("leased")
	_, err := p.store.Interrupt(p.ctx, p.claim("interrupted").ID)
	p.keepFirstError(err)
	p.keepFirstError(p.store.Retry(p.ctx, p.claim("stuck"), time.Hour, errUnavailable))
	p.keepFirstError(p.store.Bury(p.ctx, p.claim("dead"), errUnavailable))
}

// HandleAll returns handlers that call handle for every kind of entry.
func HandleAll(handle func(mongostore.Entry) error) mongostore.Handlers {
	return mongostore.Handlers{
		Outbox: func(_ context.Context, e mongostore.OutboxEntry) error { return handle(e) },
		Spawn:  func(_ context.Context, e mongostore.SpawnEntry) error { return handle(e) },
		Timer:  func(_ context.Context, e mongostore.Timer) error { return handle(e) },
	}
}
