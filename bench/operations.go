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
	if kind != "raw plain" && kind != "raw full" { // raw updates maintain no secondary indexes
		if f.store, err = revisions[strings.TrimSuffix(name, kind)](ctx, f.db, seqBlock); err != nil {
			return o, err
		}
	}
	o, err = f.operation(ctx, kind)
	o.name = name
	o.executions = executions
	return o, err
}

func (f fixture) operation(ctx context.Context, kind string) (operation, error) {
	switch kind {
	case "plain", "full", "block":
		return f.commits(ctx, kind != "plain", f.store.NewCommitter)
	case "raw plain", "raw full":
		return f.commits(ctx, kind == "raw full", f.newRawCommitter)
	case "load":
		return f.loads(ctx, f.store.Load)
	case "raw load":
		return f.loads(ctx, f.rawLoad())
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

// loads returns an operation on executions with long histories, which a load must not transfer.
func (f fixture) loads(ctx context.Context, load func(ctx context.Context, id string) error) (operation, error) {
	model, err := newTemplate(ctx, f.db, f.store, sample.Shape{})
	if err != nil {
		return operation{}, err
	}
	ids := newIDs(f.executions)
	err = insertAll(ctx, executionsOf(f.db), len(ids), func(k int) any { return model.withID(ids[k]) })
	if err != nil {
		return operation{}, err
	}
	history := bson.M{"processed": newIDs(1000), "trace": slices.Repeat(bson.A{sample.TraceStep}, 200)}
	_, err = executionsOf(f.db).UpdateMany(ctx, bson.M{}, bson.M{"$set": history})
	return operation{call: func(ctx context.Context, k int) error { return load(ctx, ids[k]) }}, err
}

func newIDs(n int) []string {
	ids := make([]string, n)
	for i := range ids {
		ids[i] = sample.NewID()
	}
	return ids
}

// verifyCommits returns an afterRound function that checks that each call raised a stored version by one.
func (f fixture) verifyCommits() func(context.Context, int) error {
	want := f.executions
	return func(ctx context.Context, calls int) error {
		want += calls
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
	verify := f.verifyCommits()
	return func(ctx context.Context, calls int) error {
		if err := verify(ctx, calls); err != nil {
			return err
		}
		empty := bson.M{"outbox": bson.A{}, "spawns": bson.A{}, "trace": bson.A{}, "processed": bson.A{}}
		_, err := executionsOf(f.db).UpdateMany(ctx, bson.M{}, bson.M{"$set": empty})
		return err
	}
}
