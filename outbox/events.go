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
const upsertMost = 64

// knownEvents maps the IDs of already stored events to their handler IDs.
type knownEvents map[string][]string

// prefetchKnownEvents finds the entries that are already stored, before anything is written. It returns nil
// if upserts can find them instead: the entries are few, fit in one command, and contain no conflicting
// duplicates.
func (s *Store) askFirst(ctx context.Context, entries []entry) (knownEvents, error) {
	if len(entries) <= upsertMost && appendable(entries) == len(entries) && !slices.ContainsFunc(entries, entry.inconsistent) {
		return nil, nil
	}
	all := knownEvents{}
	for len(entries) > 0 {
		n := appendable(entries)
		known, err := s.knownOf(ctx, entries[:n])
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
func (s *Store) writeEvents(ctx context.Context, entries []entry, known knownEvents) (fresh []entry, err error) {
	if known != nil {
		err = s.insertEvents(ctx, entries, known)
	} else {
		known, err = s.upsertEvents(ctx, entries)
	}
	if err != nil {
		return nil, err
	}
	return s.lacking(ctx, entries, known)
}

// upsertEvents stores the new events and returns those that already existed. If it rejects a duplicate, it
// deletes the new events again, because the caller may ignore the error and commit.
func (s *Store) upsertEvents(ctx context.Context, entries []entry) (knownEvents, error) {
	models := mapped(entries, func(e entry) mongo.WriteModel {
		return mongo.NewUpdateOneModel().SetUpsert(true).SetFilter(kv("_id", e.id)).SetUpdate(kv("$setOnInsert", e.doc))
	})
	res, err := s.events.BulkWrite(ctx, models)
	if err != nil || len(res.UpsertedIDs) == len(entries) {
		return nil, err
	}
	var there []entry
	var stored []string
	for i, e := range entries {
		if _, fresh := res.UpsertedIDs[int64(i)]; fresh {
			stored = append(stored, e.id)
		} else {
			there = append(there, e)
		}
	}
	known, err := s.knownOf(ctx, there)
	if isVerdict(err) && len(stored) > 0 {
		if _, undoErr := s.events.DeleteMany(ctx, kv("_id", in(stored))); undoErr != nil {
			return nil, errors.Join(err, undoErr)
		}
	}
	return known, err
}

func (s *Store) insertEvents(ctx context.Context, entries []entry, known knownEvents) error {
	var docs []any
	for _, e := range entries {
		if _, there := known[e.id]; !there {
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
func (s *Store) knownOf(ctx context.Context, entries []entry) (knownEvents, error) {
	docs, err := s.find(ctx, s.events, kv("_id", in(mapped(entries, func(e entry) string { return e.id }))),
		options.Find().SetProjection(kv("type", 1, "key", 1, "payload", 1, "handlers", 1, "size", kv("$bsonSize", "$$ROOT"))))
	if err != nil {
		return nil, err
	}
	known, events := make(knownEvents, len(docs)), byID(docs)
	for _, e := range entries {
		event, stored := events[e.id]
		if stored {
			known[e.id] = textsOf(event.Lookup("handlers"))
		} else {
			event = e.doc
		}
		if err := cmp.Or(s.checkRepeats(e, event, stored, known[e.id]), checkGrowth(e, event, known[e.id])); err != nil {
			return nil, err
		}
	}
	return known, nil
}

// checkDuplicates compares the messages of e, in order, with the event that has their ID and is already
// addressed to handlers. A retried publish may have a different payload, such as a new timestamp. That is
// harmless unless the message adds a handler, which would receive a payload that was never published to it.
func (s *Store) checkRepeats(e entry, event bson.Raw, stored bool, handlers []string) error {
	addressed, skipped := setOf(handlers), false
	for _, m := range e.messages() {
		added := without(m.handlers, addressed)
		switch field := m.difference(event); {
		case field == "":
			maps.Copy(addressed, setOf(added))
		case field == "Payload" && len(added) == 0 && !e.strict:
			skipped = true
		default:
			return invalid(fmt.Sprintf("Message[%d].%s", m.at, field), differsFrom(e.id, stored))
		}
	}
	if skipped {
		s.limitedLog.Warn("outbox: an event was published again with a different payload; the first payload is kept", "event", e.id, "type", e.typ)
	}
	return nil
}

// mismatchReason returns the validation reason for a message that differs from another with the same ID.
func differsFrom(id string, stored bool) string {
	if stored {
		return fmt.Sprintf("differs from that of the stored event %q", id)
	}
	return fmt.Sprintf("differs from that of an earlier message with the ID %q", id)
}

// checkGrowth returns an error if the handlers that e adds would make the stored event too large.
func checkGrowth(e entry, event bson.Raw, handlers []string) error {
	size, stored := event.Lookup("size").AsInt64OK()
	added := without(e.handlers, setOf(handlers))
	if !stored || len(added) == 0 {
		return nil
	}
	for i, h := range added {
		const framing = 7 // BSON overhead of a string in an array: type, length and two terminators
		size += int64(framing + len(strconv.Itoa(len(handlers)+i)) + len(h))
	}
	if size > maxGrown {
		return tooLarge(fmt.Sprintf("Message[%d].Handlers", e.at), int(size), maxGrown)
	}
	return nil
}

// addMissingHandlers adds new handlers to known events and returns the entries reduced to the handlers that
// have no delivery yet. Writing the event also makes a concurrent purge of it conflict with this transaction.
func (s *Store) lacking(ctx context.Context, entries []entry, known knownEvents) (fresh []entry, err error) {
	var models []mongo.WriteModel
	for _, e := range entries {
		if have, there := known[e.id]; there {
			if e.handlers = without(e.handlers, setOf(have)); len(e.handlers) == 0 {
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
