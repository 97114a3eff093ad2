package mongostore

import (
	"context"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
)

// This file has the admin queries that examine many more entries than a page shows. A payload can have
// megabytes, so they leave the payloads out, and the page adds those of its rows.

// blankPayloadExpr returns an expression for an event or spawn whose payload is replaced by the smallest valid one.
func blankPayloadExpr(entry string) bson.D {
	blank := func(field string, value any) bson.D {
		return rawbson.Cond(hasTypeExpr(entry+"."+field, "missing"), bson.D{}, rawbson.Op(field, rawbson.Op("$literal", value)))
	}
	merged := rawbson.Op("$mergeObjects", bson.A{entry, blank("event", "0"), blank("context", bson.D{})})
	return rawbson.Cond(hasTypeExpr(entry, "object"), merged, entry)
}

func hasTypeExpr(path, name string) bson.D {
	return rawbson.Op("$eq", bson.A{rawbson.Op("$type", path), name})
}

// mapArrayExpr applies in to each element of input if the field at path is an array, and otherwise keeps the field.
func mapArrayExpr(path string, input, in any) bson.D {
	return rawbson.Cond(rawbson.Op("$isArray", path), rawbson.Op("$map", bson.D{{Key: "input", Value: input}, {Key: "in", Value: in}}), path)
}

func firstBlankEntryExpr(path string) bson.D {
	return mapArrayExpr(path, rawbson.Op("$slice", bson.A{path, 1}), blankPayloadExpr("$$this"))
}

var (
	stuckRowFields = bson.D{
		{Key: "stuck_at", Value: 1}, {Key: "paused_at", Value: 1}, {Key: "lease", Value: 1}, {Key: "timers", Value: 1},
		{Key: "outbox", Value: firstBlankEntryExpr("$outbox")}, {Key: "spawns", Value: firstBlankEntryExpr("$spawns")},
	}
	deadLetterRowFields = rawbson.Op("dead", mapArrayExpr("$dead", "$dead", rawbson.Cond(hasTypeExpr("$$this", "object"),
		rawbson.Op("$mergeObjects", bson.A{"$$this", bson.D{
			{Key: "entry", Value: blankPayloadExpr("$$this.entry")}, {Key: "value", Value: blankPayloadExpr("$$this.value")},
		}}), "$$this")))
)

// withoutPayload removes the payload that blankPayloadExpr has left.
func withoutPayload(e Entry) Entry {
	switch e := e.(type) {
	case OutboxEntry:
		e.Event = nil
		return e
	case SpawnEntry:
		e.Input = rawbson.Empty
		return e
	}
	return e
}

// CountActive counts the executions that InProgress and Paused can find.
func (q adminQueries) CountActive(ctx context.Context) (leased, paused int, err error) {
	now := q.now()
	docs, _, err := q.scanActivity(withoutSession(ctx), now)
	for _, doc := range docs {
		if document.LeaseOf(doc).IsHeld(now) {
			leased++
		}
		if _, ok := document.PausedSince(doc); ok {
			paused++
		}
	}
	return leased, paused, wrapDriverError("count leased and paused executions", "", err)
}

// StuckRows is like Stuck, without payloads. limit must be positive.
func (q adminQueries) StuckRows(ctx context.Context, after string, limit int) (rows []Stuck, next string, err error) {
	last, reason := decodeTimeCursor(after, stuckCursorFilterHash, "Stuck")
	if reason != "" {
		return nil, "", invalidFieldError("StuckOptions.Cursor", reason)
	}
	for want := limit + 1; ; want = max(limit+1-len(rows), defaultPageSize) {
		query := document.StuckQuery(last.seconds, last.executionID, want)
		query.Fields = stuckRowFields
		docs, err := q.findExecutionDocs(withoutSession(ctx), query)
		if err != nil {
			return nil, "", wrapDriverError("list stuck executions", "", err)
		}
		for _, doc := range docs {
			r := document.ReadFound(doc)
			if found := q.describeStuckEntry(r.ID, doc); found != nil {
				if len(rows) == limit {
					return rows, last.encode(stuckCursorFilterHash), nil
				}
				found.Entry = withoutPayload(found.Entry)
				rows = append(rows, *found)
			}
			last.executionID = r.ID
			last.seconds, _ = r.Seconds("stuck_at")
		}
		if len(docs) < want {
			return rows, "", nil
		}
	}
}

