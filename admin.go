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

	"github.com/execstore/mongostore/internal/admin/hook"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/indexes"
	"github.com/execstore/mongostore/internal/rawbson"
)

// adminQueries extends a Store with queries for monitoring and tests. Only packages of this module use them.
// The cost of each query depends on the size of its result, not on the size of the collection.
type adminQueries struct{ *Store }

func init() {
	type queries = hook.ExecutionQueries[Store, Clock, Stats, PurgeOptions, Summary, Entry, Page, Inspection, Stuck, DeadLetter]
	hook.Register(hook.Provider[Store, Relay, queries]{
		OfStore:  func(s *Store) queries { return adminQueries{s} },
		OfRunner: func(r *Relay) (*Store, queries) { return r.store, adminQueries{r.store} },
	})
}

// Clock returns Config.Clock.
func (q adminQueries) Clock() Clock { return q.cfg.Clock }

// Database returns a handle that reads from the primary with local read concern, to see writes at once.
func (q adminQueries) Database() *mongo.Database {
	return q.client.Database(q.cfg.Database, options.Database().SetReadPreference(readpref.Primary()).SetReadConcern(readconcern.Local()))
}

// Pending returns all executions with pending entries, ordered by when each can next be claimed. An execution
// can be claimed once it is due and its lease, if any, has ended. Paused executions are left out.
func (q adminQueries) Pending(ctx context.Context) ([]hook.Pending, error) {
	docs, err := q.findExecutionDocs(withoutSession(ctx), document.Query{
		Filter: bson.D{{Key: "due_at", Value: rawbson.Op("$exists", true)}, {Key: "paused_at", Value: rawbson.Op("$exists", false)}},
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
		id, _ := doc.Lookup("_id").StringValueOK()
		all = append(all, hook.Pending{ID: id, Next: document.Time(next)})
	}
	slices.SortFunc(all, func(a, b hook.Pending) int { return cmp.Or(a.Next.Compare(b.Next), cmp.Compare(a.ID, b.ID)) })
	return all, nil
}

// Now returns the current time of Config.Clock.
func (q adminQueries) Now() time.Time { return q.cfg.Clock.Now() }

// MissingIndexes returns the names of the indexes that Setup would create, or nil if the check fails.
func (q adminQueries) MissingIndexes(ctx context.Context) []string {
	ctx, cancel := q.withOpTimeout(withoutSession(ctx))
	defer cancel()
	return indexes.MissingNames(ctx, q.executions.Collection, indexes.Executions)
}

// FirstStats is a cheaper Stats that examines at most limit executions, earliest due first. complete is false
// if more executions have pending entries. Stats.Dead here counts the executions that have dead letters, up
// to limit+1.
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
		all, last = append(all, hook.NameCount{Name: next, Count: n}), next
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
	value, _ := doc.Lookup(field).StringValueOK()
	return value, err
}

func (q adminQueries) countExecutionsUpTo(ctx context.Context, filter bson.D, limit int) (int, error) {
	ctx, cancel := q.withOpTimeout(ctx)
	defer cancel()
	n, err := q.executions.CountDocuments(ctx, filter, options.Count().SetLimit(int64(limit)))
	return int(n), err
}
