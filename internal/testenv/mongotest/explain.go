package mongotest

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// ExplainTotals holds the cost of a command: its executionStats totals, summed over a pipeline, and its stage
// names.
type ExplainTotals struct {
	KeysExamined int64
	DocsExamined int64
	Returned     int64 // documents returned by the last stage; 0 for an update or a delete
	Stages       map[string]bool
}

// CollectionScan reports whether the plan scans a collection, in either the classic or the slot-based query
// engine.
func (t ExplainTotals) CollectionScan() bool { return t.Stages["COLLSCAN"] || t.Stages["scan"] }

// Explain explains a command captured by [Commands], with verbosity executionStats. The command must be a
// find, aggregate, count, distinct, findAndModify, or a single-statement update or delete. Explain never
// writes. It reads only totals and stage names, because the rest of the output is not stable.
func Explain(tb testing.TB, db *mongo.Database, command bson.Raw) ExplainTotals {
	tb.Helper()
	require.False(tb, strings.HasPrefix(db.Name(), pooledPrefix), "earlier tests influence the plans of an IndexedDatabase")
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	result, err := db.RunCommand(ctx, bson.D{
		{Key: "explain", Value: stripDriverFields(command)},
		{Key: "verbosity", Value: "executionStats"},
	}).Raw()
	require.NoError(tb, err, "explain %s", command)
	totals := ExplainTotals{Stages: map[string]bool{}}
	require.NoError(tb, totals.addResult(result), "explain %s", command)
	return totals
}

// stripDriverFields removes the fields that the driver adds to a command and that explain rejects.
func stripDriverFields(command bson.Raw) bson.D {
	var all, kept bson.D
	if err := bson.Unmarshal(command, &all); err != nil {
		return bson.D{{Key: "unreadable", Value: err.Error()}}
	}
	for _, e := range all {
		switch e.Key {
		case "lsid", "txnNumber", "autocommit", "startTransaction", "stmtId", "stmtIds",
			"$db", "$clusterTime", "$readPreference", "readConcern", "writeConcern", "apiVersion", "apiStrict", "ordered", "bypassEmptyTsReplacement":
		default:
			kept = append(kept, e)
		}
	}
	return kept
}

// addResult adds the totals of an explain result. They are in the top-level executionStats or, if the
// pipeline is not fully pushed down, in the $cursor stage and the stages after it.
func (t *ExplainTotals) addResult(result bson.Raw) error {
	if shards, ok := result.Lookup("shards").DocumentOK(); ok { // a pipeline behind a router
		results, err := shards.Values()
		for _, shard := range results {
			err = errors.Join(err, t.addResult(shard.Document()))
		}
		return err
	}
	if stats, ok := result.Lookup("executionStats").DocumentOK(); ok {
		t.addStats(stats)
		return nil
	}
	stages, ok := result.Lookup("stages").ArrayOK()
	if !ok {
		return fmt.Errorf("explain result has neither executionStats nor stages: %s", result)
	}
	return t.addPipeline(stages)
}

func (t *ExplainTotals) addPipeline(stages bson.RawArray) error {
	values, err := stages.Values()
	if err != nil {
		return err
	}
	for _, value := range values {
		stage := value.Document()
		first, err := stage.IndexErr(0)
		if err != nil {
			return err
		}
		t.Stages[first.Key()] = true
		if inner, ok := stage.Lookup(first.Key(), "pipeline").ArrayOK(); ok && first.Key() == "$unionWith" {
			if err := t.addPipeline(inner); err != nil {
				return err
			}
		}
		if stats, ok := stage.Lookup(first.Key(), "executionStats").DocumentOK(); ok { // $cursor
			t.addStats(stats)
		} else {
			t.addTotals(stage) // $lookup reports its totals at the top level of the stage
		}
		t.setReturned(stage)
	}
	return nil
}

func (t *ExplainTotals) addStats(stats bson.Raw) {
	t.addTotals(stats)
	t.setReturned(stats)
	if tree, ok := stats.Lookup("executionStages").DocumentOK(); ok {
		t.addStageNames(tree)
	}
}

// setReturned records the nReturned of a stage, overwriting that of earlier stages.
func (t *ExplainTotals) setReturned(doc bson.Raw) {
	if n, ok := doc.Lookup("nReturned").AsInt64OK(); ok {
		t.Returned = n
	}
}

func (t *ExplainTotals) addTotals(doc bson.Raw) {
	if n, ok := doc.Lookup("totalKeysExamined").AsInt64OK(); ok {
		t.KeysExamined += n
	}
	if n, ok := doc.Lookup("totalDocsExamined").AsInt64OK(); ok {
		t.DocsExamined += n
	}
}

// addStageNames records the name of every stage in a plan tree.
func (t *ExplainTotals) addStageNames(tree bson.Raw) {
	if name, ok := tree.Lookup("stage").StringValueOK(); ok {
		t.Stages[name] = true
	}
	elements, _ := tree.Elements()
	for _, e := range elements {
		switch e.Key() {
		case "inputStage", "outerStage", "innerStage", "thenStage", "elseStage":
			if inner, ok := e.Value().DocumentOK(); ok {
				t.addStageNames(inner)
			}
		case "inputStages":
			if list, ok := e.Value().ArrayOK(); ok {
				values, _ := list.Values()
				for _, v := range values {
					t.addStageNames(v.Document())
				}
			}
		}
	}
}
