package mongostore

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/indexes"
)

// adminQueries extends a Store with the queries of the monitor, the command and tests. Package admin lists them in an interface.
// The cost of each query depends on the size of its result, not on the size of the collection.
type adminQueries struct{ *Store }

func init() {
	hook.ExecutionQueries = func(store any) any { return adminQueries{store.(*Store)} }
	hook.RelayQueries = func(relay any) (any, any) {
		store := relay.(*Relay).store
		return store, adminQueries{store}
	}
}

// Clock returns Config.Clock.
func (q adminQueries) Clock() Clock {
	if rounded, ok := q.cfg.Clock.(microsecondClock); ok {
		return rounded.base
	}
	return q.cfg.Clock
}

// Prefix returns the prefix of the store's collections.
func (q adminQueries) Prefix() string { return q.cfg.Prefix }

// Database returns a handle that reads from the primary with local read concern, to see writes at once.
func (q adminQueries) Database() *mongo.Database {
	return q.client.Database(q.cfg.Database, options.Database().SetReadPreference(readpref.Primary()).SetReadConcern(readconcern.Local()))
}

// Pending returns all executions with pending entries, ordered by when each can next be claimed. An execution
// can be claimed once it is due and its lease, if any, has ended. Paused executions and parked runs are left out.
func (q adminQueries) Pending(ctx context.Context) ([]hook.Pending, error) {
	isNotParked := bson.D{{Key: "$exists", Value: true}, {Key: "$not", Value: rawbson.Op("$gte", document.MinParkedDueAt)}}
	docs, err := q.findExecutionDocs(withoutSession(ctx), document.Query{
		Filter: bson.D{{Key: "due_at", Value: isNotParked}, {Key: "paused_at", Value: rawbson.Op("$exists", false)}},
		Fields: bson.D{{Key: "due_at", Value: 1}, {Key: "lease", Value: 1}},
	})
	if err != nil {
		return nil, wrapDriverError("list pending executions", "", err)
	}
	var all []hook.Pending
	for _, doc := range docs {
		next, _ := document.ReadSeconds(doc.Lookup("due_at"))
		if lease := document.LeaseOf(doc); lease.HasUntil {
			next = max(next, lease.Until)
		}
		all = append(all, hook.Pending{ID: rawbson.String(doc.Lookup("_id")), Next: document.Time(next)})
	}
	slices.SortFunc(all, func(a, b hook.Pending) int { return cmp.Or(a.Next.Compare(b.Next), cmp.Compare(a.ID, b.ID)) })
	return all, nil
}

// DecodeSummary decodes a document that was read with document.RowFields.
func (adminQueries) DecodeSummary(doc bson.Raw) Summary {
	return decodeSummary(document.ReadFound(doc))
}

// Now returns the current time of Config.Clock.
func (q adminQueries) Now() time.Time { return q.cfg.Clock.Now() }

// MissingIndexes returns the names of the indexes that Setup would create, or nil if the check fails.
func (q adminQueries) MissingIndexes(ctx context.Context) []string {
	ctx, cancel := q.withOpTimeout(withoutSession(ctx))
	defer cancel()
	return indexes.MissingNames(ctx, q.executions.Collection, indexes.Executions)
}

// FirstStats is a cheaper Stats that examines at most limit executions, earliest due first. The result complete is false if more
// than limit executions have pending entries. Stats.Dead here counts the executions that have dead letters, up to limit+1.
func (q adminQueries) FirstStats(ctx context.Context, limit int) (st Stats, complete bool, err error) {
	ctx = withoutSession(ctx)
	st, err = q.runPendingStatsPipeline(ctx, limitPipelineToEarliestDue(limit, q.documentRules.CountPending(q.now())))
	if err != nil {
		return st, false, err
	}
	anyTime := rawbson.Op("$gte", math.Inf(-1)) // matches any time; used instead of $exists so that the count reads only the index
	pending, err := q.countExecutionsUpTo(ctx, rawbson.Op("due_at", anyTime), limit+1)
	if err != nil {
		return st, false, wrapDriverError("count pending executions", "", err)
	}
	dead, err := q.countExecutionsUpTo(ctx, bson.D{{Key: "_id", Value: rawbson.Op("$gt", "")}, {Key: "dead_at", Value: anyTime}}, limit+1)
	st.Dead = int64(dead)
	return st, pending <= limit, wrapDriverError("count dead letters", "", err)
}

