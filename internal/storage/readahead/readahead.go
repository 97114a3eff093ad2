// Package readahead reads the head of the queue of due executions without rescanning deleted index keys.
//
// Each finished execution leaves a deleted key at the start of the due_at index. The server steps over every such key
// until it rewrites the index page, at the latest at its next checkpoint, which is usually a minute away. A fast
// claimer therefore spends most of each query on the executions that it has already finished.
//
// A lower bound on due_at (package scanbound) cannot skip the deleted keys if many executions have the same due_at, as timers often
// do. For such ties, a [Reader] reads the IDs ahead once, and then fetches each page by ID. It still queries for earlier due times
// before each page, so the claim order is unchanged.
//
// The query for earlier due times would also step over the deleted keys, because an index scan ends only at a live key. The Reader
// therefore leaves the first of the tied executions unclaimed until the others have run out. That execution is called the stopper,
// because its key ends the scan.
//
//	docs, err := reader.Read(ctx, find, now, definitions, document.DueRange{Limit: 100})
package readahead

import (
	"context"
	"math"
	"slices"
	"sync"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/storage/document"
)

const (
	// MinTies is how many executions with one due time a Reader must read within MaxAgeSeconds before it reads ahead.
	// For fewer, the deleted keys cost less than the additional queries.
	MinTies = 2000
	// MaxAgeSeconds limits how long the IDs that were read ahead are used. An execution that becomes claimable after that read, for
	// example because its lease expires, is delayed by at most this time.
	MaxAgeSeconds = 5.0
	// MaxStopperSeconds limits how long the first tied execution (the stopper) is left unclaimed. Without the limit, it would starve
	// if new executions kept arriving with the same due time.
	MaxStopperSeconds = 300.0

	maxIDs     = 10_000
	maxIDBytes = 4 << 20
	minPages   = 4 // reading fewer pages ahead saves too little
)

// Find runs a query on the executions collection.
type Find func(context.Context, document.Query) ([]bson.Raw, error)

// Reader reads pages of due executions for one claimer, whose definitions and range of IDs must not change. The zero
// value is ready for use. It is safe for concurrent use.
type Reader struct {
	mu   sync.Mutex
	ties ties
}

// ties describes the executions at the head of the queue that have the same due time.
type ties struct {
	dueAt          float64
	firstReadAt    float64         // when the Reader first read one of them, in Unix seconds
	since          float64         // when the counts began, and ids was read; in Unix seconds
	count, idBytes int             // how many were read since the counts began, and the size of their IDs
	ids            []bson.RawValue // the executions to read next, in index order
}

// Read returns the result of document.DueQuery, except that it may choose differently among executions with equal due times. A page
// that is not full always comes from DueQuery itself, so it proves that nothing else in the range is due. Read reads ahead only if
// page.IsHead is true. IsHead is false if the claimer skips executions to avoid competing with other claimers.
func (r *Reader) Read(ctx context.Context, find Find, now float64, definitions []string, page document.DueRange) ([]bson.Raw, error) {
	if !page.IsHead() || !r.mu.TryLock() { // a concurrent claim must not wait for this one's queries
		return find(ctx, document.DueQuery(now, definitions, page))
	}
	defer r.mu.Unlock()
	r.ties.expire(now)
	var docs []bson.Raw
	var err error
	if len(r.ties.ids) >= page.Limit || r.ties.numIDsToReadAhead() >= minPages*page.Limit {
		queries := document.TiedQueries{Now: now, DueAt: r.ties.dueAt, Definitions: definitions, Page: page}
		docs, err = r.ties.readPage(ctx, find, queries)
		if len(docs) < page.Limit {
			r.ties = ties{} // these executions have run out, or another claimer is taking them
		}
	}
	if len(docs) < page.Limit && err == nil {
		docs, err = find(ctx, document.DueQuery(now, definitions, page))
	}
	r.ties.record(docs, now)
	return docs, err
}

// expire drops the IDs that were read more than MaxAgeSeconds ago. It stops reading ahead altogether if the claimer has read fewer
// than MinTies executions in that time, or if the first tied execution has been left unclaimed for MaxStopperSeconds.
func (t *ties) expire(now float64) {
	isOld := math.Abs(now-t.since) > MaxAgeSeconds
	switch {
	case isOld && t.count < MinTies, math.Abs(now-t.firstReadAt) > MaxStopperSeconds:
		*t = ties{}
	case isOld:
		t.ids = nil
	}
}

// numIDsToReadAhead returns how many IDs to read ahead, or 0. The number is at most twice the number of executions that the claimer
// has read recently, so that a slow claimer does not read IDs that expire unused.
func (t *ties) numIDsToReadAhead() int {
	if t.count < MinTies {
		return 0
	}
	return min(2*t.count, maxIDs, maxIDBytes/(t.idBytes/t.count+1))
}

// readPage returns the executions that are due before t.dueAt, followed by the next ones in t.ids that are still due.
func (t *ties) readPage(ctx context.Context, find Find, queries document.TiedQueries) ([]bson.Raw, error) {
	earlier, err := find(ctx, queries.Earlier())
	wanted := queries.Page.Limit - len(earlier)
	if err != nil || wanted == 0 {
		return earlier, err
	}
	if len(t.ids) < wanted {
		found, err := find(ctx, queries.IDs(t.numIDsToReadAhead()))
		if err != nil || len(found) <= wanted {
			return nil, err
		}
		*t = ties{dueAt: t.dueAt, firstReadAt: t.firstReadAt, since: queries.Now}
		for _, doc := range found[1:] { // leave the first execution unclaimed, as the stopper; see the package comment
			t.ids = append(t.ids, doc.Lookup("_id"))
		}
	}
	ids := t.ids[:wanted]
	t.ids = t.ids[wanted:]
	docs, err := find(ctx, queries.ByID(ids))
	if err != nil {
		return nil, err
	}
	return append(earlier, sortLike(docs, ids)...), nil
}

// record counts the executions at the end of a page that have the same due time.
func (t *ties) record(docs []bson.Raw, now float64) {
	for i, doc := range slices.Backward(docs) {
		dueAt, _ := document.ReadSeconds(doc.Lookup("due_at"))
		if dueAt != t.dueAt {
			if i < len(docs)-1 {
				return
			}
			*t = ties{dueAt: dueAt, firstReadAt: now, since: now}
		}
		t.count++
		t.idBytes += len(doc.Lookup("_id").Value)
	}
}

// sortLike puts docs in the order of their IDs in ids.
func sortLike(docs []bson.Raw, ids []bson.RawValue) []bson.Raw {
	byID := make(map[string]bson.Raw, len(docs))
	for _, doc := range docs {
		byID[string(doc.Lookup("_id").Value)] = doc
	}
	sorted := make([]bson.Raw, 0, len(docs))
	for _, id := range ids {
		if doc, ok := byID[string(id.Value)]; ok {
			sorted = append(sorted, doc)
		}
	}
	return sorted
}
