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

// withoutPayload removes the payload that a projection has left in place of the real one.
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

// StuckRows is like Stuck, without payloads.
func (q adminQueries) StuckRows(ctx context.Context, after string, limit int) (rows []Stuck, next string, err error) {
	page, err := q.readStuckPage(ctx, StuckOptions{Cursor: after, Limit: limit}, document.StuckFieldsWithoutPayloads)
	if err != nil {
		return nil, "", err
	}
	for i := range page.Items {
		page.Items[i].Entry = withoutPayload(page.Items[i].Entry)
	}
	return page.Items, page.Next, nil
}

// DeadLetterRows is like DeadLetters, without payloads.
func (q adminQueries) DeadLetterRows(ctx context.Context, executionID, cursor string, limit int) (rows []DeadLetter, next string, err error) {
	page, err := q.readDeadLetterPage(ctx, DeadLetterOptions{ExecutionID: executionID, Cursor: cursor, Limit: limit}, document.DeadLettersWithoutPayloads)
	if err != nil {
		return nil, "", err
	}
	for i := range page.Items {
		page.Items[i].Entry = withoutPayload(page.Items[i].Entry)
	}
	return page.Items, page.Next, nil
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
