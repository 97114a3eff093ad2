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

// adminQueries is a Store with the questions that only packages of this module ask. None reads more than it tells,
// however much is stored.
type adminQueries struct{ *Store }

func init() {
	type queries = hook.ExecutionQueries[Clock, Stats, PurgeOptions]
	hook.Register(hook.Provider[Store, Relay, queries]{
		OfStore:  func(s *Store) queries { return adminQueries{s} },
		OfRunner: func(r *Relay) (*Store, queries) { return r.store, adminQueries{r.store} },
	})
}

// Clock is that of the Config.
func (g adminQueries) Clock() Clock { return g.cfg.Clock }

// Database shows what is stored, as soon as the primary has it.
func (g adminQueries) Database() *mongo.Database {
	return g.client.Database(g.cfg.Database, options.Database().SetReadPreference(readpref.Primary()).SetReadConcern(readconcern.Local()))
}

// Owing gives all executions that owe something, the next first. A claim leaves due_at as it is, so the lease
// tells the rest.
func (g adminQueries) Owing(ctx context.Context) ([]hook.Pending, error) {
	docs, err := g.find(outside(ctx), document.Query{
		Filter: rawbson.Op("due_at", rawbson.Op("$exists", true)), Fields: bson.D{{Key: "due_at", Value: 1}, {Key: "lease", Value: 1}},
	})
	if err != nil {
		return nil, wrapErr("read what is owed", "", err)
	}
	var all []hook.Pending
	for _, doc := range docs {
		next, _ := document.ReadSeconds(doc.Lookup("due_at"))
		if held := document.LeaseOf(doc); held.Ends {
			next = max(next, held.Until)
		}
		id, _ := doc.Lookup("_id").StringValueOK()
		all = append(all, hook.Pending{ID: id, Next: document.Time(next)})
	}
	slices.SortFunc(all, func(a, b hook.Pending) int { return cmp.Or(a.Next.Compare(b.Next), cmp.Compare(a.ID, b.ID)) })
	return all, nil
}

// Now is the time by which something is due.
func (g adminQueries) Now() time.Time { return g.cfg.Clock.Now() }

// MissingIndexes names the indexes that Setup would make; none if that cannot be told.
func (g adminQueries) MissingIndexes(ctx context.Context) []string {
	ctx, cancel := g.bounded(outside(ctx))
	defer cancel()
	return indexes.MissingNames(ctx, g.executions.Collection, indexes.Executions)
}

// FirstStats is Stats of those executions that are due first, no more than so many. whole is whether no
// others owe anything. Dead is how many executions have dead letters, up to one more.
func (g adminQueries) FirstStats(ctx context.Context, most int) (st Stats, whole bool, err error) {
	ctx = outside(ctx)
	st, err = g.countOwing(ctx, limitToFirstDue(most, g.rules.CountOwing(g.now())))
	if err != nil {
		return st, false, err
	}
	anyTime := rawbson.Op("$gte", math.Inf(-1)) // counts in the index alone, which $exists does not
	owing, err := g.countUpTo(ctx, rawbson.Op("due_at", anyTime), most+1)
	if err != nil {
		return st, false, wrapErr("count what is due", "", err)
	}
	dead, err := g.countUpTo(ctx, bson.D{{Key: "_id", Value: rawbson.Op("$gt", "")}, {Key: "dead_at", Value: anyTime}}, most+1)
	st.Dead = int64(dead)
	return st, owing <= most, wrapErr("count dead letters", "", err)
}

// limitToFirstDue makes a pipeline read only the first n matches of its first stage, in due_at order.
func limitToFirstDue(n int, stages []bson.D) []bson.D {
	limited := []bson.D{stages[0], {{Key: "$sort", Value: indexes.Ascending("due_at")}}, {{Key: "$limit", Value: n}}}
	return append(limited, stages[1:]...)
}

// Statuses gives the first statuses in use, in the order of their names, and counts each up to a limit. 0
// counts none.
func (g adminQueries) Statuses(ctx context.Context, names, most int) ([]hook.NameCount, error) {
	return g.tallies(ctx, "status", names, most)
}

// Definitions gives the first definitions in use, in the order of their names.
func (g adminQueries) Definitions(ctx context.Context, names int) ([]hook.NameCount, error) {
	return g.tallies(ctx, "definition_id", names, 0)
}

// tallies goes from one value of a field to the next, in the index alone.
func (g adminQueries) tallies(ctx context.Context, field string, names, most int) (all []hook.NameCount, err error) {
	ctx = outside(ctx)
	for last := ""; len(all) < names; {
		next, err := g.valueAfter(ctx, field, last)
		if err != nil || next == "" {
			return all, wrapErr("count by "+field, "", err)
		}
		n := 0
		if most > 0 {
			if n, err = g.countUpTo(ctx, rawbson.Op(field, next), most); err != nil {
				return nil, wrapErr("count by "+field, "", err)
			}
		}
		all, last = append(all, hook.NameCount{Name: next, Count: n}), next
	}
	return all, nil
}

// valueAfter gives the next value of a field that an index begins with; empty: there is none.
func (g adminQueries) valueAfter(ctx context.Context, field, last string) (string, error) {
	ctx, cancel := g.bounded(ctx)
	defer cancel()
	opts := options.FindOne().SetSort(indexes.Ascending(field, "_id")).SetProjection(bson.D{{Key: "_id", Value: 0}, {Key: field, Value: 1}})
	doc, err := g.executions.FindOne(ctx, rawbson.Op(field, rawbson.Op("$gt", last)), opts).Raw()
	if errors.Is(err, mongo.ErrNoDocuments) {
		return "", nil
	}
	value, _ := doc.Lookup(field).StringValueOK()
	return value, err
}

func (g adminQueries) countUpTo(ctx context.Context, filter bson.D, most int) (int, error) {
	ctx, cancel := g.bounded(ctx)
	defer cancel()
	n, err := g.executions.CountDocuments(ctx, filter, options.Count().SetLimit(int64(most)))
	return int(n), err
}