// DeadLetterRows is like DeadLetters, without payloads. limit must be positive.
func (q adminQueries) DeadLetterRows(ctx context.Context, executionID, cursor string, limit int) (rows []DeadLetter, next string, err error) {
	if err := validateOptionalText("DeadLetterOptions.ExecutionID", executionID); err != nil {
		return nil, "", err
	}
	opts := DeadLetterOptions{ExecutionID: executionID, Cursor: cursor}
	after, err := decodeDeadLetterCursor(opts)
	if err != nil {
		return nil, "", err
	}
	for last, batch := after, min(limit+1, defaultPageSize); ; {
		query := document.DeadLettersQuery(last.ID, last.Done, executionID, batch)
		query.Fields = deadLetterRowFields
		docs, err := q.findExecutionDocs(withoutSession(ctx), query)
		if err != nil {
			return nil, "", wrapDriverError("list dead letters", "", err)
		}
		for _, doc := range docs {
			for _, l := range q.readDeadLetters(doc) {
				if l.cursor.ID == after.ID && !l.cursor.isAfter(after) {
					continue
				}
				if len(rows) == limit {
					return rows, last.encode(opts), nil
				}
				l.letter.Entry = withoutPayload(l.letter.Entry)
				rows, last = append(rows, l.letter), l.cursor
			}
			last.ID, last.Done = lookupString(doc, "_id"), true
		}
		if len(docs) < batch {
			return rows, "", nil
		}
	}
}

// AddStuckPayloads adds the payloads to results of StuckRows, except to entries that are no longer stuck.
func (q adminQueries) AddStuckPayloads(ctx context.Context, rows []Stuck) error {
	var entries []*Entry
	for i := range rows {
		entries = append(entries, &rows[i].Entry)
	}
	return q.addPayloads(ctx, entries, document.StuckQuery(0, "", 0).Fields, func(doc bson.Raw) []Entry {
		if found := q.describeStuckEntry(lookupString(doc, "_id"), doc); found != nil {
			return []Entry{found.Entry}
		}
		return nil
	})
}

// AddDeadLetterPayloads adds the payloads to results of DeadLetterRows, except to entries that are no longer
// dead letters.
func (q adminQueries) AddDeadLetterPayloads(ctx context.Context, rows []DeadLetter) error {
	var entries []*Entry
	for i := range rows {
		entries = append(entries, &rows[i].Entry)
	}
	return q.addPayloads(ctx, entries, rawbson.Op("dead", 1), func(doc bson.Raw) (stored []Entry) {
		for _, l := range q.readDeadLetters(doc) {
			stored = append(stored, l.letter.Entry)
		}
		return stored
	})
}

// addPayloads reads the executions of entries, and replaces each entry with its stored version. An entry ID that
// several malformed entries share identifies no payload, so those entries are left unchanged.
func (q adminQueries) addPayloads(ctx context.Context, entries []*Entry, fields any, decode func(bson.Raw) []Entry) error {
	var ids []string
	for _, e := range entries {
		if key, err := entryKeyOf(*e); err == nil && key.Kind != document.Timers {
			ids = append(ids, key.executionID)
		}
	}
	if len(ids) == 0 {
		return nil
	}
	slices.Sort(ids)
	stored := map[string][]Entry{}
	for _, batch := range mongox.SplitBatches(slices.Compact(ids), estimateIDBytes) {
		docs, err := q.findExecutionDocs(withoutSession(ctx), document.Query{Filter: document.AnyID(batch), Fields: fields})
		if err != nil {
			return wrapDriverError("read payloads", "", err)
		}
		for _, doc := range docs {
			for _, e := range decode(doc) {
				stored[e.EntryID()] = append(stored[e.EntryID()], e)
			}
		}
	}
	for _, e := range entries {
		if found := stored[(*e).EntryID()]; len(found) == 1 {
			*e = found[0]
		}
	}
	return nil
}
