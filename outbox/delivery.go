package outbox

import (
	"cmp"
	"context"
	"encoding/json"
	"math"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Delivery tracks the delivery of one event to one handler. It is plain data: ID and Token are enough to
// complete, release or retry it, even from another process.
type Delivery struct {
	// ID has the form "<handler ID>:<event ID>".
	ID string
	// Handler is the ID of the receiving handler.
	Handler string
	// Token is the lease token from Claim. It is empty in listings.
	Token string
	// Status is "waiting" (behind an earlier delivery with the same key), "pending", "processing",
	// "completed" or "dead".
	Status string
	// LastError is the most recent failure's text, truncated to 4,096 bytes, or empty if there was none.
	LastError string
	// Message is the event. Its Payload is a json.RawMessage.
	Message Message
	// Sequence is the event's sequence number within its key, or 0 if it has no key.
	Sequence int64
	// Attempt is the number of times the delivery was claimed, starting at 1. Released claims do not count.
	Attempt int
	// DueAt is when the delivery can next be claimed; for a leased delivery, that is when the lease expires.
	// It is zero if the delivery is waiting or finished.
	DueAt time.Time
	// Until is when the lease expires, by Config.Clock, or zero if the delivery is not leased.
	Until time.Time
	// ClaimedAt is when the current lease began, by Config.Clock. It is zero if the delivery is not leased, or if its lease token
	// has no time, as in older deliveries.
	ClaimedAt time.Time
	// StuckSince is when the first attempt failed. If that attempt ended in a crash, it is when the lease
	// expired. It is zero if no attempt has failed or the delivery is finished.
	StuckSince time.Time
	// RunningSince is when the current handler call began, by Config.Clock. It is zero until the call has run
	// for SubscribeOptions.StuckAfter, and always zero for a transactional handler. Only methods that list
	// deliveries, such as Store.List and Store.Stuck, set it.
	RunningSince time.Time
	// FinishedAt is when the delivery was completed, dead-lettered or discarded, by Config.Clock. It is zero until then, and after Requeue.
	FinishedAt time.Time

	ref                     deliveryRef // set by Claim, so that later calls need not search the shards
	claimedFromExpiredLease bool        // claimed after another worker's lease expired
	successorLoaded         bool        // whether keyQueueName, successorID and nextInKeyQueueDueAt have been read from the database
	keyQueueName            string      // "handler:key", or empty if the event has no key
	successorID             string      // next waiting delivery with the same handler and key, or empty if none was seen
	nextInKeyQueueDueAt     time.Time   // when the delivery successorID becomes due
	publishedAt             time.Time

	handlerCallCount   int       // handler calls started by the bus
	consecutiveCrashes int       // how many handler calls in a row ended without a result, as in a process crash; stored as "deaths"
	postponements      int       // handler calls that were postponed; handlerCallCount does not include them
	failingSince       time.Time // when the handler first returned an error; zero if it never has

	pausedBeforeFailing time.Duration // how long the handler had been paused in all, up to failingSince
}

func deliveryID(d *Delivery) string { return d.ID }

// validate checks the ID and token of a delivery supplied by the caller.
func (d *Delivery) validate() error {
	switch {
	case d == nil:
		return invalid("ID", "cannot be read: the delivery argument must not be nil")
	case d.Token == "":
		return invalid("Token", "must not be empty: claim the delivery first")
	}
	return validateDeliveryID("ID", d.ID)
}

// Delivery statuses, as stored in the status field.
const (
	statusWaitingForPredecessor = "waiting"    // queued behind an earlier delivery with the same handler and key
	statusPending               = "pending"    // claimable once due_at has passed
	statusProcessing            = "processing" // leased until due_at
	statusCompleted             = "completed"
	statusDead                  = "dead"
)

// storedDelivery is a decoded delivery document. Fields that are missing or have the wrong type are zero.
//
// Each delivery is a separate document, so a publisher's transaction locks no document that a worker writes. If a key's
// deliveries shared one document, a slow publisher would block the workers of that key.
//
// decodeDelivery has the stored names. token remains after the worker has finished. Some fields exist only in some states, so that the
// partial indexes on them stay small:
//   - due_at while the delivery is pending or processing, and then also active_lane if it has a key.
//   - waiting_lane while it is waiting, and suspect_since until an active delivery has been seen ahead of it; see repair.go.
//   - stuck_at while it is pending or processing, once it has been retried or is long-running; see stuck.go, also for running_since.
//   - finished_at while it is completed or dead.
type storedDelivery struct {
	id, handlerID, eventID, eventType, orderingKey, status, leaseToken, lastError, keyQueueName string

	sequence, postponements, pausedBeforeMillis                  int64
	attempts, requeueCount, handlerCallCount, consecutiveCrashes int64
	failingSince, stuckSince                                     time.Time
	availableAt, dueAt                                           time.Time
	ref                                                          deliveryRef
	rawID                                                        bson.RawValue // raw _id, which may not be a string in a damaged document
	malformedReason                                              string        // why the document is unusable; empty if it is valid
}

func decodeDelivery(doc bson.Raw) storedDelivery {
	d := storedDelivery{
		id: rawbson.String(doc.Lookup("_id")), handlerID: rawbson.String(doc.Lookup("handler")), eventID: rawbson.String(doc.Lookup("event_id")),
		eventType: rawbson.String(doc.Lookup("type")), orderingKey: rawbson.String(doc.Lookup("key")),
		status: rawbson.String(doc.Lookup("status")), leaseToken: rawbson.String(doc.Lookup("token")),
		lastError: rawbson.String(doc.Lookup("last_error")), keyQueueName: rawbson.String(doc.Lookup("active_lane")),
		availableAt: asTime(doc.Lookup("available_at")), dueAt: asTime(doc.Lookup("due_at")), rawID: doc.Lookup("_id"), ref: refOf(doc),
	}
	var hasSequence, hasAttempts bool
	d.sequence, hasSequence = doc.Lookup("sequence").AsInt64OK()
	d.attempts, hasAttempts = doc.Lookup("attempts").AsInt64OK()
	d.requeueCount, _ = doc.Lookup("requeues").AsInt64OK()
	d.handlerCallCount, _ = doc.Lookup("runs").AsInt64OK()
	// On a first attempt, ignore the failure history. Older deliveries still have it after a requeue, and those failures
	// must not count against the delivery again.
	if d.attempts > 1 {
		d.consecutiveCrashes, _ = doc.Lookup("deaths").AsInt64OK()
		d.postponements, _ = doc.Lookup("postponed").AsInt64OK()
		d.pausedBeforeMillis, _ = doc.Lookup("paused_before_ms").AsInt64OK()
		d.failingSince = asTime(doc.Lookup("failing_since"))
	}
	// Read stuck_at only if an attempt has failed. Otherwise it may be left over from before a requeue.
	if d.status == statusPending && d.attempts > 0 || d.status == statusProcessing && d.attempts > 1 {
		d.stuckSince = asTime(doc.Lookup("stuck_at"))
	}
	active := doc.Lookup("active_lane").Type != 0
	keyed := active || doc.Lookup("key").Type != 0
	switch {
	case d.id == "":
		d.malformedReason = "_id is no string"
	case d.id != d.handlerID+":"+d.eventID:
		d.malformedReason = "_id is not made of handler and event_id"
	case keyed && (d.orderingKey == "" || !hasSequence):
		d.malformedReason = "key or sequence cannot be read"
	case active && d.keyQueueName != keyQueueName(d.handlerID, d.orderingKey):
		d.malformedReason = "active_lane is not made of handler and key"
	case doc.Lookup("attempts").Type != 0 && (!hasAttempts || d.attempts < 0 || d.attempts > math.MaxInt32):
		d.malformedReason = "attempts is no number of attempts"
	}
	return d
}

// mayBeRunning reports whether a handler may still be running for d. That is so if d has an unexpired lease, or if
// Interrupt has revoked a lease that would not have expired yet. An interrupted delivery is recognizable because only
// Interrupt leaves an attempted delivery pending without a token.
func (d storedDelivery) mayBeRunning(now time.Time) bool {
	interrupted := d.status == statusPending && d.attempts > 0 && d.leaseToken == ""
	return (d.status == statusProcessing || interrupted) && d.dueAt.After(now)
}

func eventIDOf(d storedDelivery) string { return d.eventID }

// toDelivery converts d to a Delivery without the payload or the lease token, which only Claim exposes.
func (d storedDelivery) toDelivery() *Delivery {
	out := &Delivery{
		ID: d.id, Handler: d.handlerID, Status: d.status, LastError: d.lastError,
		Message:  Message{ID: d.eventID, Type: d.eventType, Key: d.orderingKey, NotBefore: d.availableAt},
		Sequence: d.sequence, Attempt: int(d.attempts), DueAt: d.dueAt, StuckSince: d.stuckSince, keyQueueName: keyQueueName(d.handlerID, d.orderingKey),
		handlerCallCount: int(d.handlerCallCount), consecutiveCrashes: int(d.consecutiveCrashes), failingSince: d.failingSince,
		postponements: int(d.postponements), pausedBeforeFailing: time.Duration(d.pausedBeforeMillis) * time.Millisecond,
	}
	if d.status == statusProcessing {
		out.Until = d.dueAt
		out.ClaimedAt = claimTimeOf(d.leaseToken)
	}
	return out
}

func (s *Store) decodeDeliveryForListing(doc bson.Raw) *Delivery {
	d := decodeDelivery(doc).toDelivery()
	d.RunningSince = longRunningAttemptStart(doc, s.now())
	d.FinishedAt = asTime(doc.Lookup("finished_at"))
	return d
}

// readEventsByID returns events by ID. Behind a router it may miss an event whose shard is still committing; see
// confirmMissingEvents.
func (s *Store) readEventsByID(ctx context.Context, ids []string) (map[string]bson.Raw, error) {
	docs, err := s.findByIDs(ctx, s.events, ids)
	return indexDocsByID(docs), err
}

// readCommittedEvents is like readEventsByID, but guarantees that an event missing from the result does not exist.
// Behind a router, a delivery can be visible before the shard of its event has committed. The function rereads missing
// events with a linearizable read, which waits for that commit. Otherwise a valid event would be reported as missing.
func (s *Store) readCommittedEvents(ctx context.Context, ids []string) (map[string]bson.Raw, error) {
	if err := s.requireTopology(ctx); err != nil {
		return nil, err
	}
	found, err := s.readEventsByID(ctx, ids)
	if err != nil {
		return nil, err
	}
	return found, s.queries().confirmMissingEvents(ctx, ids, found)
}

func indexDocsByID(docs []bson.Raw) map[string]bson.Raw {
	all := make(map[string]bson.Raw, len(docs))
	for _, doc := range docs {
		all[rawbson.String(doc.Lookup("_id"))] = doc
	}
	return all
}

// attachEvent fills in d.Message from the event document. It returns why the event is unusable, or "".
func (d *Delivery) attachEvent(doc bson.Raw) (damage string) {
	if doc == nil {
		return "its event is not stored"
	}
	payload, isText := doc.Lookup("payload").StringValueOK()
	if !isText || !json.Valid([]byte(payload)) {
		return "the payload of its event is no JSON text"
	}
	if stored := doc.Lookup("headers"); stored.Type != 0 {
		headers, err := decodeJSON[map[string]any](rawbson.String(stored))
		if err != nil || headers == nil {
			return "the headers of its event are no JSON object"
		}
		d.Message.Headers = headers
	}
	d.Message.Payload = json.RawMessage(payload)
	d.Message.Type = cmp.Or(rawbson.String(doc.Lookup("type")), d.Message.Type)
	d.Message.Handlers = asStrings(doc.Lookup("handlers"))
	d.publishedAt = asTime(doc.Lookup("created_at"))
	return ""
}
