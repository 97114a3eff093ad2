package runquery_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

// fixture is a queue on a fake clock, whose commands are recorded.
type fixture struct {
	*runquery.Queue
	t      *testing.T
	e      *flow.Engine
	db     *mongo.Database
	clock  *mongostoretest.Clock
	sent   mongotest.Commands
	shards int
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	t.Parallel()
	f := &fixture{t: t, clock: new(mongostoretest.Clock), shards: 1}
	var server *mongotest.Server
	if mongotest.WantsSharded() {
		server, f.shards = mongotest.Sharded(t), 2
	} else {
		server = mongotest.Standalone(t)
	}
	client, name := server.Database(t)
	f.db = client.Database(name)
	cfg := mongostore.Config{Database: name, Clock: f.clock}
	store := storetest.New(t, server.Client(t, options.Client().SetMonitor(f.sent.Monitor())), cfg)
	t.Cleanup(func() { require.NoError(t, store.Close(context.Background())) })
	f.e = storetest.NewEngine(t, store, flow.Options{})
	require.NoError(t, f.e.Setup(t.Context()))
	if server.IsSharded() {
		require.NoError(t, f.e.Shard(t.Context()))
	}
	f.Queue = runquery.Open(f.e.Store())
	return f
}

// storedRun describes a document. Without a Kind, it lacks the field "run", as older runs do.
type storedRun struct {
	runquery.Field
	id, workflow, status, parent string
	outcome                      string
	labels                       map[string]string
	finishedAt                   time.Time
}

func (f *fixture) insert(runs ...storedRun) {
	f.t.Helper()
	var docs []bson.M
	for _, r := range runs {
		doc := bson.M{
			"_id": r.id, "version": 1, "data": "{}", "definition_id": r.workflow, "status": r.status, "parent_id": nil,
			"updated_at": document.Seconds(f.clock.Now()),
		}
		if r.Version = 1; r.Kind != "" {
			doc["run"] = bson.Raw(r.Encode())
		}
		if r.outcome != "" {
			doc["outcome"] = r.outcome
		}
		if r.parent != "" {
			doc["parent_id"] = r.parent
		}
		if len(r.labels) > 0 {
			doc["labels"] = document.EncodeLabels(r.labels)
		}
		if !r.finishedAt.IsZero() {
			doc["finished_at"] = document.Seconds(r.finishedAt)
		}
		docs = append(docs, doc)
	}
	_, err := f.db.Collection("flow_executions").InsertMany(f.t.Context(), docs)
	require.NoError(f.t, err)
}

func (f *fixture) dropRunIndexes() {
	f.t.Helper()
	for _, name := range []string{"run_started", "run_labels", "run_failing"} {
		require.NoError(f.t, f.db.Collection("flow_executions").Indexes().DropOne(f.t.Context(), name))
	}
}

// requireCost explains the reads that were sent since the last call. maxDocuments applies to each command and shard. A merge of
// index ranges may read two more keys for each of 200 ranges.
func (f *fixture) requireCost(maxDocuments int) {
	f.t.Helper()
	commands := f.sent.Commands()
	require.NotEmpty(f.t, commands)
	for _, c := range commands {
		if c.Name != "find" && c.Name != "aggregate" {
			continue
		}
		cost := mongotest.Explain(f.t, f.db, c.Body)
		what := fmt.Sprintf("%.900s: %+v", c.Body, cost)
		require.False(f.t, cost.CollectionScan() || cost.Stages["SORT"], what)
		require.LessOrEqual(f.t, int(cost.DocsExamined), f.shards*maxDocuments, what)
		require.LessOrEqual(f.t, int(cost.KeysExamined), f.shards*(maxDocuments+400), what)
	}
	f.sent.Reset()
}

func idsOf(rows []runquery.Row) (ids []string) {
	for _, r := range rows {
		ids = append(ids, r.ID)
	}
	return ids
}
