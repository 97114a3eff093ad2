package outbox

import (
	"cmp"
	"context"
	"encoding/json"
	"math"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Delivery is one event on its way to one handler. It is plain data: its ID and Token are
// enough to hand it over, also from another process.
type Delivery struct {
	// ID is the handler, a colon and the event's id.
	ID string
	// Handler is whom it is for.
	Handler string
	// Token names the lease under which it was claimed. It is empty in a listing.
	Token string
	// Status is waiting (behind another of its key), pending, processing, completed or
	// dead.
	Status string
	// LastError is why it failed last; of a long text the first 4,096 bytes. It is empty if
	// the delivery has not failed.
	LastError string
	// Message is the event. Its Payload is a json.RawMessage.
	Message Message
	// Sequence is its place among the events of its key, 0 without a key.
	Sequence int64
	// Attempt counts its claims. The first is 1. A claim that was released does not count.
	Attempt int
	// DueAt is when it can be claimed, or, while it is leased, when it can be claimed again.
	// It is zero for one that waits, or is finished.
	DueAt time.Time
	// Until is when its lease ends, by Config.Clock. It is zero without a lease.
	Until time.Time
	// StuckSince is when the first of its attempts failed, or when the lease of a worker that
	// died with it ran out. It is zero if it was not tried in vain, or is finished.
	StuckSince time.Time
	// RunningSince is when the current handler call began, by Config.Clock, once it has run for
	// SubscribeOptions.StuckAfter; otherwise it is zero. The handler may hang. It is set only in
	// listings, and never for a transactional handler.
	RunningSince time.Time

	inherited   bool      // from a worker whose lease ran out
	looked      bool      // the three below are known; they are not where a caller made the Delivery
	lane        string    // empty without a key
	next        string    // the id of what waited behind it in its lane; empty if nothing did
	nextDue     time.Time // from when on next is due
	publishedAt time.Time

	runs         int       // runs of its handler that have begun, as the bus counts them
	deaths       int       // the last of them that ended without a word
	failingSince time.Time // when its handler returned the first error; zero if it has not
}

func idOf(d *Delivery) string { return d.ID }

// valid checks what a caller hands over: the id and the token.
func (d *Delivery) valid() error {
	switch {
	case d == nil:
		return invalid("ID", "is empty: the delivery is nil")
	case d.Token == "":
		return invalid("Token", "is empty: claim the delivery first")
	}
	return validDelivery("ID", d.ID)
}

// The states of a delivery, in documents, filters and statistics alike.
const (
	waiting    = "waiting"    // behind another one of its lane
	pending    = "pending"    // can be claimed from due_at on
	processing = "processing" // leased until due_at
	completed  = "completed"
	dead       = "dead"
)

// stored is the document of a delivery. A field that is missing, or of another type, is zero.
type stored struct {
	id, handler, eventID, typ, key, status, token, lastError, lane string

	sequence                         int64
	attempts, requeues, runs, deaths int64
	failingSince, stuckSince         time.Time
	availableAt, dueAt               time.Time
	idValue                          bson.RawValue // _id, whatever its type
	damaged                          string        // why the document cannot be used; empty if it can
}

func readStored(doc bson.Raw) stored {
	d := stored{
		id: text(doc.Lookup("_id")), handler: text(doc.Lookup("handler")), eventID: text(doc.Lookup("event_id")),
		typ: text(doc.Lookup("type")), key: text(doc.Lookup("key")), status: text(doc.Lookup("status")),
		token: text(doc.Lookup("token")), lastError: text(doc.Lookup("last_error")), lane: text(doc.Lookup("active_lane")),
		availableAt: date(doc.Lookup("available_at")), dueAt: date(doc.Lookup("due_at")), idValue: doc.Lookup("_id"),
	}
	var numbered, counted bool
	d.sequence, numbered = doc.Lookup("sequence").AsInt64OK()
	d.attempts, counted = doc.Lookup("attempts").AsInt64OK()
	d.requeues, _ = doc.Lookup("requeues").AsInt64OK()
	d.runs, _ = doc.Lookup("runs").AsInt64OK()
	if d.attempts > 1 { // else it was requeued, by a process that leaves these
		d.deaths, _ = doc.Lookup("deaths").AsInt64OK()
		d.failingSince = date(doc.Lookup("failing_since"))
	}
	if d.status == pending && d.attempts > 0 || d.status == processing && d.attempts > 1 { // the same
		d.stuckSince = date(doc.Lookup("stuck_at"))
	}
	active := doc.Lookup("active_lane").Type != 0
	keyed := active || doc.Lookup("key").Type != 0
	switch {
	case d.id == "":
		d.damaged = "_id is no string"
	case d.id != d.handler+":"+d.eventID:
		d.damaged = "_id is not made of handler and event_id"
	case keyed && (d.key == "" || !numbered):
		d.damaged = "key or sequence cannot be read"
	case active && d.lane != laneOf(d.handler, d.key):
		d.damaged = "active_lane is not made of handler and key"
	case doc.Lookup("attempts").Type != 0 && (!counted || d.attempts < 0 || d.attempts > math.MaxInt32):
		d.damaged = "attempts is no number of attempts"
	}
	return d
}

// delivery is d without its event, and without the token, which only a claim may hand out.
func (d stored) delivery() *Delivery {
	out := &Delivery{
		ID: d.id, Handler: d.handler, Status: d.status, LastError: d.lastError,
		Message:  Message{ID: d.eventID, Type: d.typ, Key: d.key, NotBefore: d.availableAt},
		Sequence: d.sequence, Attempt: int(d.attempts), DueAt: d.dueAt, StuckSince: d.stuckSince, lane: laneOf(d.handler, d.key),
		runs: int(d.runs), deaths: int(d.deaths), failingSince: d.failingSince,
	}
	if d.status == processing {
		out.Until = d.dueAt
	}
	return out
}

// listed reads a delivery as listings show it, without its event.
func (s *Store) listed(doc bson.Raw) *Delivery {
	d := readStored(doc).delivery()
	d.RunningSince = runningSince(doc, s.now())
	return d
}

// eventsOf reads events by id.
func (s *Store) eventsOf(ctx context.Context, ids []string) (map[string]bson.Raw, error) {
	docs, err := s.findIn(ctx, s.events, "_id", ids)
	return byID(docs), err
}

func byID(docs []bson.Raw) map[string]bson.Raw {
	all := make(map[string]bson.Raw, len(docs))
	for _, doc := range docs {
		all[text(doc.Lookup("_id"))] = doc
	}
	return all
}

// event fills in the event. It returns why that cannot be read; empty if it can.
func (d *Delivery) event(doc bson.Raw) (damage string) {
	if doc == nil {
		return "its event is not stored"
	}
	payload, isText := doc.Lookup("payload").StringValueOK()
	if !isText || !json.Valid([]byte(payload)) {
		return "the payload of its event is no JSON text"
	}
	if stored := doc.Lookup("headers"); stored.Type != 0 {
		headers, err := decodeJSON[map[string]any](text(stored))
		if err != nil || headers == nil {
			return "the headers of its event are no JSON object"
		}
		d.Message.Headers = headers
	}
	d.Message.Payload = json.RawMessage(payload)
	d.Message.Type = cmp.Or(text(doc.Lookup("type")), d.Message.Type)
	d.Message.Handlers = textsOf(doc.Lookup("handlers"))
	d.publishedAt = date(doc.Lookup("created_at"))
	return ""
}
