package flow_test

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const explainedChunks = 1000

// appendChunks adds copies of a run's first chunk, which has one item, until it has explainedChunks.
func appendChunks(f *fixture, id string) {
	filter := bson.M{"_id.run": id, "_id.name": positionOf(f, id, 1)}
	first, err := f.client.Database(f.db).Collection("flow_checkpoints").FindOne(f.ctx(), filter).Raw()
	require.NoError(f.t, err)
	insertChunkCopies(f, first, 2, explainedChunks)
}

func insertChunkCopies(f *fixture, first bson.Raw, from, to int64) {
	id := first.Lookup("_id", "run")
	var copies []any
	base := first.Lookup("_id", "name").Int64() - 1
	for position := base + from; position <= base+to; position++ {
		key := bson.D{{Key: "gen", Value: first.Lookup("_id", "gen")}, {Key: "run", Value: id}, {Key: "name", Value: position}}
		copies = append(copies, bson.M{"_id": key, "nonce": bson.NewObjectID(), "at": first.Lookup("at"), "items": first.Lookup("items")})
	}
	_, err := f.client.Database(f.db).Collection("flow_checkpoints").InsertMany(f.ctx(), copies)
	require.NoError(f.t, err)
}

func TestStreamQueryCostIsProportionalToResult(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{Retention: time.Hour})
		if f.server.IsSharded() {
			require.NoError(t, e.Shard(t.Context()))
		}
		w := registerTwoParts(e)
		for i := range explainedRuns {
			start(f, w, fmt.Sprint(i), 0)
		}
		f.drain(e)
		appendChunks(f, "0")
		appendChunks(f, "1")

		q := checkpointQueries{f, e, rec}
		q.explainLatestItems()
		q.explainStreamStart()
		q.explainPoll()
		q.explainTrim()
	})
}

// requireCosts explains the recorded commands to a target, which may examine these numbers of documents.
func (q checkpointQueries) requireCosts(target string, documents ...int) {
	q.t.Helper()
	commands := commandsTo(q.rec, target)
	require.Len(q.t, commands, len(documents), target)
	for i, command := range commands {
		cost := q.requireCost(command, 1, documents[i])
		require.False(q.t, cost.Stages["SORT"] || cost.Stages["sort"], "%s", command)
	}
}

func (q checkpointQueries) explainLatestItems() {
	q.rec.Reset()
	d := q.describe(q.e, "0")
	require.Len(q.t, d.Checkpoints, 1)
	require.Len(q.t, d.Items, 100)
	q.requireCosts("find flow_checkpoints", 1, 25, 25, 25, 25)
}

func (q checkpointQueries) explainStreamStart() {
	q.rec.Reset()
	follow(q.fixture, q.e, "0", -300).take(1)
	q.requireCosts("find flow_checkpoints", 1, 1, 200)
	for _, awaitJournal := range commandsTo(q.rec, "update flow_checkpoints") {
		q.requireCost(awaitJournal, 1, 1)
	}
}

func (q checkpointQueries) explainPoll() {
	q.explainPollOf(explainedChunks, "0", "1")
	start(q.fixture, registerTwoParts(q.engine(flow.Options{})), "without a log", 0)
	q.explainPollOf(0, "without a log")
}

// explainPollOf explains the two collections separately, because a router reports no totals for a union.
func (q checkpointQueries) explainPollOf(after int64, ids ...string) {
	ctx, cancel := context.WithCancel(q.ctx())
	defer cancel()
	q.rec.Reset()
	for _, id := range ids {
		readInBackground(ctx, q.e, id, positionOf(q.fixture, id, after))
	}
	var poll, runs bson.Raw
	pollUntil(q.fixture, "the readers share a poll", func() bool {
		return slices.ContainsFunc(commandsTo(q.rec, "aggregate flow_checkpoints"), func(command bson.Raw) bool {
			poll, runs = command, command.Lookup("pipeline", "1", "$unionWith", "pipeline", "0", "$match").Document()
			return strings.Contains(runs.String(), strconv.Quote(ids[0])) && strings.Contains(runs.String(), strconv.Quote(ids[len(ids)-1]))
		})
	})
	find := func(collection string, filter any, more ...bson.E) bson.Raw {
		return rawbson.MustMarshal(append(bson.D{{Key: "find", Value: collection}, {Key: "filter", Value: filter}}, more...))
	}
	q.requireCost(find("flow_checkpoints", poll.Lookup("pipeline", "0", "$match"), bson.E{Key: "hint", Value: poll.Lookup("hint")}), 2, 0)
	q.requireCost(find("flow_executions", runs), 2, 2)
}

func (q checkpointQueries) explainTrim() {
	filter := bson.M{"_id.run": "0", "_id.name": positionOf(q.fixture, "0", 1)}
	first, err := q.client.Database(q.db).Collection("flow_checkpoints").FindOne(q.ctx(), filter).Raw()
	require.NoError(q.t, err)
	q.clock.Advance(2 * time.Hour)
	q.rec.Reset()
	q.drain(q.e)
	require.Equal(q.t, 1, countChunks(q.fixture, "0"))
	insertChunkCopies(q.fixture, first, 1, explainedChunks-1) // so that the explained commands have work to do

	isOfRun := func(path ...string) func(bson.Raw) bool {
		return func(command bson.Raw) bool { return rawbson.String(command.Lookup(path...)) == "0" }
	}
	finds, deletes := commandsTo(q.rec, "find flow_checkpoints"), commandsTo(q.rec, "delete flow_checkpoints")
	q.requireCost(finds[slices.IndexFunc(finds, isOfRun("filter", "_id.run"))], 1, 200)
	firstDelete := deletes[slices.IndexFunc(deletes, isOfRun("deletes", "0", "q", "_id.run"))]
	require.EqualValues(q.t, 199, q.requireCost(firstDelete, 1, 199).DocsExamined)
}
