package monitor_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/monitortest"
)

// This test runs MongoDB's explain on every query of every page, with far more documents stored than a page
// counts. MONGOSTORE_TEST_STORED sets the number of documents (default 20,000).
func TestPageQueriesAreBounded(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	const counted = 1001
	var sent mongotest.Commands
	server := mongotest.ReplicaSet(t)
	_, database := server.Database(t)
	s := monitortest.SetUpShop(t, server.Client(t, options.Client().SetMonitor(sent.Monitor())), database)
	s.Fill(t)
	s.Emit(t, "many", "") // the parent of the backlog
	const searchedEvent = "searched"
	s.Publish(t, outbox.Message{ID: searchedEvent, Type: "many", Payload: 1, Handlers: []string{"many", "more"}})
	fillLargeBacklog(t, s)
	db := s.Client.Database(s.Database)
	pages := monitor.New(s.Store, monitor.Options{
		Authorize: monitortest.Operate, Outbox: s.Outbox, Payload: func(monitor.Payload) string { return "hidden" },
	})
	require.Equal(t, 200, monitortest.Get(t, pages, "/").Code) // the first request also checks the indexes
	addresses := append([]string{
		"/?page=executions&status=many", "/?page=executions&definition=many", "/?page=executions&label=owner%3Dbob", "/?page=executions&parent=many", "/?page=executions&prefix=x",
		"/?page=executions&status=many&definition=many&label=owner%3Dbob", "/?page=execution&id=x-0000001", "/?page=dead&id=order-1014",
		"/?page=deliveries&status=dead", "/?page=deliveries&status=waiting", "/?page=deliveries&handler=many", "/?page=deliveries&key=many", "/?page=deliveries&key=many&handler=many&status=waiting",
		"/?page=stuck&cause=no", "/?page=dead&cause=no", "/?page=failing&cause=no", "/?page=deliveries&status=dead&cause=no", "/?page=execution&id=many",
		"/?page=executions&status=many,+RUNNING", "/?page=executions&status=Many&definition=Many", "/?page=executions&prefix=+'x-1'&label=owner+%3D+bob",
		"/?page=executions&prefix=outbox:nobody:1", "/?page=deliveries&handler=+many&key='many'", "/?page=deliveries&handler=Many",
		"/?page=search&id=e-0000001", "/?page=search&id=mail:nothing", "/?page=search&id=" + searchedEvent,
	}, allPageURLs...)
	for _, address := range addresses {
		sent.Reset()
		began := time.Now()
		require.Equal(t, 200, monitortest.Get(t, pages, address).Code, address)
		took := time.Since(began)
		var keys, docs int64
		commands := sent.Commands()
		for _, c := range commands {
			if c.Name == "getMore" {
				continue
			}
			if from, _ := c.Body.Lookup(c.Name).StringValueOK(); from == "outbox_events" {
				require.Regexp(t, `id=|executions&prefix=[^&]*$`, address, "listings must not read payloads, unless they search for an ID")
			}
			cost := mongotest.Explain(t, db, c.Body)
			what := fmt.Sprintf("%s: %.500s: %+v", address, c.Body, cost)
			require.False(t, cost.CollectionScan(), what)
			require.False(t, cost.Stages["SORT"] || cost.Stages["$sort"], what)
			require.LessOrEqual(t, cost.KeysExamined, int64(counted+100), what)
			require.LessOrEqual(t, cost.DocsExamined, int64(counted), what)
			keys, docs = keys+cost.KeysExamined, docs+cost.DocsExamined
		}
		t.Logf("%-60s %3d commands, %5d keys, %5d documents, %s", address, len(commands), keys, docs, took.Round(time.Millisecond))
	}
}

// fillLargeBacklog stores many executions that are all due, stuck and identically labelled, and have a dead
// letter. It also stores as many finished or paused executions, and as many outbox deliveries, all with one key.
func fillLargeBacklog(t testing.TB, s *monitortest.Shop) {
	t.Helper()
	stored := mongotest.EnvInt(t, "MONGOSTORE_TEST_STORED", 20_000)
	now := float64(s.Clock.Now().Unix())
	at := s.Clock.Now()
	d := func(pairs ...any) (doc bson.D) {
		for i := 0; i < len(pairs); i += 2 {
			doc = append(doc, bson.E{Key: pairs[i].(string), Value: pairs[i+1]})
		}
		return doc
	}
	insert := func(collection string, made func(i int) bson.D) {
		for from := 0; from < stored; from += 10_000 {
			var docs []any
			for i := from; i < min(from+10_000, stored); i++ {
				docs = append(docs, made(i))
			}
			_, err := s.Client.Database(s.Database).Collection(collection).InsertMany(t.Context(), docs, options.InsertMany().SetOrdered(false))
			require.NoError(t, err)
		}
	}
	insert("executions", func(i int) bson.D {
		dead := d("kind", "outbox", "seq", 1, "entry", d("seq", 1, "event", "1"), "cause", "no", "attempts", 3, "at", now)
		return d("_id", fmt.Sprintf("x-%07d", i), "definition_id", "many", "version", 1, "data", "{}", "status", "many", "parent_id", "many", "labels", bson.A{"owner=bob"},
			"outbox", bson.A{d("seq", 1, "event", "1")}, "spawns", bson.A{}, "timers", bson.D{}, "due_at", now-float64(i%1000), "updated_at", now,
			"lease", d("until", now+60, "attempts", 3, "cause", "no", "stuck", now-60), "stuck_at", now-float64(i%1000), "dead", bson.A{dead}, "dead_at", now)
	})
	insert("executions", func(i int) bson.D { // finished or paused
		doc := d("_id", fmt.Sprintf("y-%07d", i), "version", 1, "data", "{}", "status", "DONE", "updated_at", now)
		if i%2 == 0 {
			return append(doc, d("finished_at", now-float64(i%1000))...)
		}
		return append(doc, d("paused_at", now, "due_at", document.PausedDueAt)...)
	})
	insert("outbox_deliveries", func(i int) bson.D {
		id := fmt.Sprintf("e-%07d", i)
		doc := d("_id", "many:"+id, "event_id", id, "type", "many", "handler", "many", "key", "many", "sequence", int64(i+1), "available_at", at, "attempts", int64(i%4/3))
		switch i % 4 {
		case 0:
			return append(doc, d("status", "waiting", "waiting_lane", "many:many")...)
		case 1:
			return append(doc, d("status", "dead", "finished_at", at, "last_error", "no")...)
		case 2:
			return append(doc, d("status", "completed", "finished_at", at)...)
		}
		return append(doc, d("status", "pending", "due_at", at, "stuck_at", at, "last_error", "no", "active_lane", fmt.Sprintf("many:%d", i))...)
	})
}
