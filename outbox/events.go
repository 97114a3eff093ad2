package outbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// maxUpsertEvents is the largest append that detects duplicate events with upserts. Larger appends query for
// duplicates before writing.
const maxUpsertEvents = 64

// knownEvents maps the IDs of already stored events to their handler IDs.
type knownEvents map[string][]string

// prefetchKnownEvents finds the entries that are already stored, before anything is written. It returns nil
// if upserts can find them instead: the entries are few, fit in one command, and contain no conflicting
// duplicates.
func (s *Store) prefetchKnownEvents(ctx context.Context, entries []encodedMessage) (knownEvents, error) {
	if len(entries) <= maxUpsertEvents && appendBatchLen(entries) == len(entries) && !slices.ContainsFunc(entries, encodedMessage.hasConflictingParts) {
		return nil, nil
	}
	all := knownEvents{}
	for len(entries) > 0 {
		n := appendBatchLen(entries)
		known, err := s.readKnownEvents(ctx, entries[:n])
		if err != nil {
			return nil, err
		}
		maps.Copy(all, known)
		entries = entries[n:]
	}
	return all, nil
}

// writeEvents stores the new events and returns the entries that still need deliveries. It never gets a
// duplicate key error: if another transaction stored an event after this one's snapshot, the server reports a
// write conflict instead.
func (s *Store) writeEvents(ctx context.Context, entries []encodedMessage, known knownEvents) (fresh []encodedMessage, err error) {
	if known != nil {
		err = s.insertEvents(ctx, entries, known)
	} else {
		known, err = s.upsertEvents(ctx, entries)
	}
	if err != nil {
		return nil, err
	}
	return s.addMissingHandlers(ctx, entries, known)
}

// upsertEvents stores the new events and returns those that already existed. If it rejects a duplicate, it
// deletes the new events again, because the caller may ignore the error and commit.
func (s *Store) upsertEvents(ctx context.Context, entries []encodedMessage) (knownEvents, error) {
	models := mapSlice(entries, func(e encodedMessage) mongo.WriteModel {
		return mongo.NewUpdateOneModel().SetUpsert(true).SetFilter(kv("_id", e.id)).SetUpdate(kv("$setOnInsert", e.doc))
	})
	res, err := s.events.BulkWrite(ctx, models)
	if err != nil || len(res.UpsertedIDs) == len(entries) {
		return nil, err
	}
	var existing []encodedMessage
	var inserted []string
	for i, e := range entries {
		if _, fresh := res.UpsertedIDs[int64(i)]; fresh {
			inserted = append(inserted, e.id)
		} else {
			existing = append(existing, e)
		}
	}
	known, err := s.readKnownEvents(ctx, existing)
	if isClassified(err) && len(inserted) > 0 {
		if _, undoErr := s.events.DeleteMany(ctx, kv("_id", in(inserted))); undoErr != nil {
			return nil, errors.Join(err, undoErr)
		}
	}
	return known, err
}

func (s *Store) insertEvents(ctx context.Context, entries []encodedMessage, known knownEvents) error {
	var docs []any
	for _, e := range entries {
		if _, exists := known[e.id]; !exists {
			docs = append(docs, e.doc)
		}
	}
	if len(docs) == 0 {
		return nil
	}
	_, err := s.events.InsertMany(ctx, docs)
	return err
}

// readKnownEvents returns the entries that are already stored. It also validates each entry's messages
// against the event that its handlers will receive.
func (s *Store) readKnownEvents(ctx context.Context, entries []encodedMessage) (knownEvents, error) {
	docs, err := s.find(ctx, s.events, kv("_id", in(mapSlice(entries, func(e encodedMessage) string { return e.id }))),
		options.Find().SetProjection(kv("type", 1, "key", 1, "payload", 1, "handlers", 1, "size", kv("$bsonSize", "$$ROOT"))))
	if err != nil {
		return nil, err
	}
	known, events := make(knownEvents, len(docs)), indexDocsByID(docs)
	for _, e := range entries {
		event, stored := events[e.id]
		if stored {
			known[e.id] = asStrings(event.Lookup("handlers"))
		} else {
			event = e.doc
		}
		if err := cmp.Or(s.checkDuplicates(e, event, stored, known[e.id]), checkGrowth(e, event, known[e.id])); err != nil {
			return nil, err
		}
	}
	return known, nil
}

// checkDuplicates compares the messages of e, in order, with the event that has their ID and is already
// addressed to handlers. A retried publish may have a different payload, such as a new timestamp. That is
// harmless unless the message adds a handler, which would receive a payload that was never published to it.
func (s *Store) checkDuplicates(e encodedMessage, event bson.Raw, stored bool, handlers []string) error {
	addressed, skipped := setOf(handlers), false
	for _, m := range e.messages() {
		added := without(m.handlers, addressed)
		switch field := m.differingField(event); {
		case field == "":
			maps.Copy(addressed, setOf(added))
		case field == "Payload" && len(added) == 0 && !e.strict:
			skipped = true
		default:
			return invalid(fmt.Sprintf("Message[%d].%s", m.argIndex, field), mismatchReason(e.id, stored))
		}
	}
	if skipped {
		s.limitedLog.Warn("outbox: an event was published again with a different payload; the first payload is kept", "event", e.id, "type", e.eventType)
	}
	return nil
}

// mismatchReason returns the validation reason for a message that differs from another with the same ID.
func mismatchReason(id string, stored bool) string {
	if stored {
		return fmt.Sprintf("differs from that of the stored event %q", id)
	}
	return fmt.Sprintf("differs from that of an earlier message with the ID %q", id)
}

// checkGrowth returns an error if the handlers that e adds would make the stored event too large.
func checkGrowth(e encodedMessage, event bson.Raw, handlers []string) error {
	size, stored := event.Lookup("size").AsInt64OK()
	added := without(e.handlers, setOf(handlers))
	if !stored || len(added) == 0 {
		return nil
	}
	for i, h := range added {
		const framing = 7 // BSON overhead of a string in an array: type, length and two terminators
		size += int64(framing + len(strconv.Itoa(len(handlers)+i)) + len(h))
	}
	if size > maxGrownEventBytes {
		return newTooLargeError(fmt.Sprintf("Message[%d].Handlers", e.argIndex), int(size), maxGrownEventBytes)
	}
	return nil
}

// addMissingHandlers adds new handlers to known events and returns the entries reduced to the handlers that
// have no delivery yet. Writing the event also makes a concurrent purge of it conflict with this transaction.
func (s *Store) addMissingHandlers(ctx context.Context, entries []encodedMessage, known knownEvents) (fresh []encodedMessage, err error) {
	var models []mongo.WriteModel
	for _, e := range entries {
		if existing, exists := known[e.id]; exists {
			if e.handlers = without(e.handlers, setOf(existing)); len(e.handlers) == 0 {
				continue
			}
			models = append(models, mongo.NewUpdateOneModel().SetFilter(kv("_id", e.id)).
				SetUpdate(kv("$addToSet", kv("handlers", kv("$each", e.handlers)))))
		}
		fresh = append(fresh, e)
	}
	if len(models) > 0 {
		_, err = s.events.BulkWrite(ctx, models)
	}
	return fresh, err
}