// ActiveStats is a cheaper Stats for a store that holds package flow's runs. It leaves out the runs that only wait for
// a later timer.
func (q adminQueries) ActiveStats(ctx context.Context) (Stats, error) {
	return q.countPendingAndDead(withoutSession(ctx), q.documentRules.CountActive(q.now()))
}

// limitPipelineToEarliestDue restricts an aggregation pipeline to the n executions that are due first.
func limitPipelineToEarliestDue(n int, stages []bson.D) []bson.D {
	limited := []bson.D{stages[0], {{Key: "$sort", Value: indexes.Ascending("due_at")}}, {{Key: "$limit", Value: n}}}
	return append(limited, stages[1:]...)
}

// Statuses returns the first maxNames statuses in use, sorted by name, and counts the executions of each up
// to maxCount. A maxCount of 0 skips the counting.
func (q adminQueries) Statuses(ctx context.Context, maxNames, maxCount int) ([]hook.NameCount, error) {
	return q.countByFieldValue(ctx, "status", maxNames, maxCount)
}

// Definitions returns the first maxNames definition IDs in use, sorted by name.
func (q adminQueries) Definitions(ctx context.Context, maxNames int) ([]hook.NameCount, error) {
	return q.countByFieldValue(ctx, "definition_id", maxNames, 0)
}

// countByFieldValue lists and counts the distinct values of an indexed field, reading only the index.
func (q adminQueries) countByFieldValue(ctx context.Context, field string, maxNames, maxCount int) (all []hook.NameCount, err error) {
	ctx = withoutSession(ctx)
	for last := ""; len(all) < maxNames; {
		next, err := q.nextIndexedValue(ctx, field, last)
		if err != nil || next == "" {
			return all, wrapDriverError("count by "+field, "", err)
		}
		n := 0
		if maxCount > 0 {
			if n, err = q.countExecutionsUpTo(ctx, rawbson.Op(field, next), maxCount); err != nil {
				return nil, wrapDriverError("count by "+field, "", err)
			}
		}
		all = append(all, hook.NameCount{Name: next, Count: n})
		last = next
	}
	return all, nil
}

// nextIndexedValue returns the smallest value of field above last, or "" if there is none. The field must be
// the first key of an index.
func (q adminQueries) nextIndexedValue(ctx context.Context, field, last string) (string, error) {
	ctx, cancel := q.withOpTimeout(ctx)
	defer cancel()
	opts := options.FindOne().SetSort(indexes.Ascending(field, "_id")).SetProjection(bson.D{{Key: "_id", Value: 0}, {Key: field, Value: 1}})
	doc, err := q.executions.FindOne(ctx, rawbson.Op(field, rawbson.Op("$gt", last)), opts).Raw()
	if errors.Is(err, mongo.ErrNoDocuments) {
		return "", nil
	}
	return rawbson.String(doc.Lookup(field)), err
}

func (q adminQueries) countExecutionsUpTo(ctx context.Context, filter bson.D, limit int) (int, error) {
	ctx, cancel := q.withOpTimeout(ctx)
	defer cancel()
	n, err := q.executions.CountDocuments(ctx, filter, options.Count().SetLimit(int64(limit)))
	return int(n), err
}

// The admin queries below examine many more entries than a page of the monitor shows. A payload can have megabytes, so
// they leave the payloads out. The caller then adds the payloads of just the rows that it shows.

// withoutPayload clears the placeholder that a projection has stored in place of the entry's payload.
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
func (q adminQueries) DeadLetterRows(ctx context.Context, executionID, cursor string, limit int) (_ []DeadLetter, next string, _ error) {
	opts := DeadLetterOptions{ExecutionID: executionID, Cursor: cursor, Limit: limit}
	page, err := q.readDeadLetterPage(ctx, opts, document.DeadLettersWithoutPayloads)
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
		if found := q.describeStuckEntry(rawbson.String(doc.Lookup("_id")), doc); found != nil {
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

// addPayloads reads the executions of entries, and replaces each entry with its stored version. If several malformed
// entries have the same entry ID, their payloads cannot be told apart, so they are left unchanged.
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
