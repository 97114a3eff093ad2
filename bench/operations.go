package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/sample"
)

const defaultCallers = 64

// fixture is the database on which one operation runs.
type fixture struct {
	db         *mongo.Database
	store      library
	executions int
}

// newOperation prepares the named operation on its own database. The name may start with basePrefix.
func (t *testbed) newOperation(ctx context.Context, name string, executions int) (o operation, err error) {
	kind := strings.TrimPrefix(name, basePrefix)
	f := fixture{db: t.newDatabase(), executions: executions}
	seqBlock := 0
	if kind == "block" {
		seqBlock = 1000
	}
	if !strings.HasPrefix(kind, "raw plain") && kind != "raw full" { // raw updates maintain no secondary indexes
		if f.store, err = revisions[strings.TrimSuffix(name, kind)](ctx, f.db, seqBlock); err != nil {
			return o, err
		}
	}
	o, err = f.operation(ctx, kind)
	o.name = name
	o.executions = executions
	if o.callers == 0 {
		o.callers = defaultCallers
	}
	return o, err
}

func (f fixture) operation(ctx context.Context, kind string) (operation, error) {
	switch kind {
	case "plain", "full", "block":
		return f.commits(ctx, kind != "plain", f.store.NewCommitter)
	case "raw plain", "raw plain again", "raw full":
		return f.commits(ctx, kind == "raw full", f.newRawCommitter)
	case "first":
		return operation{afterRound: f.verifyCommits(0), call: func(ctx context.Context, _ int) error {
			return f.store.Create(ctx, sample.NewID(), sample.Shape{Event: true})
		}}, nil
	case "raw insert many":
		return f.rawInsertMany(ctx)
	case "update":
		o, err := f.callsByID(ctx, nil, f.store.Update)
		o.afterRound = f.verifyAndReset()
		return o, err
	case "load":
		return f.callsByID(ctx, nil, f.store.Load)
	case "raw find many":
		return f.rawFindMany(ctx)
	case "load old":
		return f.callsByID(ctx, fullHistory(), f.store.Load)
	case "raw load old":
		return f.callsByID(ctx, fullHistory(), f.rawLoad(false))
	case "load for event":
		return f.callsByID(ctx, fullHistory(), f.store.LoadForEvent)
	case "raw load for event":
		return f.callsByID(ctx, fullHistory(), f.rawLoad(true))
	}
	return operation{}, fmt.Errorf("unknown operation %q", kind)
}

// commits returns an operation that commits executions that are held in memory.
func (f fixture) commits(ctx context.Context, full bool, newCommitter func(context.Context, bool) (func(context.Context) error, error)) (operation, error) {
	committers := make([]func(context.Context) error, f.executions)
	err := harness.RunConcurrently(ctx, defaultCallers, f.executions, func(ctx context.Context, _, i int) (err error) {
		committers[i], err = newCommitter(ctx, full)
		return err
	})
	return operation{afterRound: f.verifyAndReset(), call: func(ctx context.Context, k int) error { return committers[k](ctx) }}, err
}

// callsByID returns an operation on stored executions, in which the given fields are set.
func (f fixture) callsByID(ctx context.Context, fields bson.M, call func(ctx context.Context, id string) error) (operation, error) {
	ids, err := f.insertExecutions(ctx)
	if err == nil && fields != nil {
		_, err = executionsOf(f.db).UpdateMany(ctx, bson.M{}, bson.M{"$set": fields})
	}
	return operation{call: func(ctx context.Context, k int) error { return call(ctx, ids[k]) }}, err
}

func (f fixture) insertExecutions(ctx context.Context) ([]string, error) {
	model, err := newTemplate(ctx, f.db, f.store, sample.Shape{})
	if err != nil {
		return nil, err
	}
	ids := newIDs(f.executions)
	return ids, insertAll(ctx, executionsOf(f.db), len(ids), func(k int) any { return model.withID(ids[k]) })
}

// fullHistory returns the fields of an execution whose deduplication window and trace are full.
func fullHistory() bson.M {
	return bson.M{"processed": newIDs(1000), "trace": slices.Repeat(bson.A{sample.TraceStep}, 200)}
}

func newIDs(n int) []string {
	ids := make([]string, n)
	for i := range ids {
		ids[i] = sample.NewID()
	}
	return ids
}

// verifyCommits returns an afterRound function that checks that each item raised a stored version by one.
// want is the sum of the versions before the first round.
func (f fixture) verifyCommits(want int) func(context.Context, int) error {
	return func(ctx context.Context, items int) error {
		want += items
		cursor, err := executionsOf(f.db).Aggregate(ctx, bson.A{bson.M{"$group": bson.M{"_id": nil, "sum": bson.M{"$sum": "$version"}}}})
		if err != nil {
			return err
		}
		var groups []struct{ Sum int }
		if err := cursor.All(ctx, &groups); err != nil || len(groups) == 0 {
			return expectCount("stored commits", 0, want, err)
		}
		return expectCount("stored commits", groups[0].Sum, want, nil)
	}
}

// verifyAndReset is like verifyCommits, and also empties the documents' arrays so that all rounds start alike.
func (f fixture) verifyAndReset() func(context.Context, int) error {
	verify := f.verifyCommits(f.executions)
	return func(ctx context.Context, items int) error {
		if err := verify(ctx, items); err != nil {
			return err
		}
		empty := bson.M{"outbox": bson.A{}, "spawns": bson.A{}, "trace": bson.A{}, "processed": bson.A{}}
		_, err := executionsOf(f.db).UpdateMany(ctx, bson.M{}, bson.M{"$set": empty})
		return err
	}
}
