package flow_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func repairStageInvoice(t *testing.T, e *flow.Engine) repairInvoice {
	r := repairDeployInvoice(t, e, new(repairServices))
	r.stage()
	return r
}

// repairReplaceTax repeats each call, as an operator would after a lost reply.
func repairReplaceTax(f *fixture, e *flow.Engine, tax any) {
	f.t.Helper()
	for range 2 {
		require.NoError(f.t, e.Rewind(f.ctx(), "r", "step tax"))
	}
	for range 2 {
		require.NoError(f.t, e.ResolveStep(f.ctx(), "r", "step tax", tax, nil))
	}
}

func repairWithRole(t *testing.T, f *fixture) {
	require.NoError(t, f.server.Client(t).Database(f.db).CreateCollection(f.ctx(), "flow_forbidden_executions"))
	r := repairStageInvoice(t, f.engine(flow.Options{}))
	repairReplaceTax(f, r.e, "19")
	r.finish("usage=bad", "tax=19", "print=good", "charge=good")
}

func TestCodecCoversRepairs(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		r := repairStageInvoice(t, engineWithCodec(f, newSealingCodec(t, 1)))

		repairReplaceTax(f, r.e, "secret")

		require.ErrorIs(t, r.e.ResolveStep(f.ctx(), "r", "step tax", "other", nil), mongostore.ErrConflict)
		r.finish("usage=bad", "tax=secret", "print=good", "charge=good")
		require.NotRegexp(t, "secret|usage=bad", rawDatabaseContents(f))
	})
}

func TestEncryptedRunIsRepairedWithPlainJSONAndNoKey(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		r := repairStageInvoice(t, engineWithCodec(f, newSealingCodec(t, 1)))

		repairReplaceTax(f, f.engine(flow.Options{}), json.RawMessage(`"typed"`))

		r.finish("usage=bad", "tax=typed", "print=good", "charge=good")
		require.Contains(t, rawDatabaseContents(f), `"typed"`)
	})
}

func TestRepairQueryCostIsProportionalToTheRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{})
		if f.server.IsSharded() {
			require.NoError(t, e.Shard(t.Context()))
		}
		child := registerShortJob(e)
		start(f, registerProcedure(e, "other parent", func(c *flow.Context) error {
			return flow.ForEach(c, make([]int, explainedRuns), explainedRuns, func(c *flow.Context, i, _ int) error {
				_, err := flow.RunChild(c, child, fmt.Sprint(i), 0)
				return err
			})
		}), "other", 0)
		repairStageInvoice(t, e)
		for _, offset := range []time.Duration{-time.Hour, 2 * time.Hour} {
			insertOrphanedCheckpoints(f, "r", f.clock.Now().Add(offset), 200)
		}
		restore := repairSaveDocuments(f)
		rec.Reset()

		repairReplaceTax(f, e, "19")

		restore() // so that the explained commands have work to do
		var explained []string
		for _, command := range rec.Commands() {
			target := commandTarget(command.Body)
			_, collection, _ := strings.Cut(target, " ")
			if documents := map[string]int{"flow_executions": 2, "flow_checkpoints": 5}[collection]; documents > 0 && command.Name != "insert" {
				for _, statement := range repairSplitDeletes(t, command.Body) {
					checkpointQueries{f, e, rec}.requireCost(statement, 1, documents)
				}
				explained = append(explained, target)
			}
		}
		for _, name := range []string{"find", "delete"} {
			require.Subset(t, explained, []string{name + " flow_executions", name + " flow_checkpoints", "update flow_executions"})
		}
	})
}

// repairSplitDeletes returns one command for each statement of a delete, because the server explains no batch.
func repairSplitDeletes(t *testing.T, command bson.Raw) (commands []bson.Raw) {
	deletes, ok := command.Lookup("deletes").ArrayOK()
	if !ok {
		return []bson.Raw{command}
	}
	statements, err := deletes.Values()
	require.NoError(t, err)
	for _, statement := range statements {
		single := bson.D{{Key: "delete", Value: command.Lookup("delete")}, {Key: "deletes", Value: bson.A{statement}}}
		commands = append(commands, rawbson.MustMarshal(single))
	}
	return commands
}

func repairSaveDocuments(f *fixture) (restore func()) {
	db, saved := f.client.Database(f.db), map[string]*[]bson.Raw{"flow_executions": {}, "flow_checkpoints": {}}
	for name, docs := range saved {
		cursor, err := db.Collection(name).Find(f.ctx(), bson.D{})
		require.NoError(f.t, err)
		require.NoError(f.t, cursor.All(f.ctx(), docs))
	}
	return func() {
		for name, docs := range saved {
			_, err := db.Collection(name).DeleteMany(f.ctx(), bson.D{})
			require.NoError(f.t, err)
			_, err = db.Collection(name).InsertMany(f.ctx(), *docs)
			require.NoError(f.t, err)
		}
	}
}
