package stored

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// The incident database holds both stores as an operator would find them during an outage, with labels,
// propagated metadata and stuck entries.

// Century is how far in the future the incident's leases and backoffs expire. The command uses the real clock
// and must see them as unexpired.
const Century = 100 * 365 * 24 * time.Hour

// Carried is the propagated metadata of every entry in the incident database.
var Carried = map[string]string{"traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", "a.$b": "zwölf"}

var errUnavailable = errors.New("503 Service Unavailable")

// Ticket is an execution with labels.
type Ticket struct {
	mongostore.Header
	Owner string `json:"owner"`
}

// ExecutionLabels implements mongostore.Labeled.
func (t *Ticket) ExecutionLabels() map[string]string {
	return map[string]string{"owner": t.Owner, "a.$b=": "zwölf"}
}

// OpenIncident returns both stores of an incident database.
func OpenIncident(db *mongo.Database, clock mongostore.Clock) (*mongostore.Store, *outbox.Store, error) {
	carry := func(context.Context) map[string]string { return Carried }
	store, err := mongostore.New(db.Client(), mongostore.Config{Database: db.Name(), Clock: clock, Carry: carry})
	if err != nil {
		return nil, nil, err
	}
	events, err := outbox.New(db.Client(), outbox.Config{Database: db.Name(), Clock: clock})
	return store, events, err
}

// WriteIncident writes the incident fixtures to an empty database on a replica set.
func WriteIncident(ctx context.Context, db *mongo.Database) error {
	clock := mongostoretest.NewClock(Now.Add(-time.Hour))
	store, events, err := OpenIncident(db, clock)
	if err != nil {
		return err
	}
	if err := errors.Join(store.Setup(ctx), events.Setup(ctx)); err != nil {
		return err
	}
	w, p := &writer{ctx: ctx, store: store, clock: clock}, &publisher{ctx: ctx, store: events, clock: clock}
	w.writeIncident()
	p.writeIncident()
	return errors.Join(w.err, p.err, store.Close(ctx))
}

func runCenturyAhead(clock *mongostoretest.Clock, do func()) {
	clock.Advance(Century)
	do()
	clock.Advance(-Century)
}

func (w *writer) writeIncident() {
	open := func(id, owner string) mongostore.CommitResult {
		return w.commit(&Ticket{mongostore.Header{ID: id, DefinitionID: "ticket", Status: "RUNNING"}, owner}, mongostore.Changes{
			Emits: []mongostore.Emit{{TargetID: "mailer", Event: "opened"}}, Processed: "open", Trace: bson.M{"step": "opened"},
		})
	}
	open("stuck", "ada")
	w.keepFirstError(w.store.Retry(w.ctx, w.claim(time.Minute), 0, errUnavailable))
	runCenturyAhead(w.clock, func() { w.keepFirstError(w.store.Retry(w.ctx, w.claim(time.Minute), time.Minute, errUnavailable)) })
	open("leased", "bob")
	w.keepFirstError(w.store.Retry(w.ctx, w.claim(time.Minute), 0, errUnavailable))
	runCenturyAhead(w.clock, func() { w.claim(time.Minute) })
	for _, seq := range open("dead", "bob").OutboxSeqs {
		w.keepFirstError(w.store.Bury(w.ctx, mongostore.OutboxEntry{ExecutionID: "dead", Seq: seq}, errUnavailable))
	}
	w.commit(&Ticket{mongostore.Header{ID: "due", DefinitionID: "ticket", Status: "RUNNING"}, "ada"}, mongostore.Changes{
		Emits:  []mongostore.Emit{{TargetID: "mailer", Event: "opened"}},
		Spawns: []mongostore.Spawn{{ChildID: "review", Input: bson.M{"n": 1}}},
		Timers: []mongostore.TimerOp{{Path: "a.b", FireAt: Now}},
	})
	done := mongostore.Header{ID: "done", DefinitionID: "review", ParentID: "stuck", Status: "DONE", Outcome: "approved", ActivePath: "end"}
	w.commit(&Ticket{done, "bob"}, mongostore.Changes{})
}

func (p *publisher) writeIncident() {
	p.append(
		outbox.Message{
			ID: "e1", Type: "opened", Key: "k1", Payload: 1, Headers: map[string]any{"trace": "abc"},
			Handlers: []string{"stuck", "leased", "dead", "due", "done"},
		},
		outbox.Message{ID: "e2", Type: "closed", Key: "k1", Payload: 2, Handlers: []string{"stuck"}},
		outbox.Message{ID: "e3", Type: "opened", Key: "k2", Payload: 3, Handlers: []string{"due"}},
	)
	p.keepFirstError(p.store.Retry(p.ctx, p.claim("leased"), 0, errUnavailable))
	runCenturyAhead(p.clock, func() {
		p.keepFirstError(p.store.Retry(p.ctx, p.claim("stuck"), time.Minute, errUnavailable))
		p.claim("leased")
	})
	p.keepFirstError(p.store.Bury(p.ctx, p.claim("dead"), errUnavailable))
	p.keepFirstError(p.store.Complete(p.ctx, p.claim("done")))
}

// Incident holds the values that ReadIncident reads.
type Incident struct {
	Labels  map[string]map[string]string // labels of the executions owned by "ada", by ID
	Carried map[string]map[string]string // propagated metadata by entry ID
	Stuck   []string
}

// ReadIncident reads labels, propagated metadata and stuck entries, as of Now.
func ReadIncident(ctx context.Context, db *mongo.Database) (*Incident, error) {
	store, events, err := OpenIncident(db, mongostoretest.NewClock(Now))
	if err != nil {
		return nil, err
	}
	listed, listErr := store.List(ctx, mongostore.ListOptions{Labels: map[string]string{"owner": "ada"}})
	due, inspectErr := store.Inspect(ctx, "due")
	stuck, stuckErr := readStuck(ctx, store, events)
	if err := errors.Join(listErr, inspectErr, stuckErr); err != nil {
		return nil, err
	}
	result := &Incident{Labels: map[string]map[string]string{}, Carried: map[string]map[string]string{}, Stuck: stuck}
	for _, row := range listed.Items {
		result.Labels[row.ID] = row.Labels()
	}
	for _, e := range due.Outbox {
		result.Carried[e.EntryID()] = e.Carried()
	}
	for _, e := range due.Spawns {
		result.Carried[e.EntryID()] = e.Carried()
	}
	for _, e := range due.Timers {
		result.Carried[e.EntryID()] = e.Carried()
	}
	return result, nil
}

// readStuck returns a line for each stuck entry and delivery.
func readStuck(ctx context.Context, store *mongostore.Store, events *outbox.Store) (lines []string, _ error) {
	stuck, stuckErr := store.Stuck(ctx, mongostore.StuckOptions{})
	failing, outboxErr := events.Stuck(ctx, outbox.StuckOptions{})
	if err := errors.Join(stuckErr, outboxErr); err != nil {
		return nil, err
	}
	for _, s := range stuck.Items {
		lines = append(lines, fmt.Sprint([]any{s.Entry.EntryID(), s.Attempts, s.LastError, s.Since, s.RetryAt, s.LeasedUntil}))
	}
	for _, d := range failing.Items {
		lines = append(lines, fmt.Sprint([]any{d.ID, d.Status, d.Attempt, d.LastError, d.DueAt, d.Until}))
	}
	return lines, nil
}
