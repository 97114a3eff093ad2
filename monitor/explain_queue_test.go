package monitor_test

import (
	"cmp"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

// maxDocumentsByPage does not depend on the number of runs. The overviews read the most, because no engine has tallied the runs.
var maxDocumentsByPage = map[string]int64{
	"page=all": 22_000, "page=overview": 22_000, "page=limits": 12_000, "page=search&id=nothing": 10,
	"page=stuck": 6000, "page=stuck&cause=503": 6000, "page=stuck&only=blocked": 6000, "page=stuck&only=retrying": 6000,
	"page=running": 2000, "page=paused": 2000, "page=dead": 2000, "page=finished": 200, "page=schedules": 200,
	"page=executions": 2000, "page=executions&status=FAILED": 2000, "page=executions&status=CANCELLED": 200,
	"page=executions&workflow=w3&status=WAITING,DONE": 2000, "page=executions&period=hour": 2000, "page=executions&prefix=x": 2000,
	"page=executions&label=owner%3Dbob": 4000, "page=executions&label=owner%3Dnobody": 200, "page=executions&parent=invoice-7": 2000,
	"page=executions&label=owner%3Dbob,size%3D1&status=RUNNING": 7000, "page=executions&until=2020-01-01": 200,
	"page=executions&status=WAITING&preview=cancel": 22_000, "page=executions&label=owner%3Dbob&preview=resume": 22_000,
	"page=execution&id=invoice-7": 8000, "page=execution&id=chat-1": 200, "page=execution&id=chat-1&view=stream": 200,
	"queue=imports&page=stuck": 6000, "queue=imports&page=dead": 2000, // these count the lists of the large queue too
}

// MONGOSTORE_TEST_STORED sets the number of runs.
func TestQueuePageQueriesAreBounded(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	plain, database := mongotest.ReplicaSet(t).Database(t)
	s := monitortest.SetUpSite(t, plain, database)
	s.FillProblems(t)
	db := s.Client.Database(s.Database)
	fillLargeQueues(t, db, s.Clock.Now())
	var sent mongotest.Commands
	client := mongotest.ReplicaSet(t).Client(t, options.Client().SetMonitor(sent.Monitor()))
	store, err := mongostore.New(client, mongostore.Config{Database: s.Database, Clock: s.Clock, OpTimeout: mongotest.Timeout})
	require.NoError(t, err)
	opts := allActions
	for _, e := range s.Engines() {
		observed, err := flow.New(store, flow.Options{Queue: e.Queue()})
		require.NoError(t, err)
		opts.Engines = append(opts.Engines, observed)
	}
	pages := monitor.New(store, opts)
	require.Equal(t, 200, monitortest.Get(t, pages, "/").Code) // the first request also checks the indexes
	for query, maxDocuments := range maxDocumentsByPage {
		address := map[string]string{"page=all": "/?", "page=search&id=nothing": "/?", "page=limits": "/?queue=imports&"}[query]
		if address == "" && !strings.HasPrefix(query, "queue=") {
			address = "/?queue=-&"
		}
		address = cmp.Or(address, "/?")
		sent.Reset()
		began := time.Now()
		require.Equal(t, 200, monitortest.Get(t, pages, address+query).Code, query)
		took, commands := time.Since(began), sent.Commands()
		var keys, docs int64
		for _, c := range commands {
			// The default queue has no index of tickets, so the server rejects that hint.
			_, err := c.Body.LookupErr("hint", "tickets.limit")
			isRejected := err == nil && c.Body.Lookup("find").String() == `"flow_executions"`
			if !isRejected && (c.Name == "find" || c.Name == "aggregate") {
				cost := mongotest.Explain(t, db, c.Body)
				require.False(t, cost.CollectionScan(), "%s: %.500s", query, c.Body)
				keys, docs = keys+cost.KeysExamined, docs+cost.DocsExamined
			}
		}
		t.Logf("%-60s %3d commands, %5d keys, %5d documents, %s", query, len(commands), keys, docs, took.Round(time.Millisecond))
		assert.LessOrEqual(t, docs, maxDocuments, query)
		assert.LessOrEqual(t, keys, 2*maxDocuments+1000, query)
	}
}

// fillLargeQueues stores runs of every kind in the default queue, and a tenth as many behind a limit of the queue "imports".
func fillLargeQueues(t *testing.T, db *mongo.Database, now time.Time) {
	t.Helper()
	stored := mongotest.EnvInt(t, "MONGOSTORE_TEST_STORED", 20_000)
	insert := func(collection string, n int, made func(i int) bson.M) {
		for from := 0; from < n; from += 10_000 {
			var docs []bson.M
			for i := from; i < min(from+10_000, n); i++ {
				docs = append(docs, made(i))
			}
			_, err := db.Collection(collection).InsertMany(t.Context(), docs)
			require.NoError(t, err)
		}
	}
	insert("flow_executions", stored, func(i int) bson.M { return newStoredRun(i, now) })
	insert("flow_imports_executions", stored/10, func(i int) bson.M {
		ticket := runformat.Ticket{Limit: "imports", Key: "acme"}
		issued := runformat.IssuedTicket{ID: bson.NewObjectIDFromTimestamp(now).Hex(), Ticket: ticket, State: runformat.TicketWaiting}
		doc := newStoredRun(10*i+3, now)
		doc["tickets"] = bson.Raw(limits.Field([]runformat.IssuedTicket{issued}))
		return doc
	})
}

// newStoredRun returns one of ten kinds of runs. All started in the last 12 hours.
func newStoredRun(i int, now time.Time) bson.M {
	at := now.Add(-time.Duration(i%43_200) * time.Second)
	seconds, field := document.Seconds(at), runquery.Field{Kind: runquery.KindTop, StartedAt: at, Version: 1}
	doc := bson.M{
		"_id": fmt.Sprintf("x-%07d", i), "definition_id": fmt.Sprint("w", i%7), "version": 1, "status": "WAITING", "parent_id": nil,
		"data": `{"id":"x","generation":"65920080aaaaaaaaaaaaaaaa","input":{}}`, "updated_at": seconds,
		"labels": bson.A{"owner=bob", fmt.Sprint("size=", i%2)},
	}
	switch i % 10 {
	case 0:
		doc["status"], doc["due_at"], doc["outbox"] = "RUNNING", seconds, bson.A{bson.M{"seq": i + 1, "event": `"wake"`}}
	case 1:
		field.Failure = &runquery.Failure{Failing: runformat.Failing{Call: "step s", Since: at, StuckAt: at}, Attempts: 9, Error: "503"}
		doc["status"], doc["outcome"] = "RETRYING", "503"
	case 2:
		doc["parent_id"], field.Kind = "invoice-7", runquery.KindChild
	case 3: // it waits for a signal
	case 4:
		doc["status"], doc["finished_at"] = "FAILED", seconds
	case 5:
		return doc // an older run, which lacks the field "run"
	case 6:
		doc["_id"] = runformat.ScheduledRunID("nightly", now.Add(-time.Duration(i)*time.Minute).UTC())
		fallthrough
	default:
		doc["status"], doc["finished_at"] = "DONE", seconds
	}
	doc["run"] = bson.Raw(field.Encode())
	return doc
}
