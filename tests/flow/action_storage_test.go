package flow_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func countWriteCommands(rec *mongotest.Commands) (writes int) {
	for _, command := range rec.Commands() {
		name, collection, _ := strings.Cut(commandTarget(command.Body), " ")
		isOfRun := collection == "flow_executions" || collection == "flow_checkpoints"
		if isOfRun && slices.Contains([]string{"insert", "update", "findAndModify", "delete"}, name) {
			writes++
		}
	}
	return writes
}

func TestOrderSagaSendsAtMost13Writes(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, status := range []string{"DONE", "CANCELLED"} {
		t.Run(status, func(t *testing.T) {
			withSaga(t, func(t *testing.T, s *saga) {
				e, rec := engineWithRecorder(s.fixture, flow.Options{LeaseFor: time.Hour})
				*internalsOf(e).TimeSlice = time.Hour
				s.deployOn(e, s.charge("a"), awaitParcel, keepActions, s.step("email"))
				s.drain(e)
				rec.Reset()

				start(s.fixture, s.w, "r", 0)
				if s.drain(e); status == "DONE" {
					s.signal("shipped")
				} else {
					s.cancel()
				}

				s.requireStatus(e, "r", status)
				t.Logf("%d writes", countWriteCommands(rec))
				require.LessOrEqual(t, countWriteCommands(rec), 13)
			})
		})
	}
}

func TestCostOfActionsInAMapIsLinear(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withSaga(t, func(t *testing.T, s *saga) {
		n := mongotest.EnvInt(t, "MONGOSTORE_TEST_ACTIONS", 1000)
		e, rec := engineWithRecorder(s.fixture, flow.Options{LeaseFor: time.Hour})
		*internalsOf(e).TimeSlice = time.Hour
		s.deployOn(e, func(c *flow.Context) error {
			_, err := flow.Map(c, "items", make([]int, n), 32, func(c *flow.Context, i, _ int) (int, error) { return 0, s.charge(fmt.Sprint(i))(c) })
			return err
		}, rejectOrder)
		start(s.fixture, s.w, "r", 0)

		_, err := e.Drain(t.Context())

		require.NoError(t, err)
		require.Len(t, s.effects.all(), 2*n)
		sent := 0
		for _, command := range rec.Commands() {
			sent += len(command.Body)
		}
		t.Logf("%d actions: %d commands, %d writes, %d bytes sent", n, len(rec.Commands()), countWriteCommands(rec), sent)
		require.LessOrEqual(t, countWriteCommands(rec), 3*n+10)
		require.Less(t, sent, 3000*n)
	})
}

func TestCodecCoversTheValuesOfActions(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		e := engineWithCodec(s.fixture, newSealingCodec(t, 1))
		s.deployOn(e, s.chargeAs("a", "secret 1"), keepActions, s.chargeAs("b", "secret 2"), awaitParcel)
		start(s.fixture, s.w, "r", 0)
		s.drain(e)
		s.cancel()

		s.requireOutcome("CANCELLED", "charge secret 1", "charge secret 2", "refund secret 2")
		require.NotContains(t, rawDatabaseContents(s.fixture), "secret")
		var input string
		require.NoError(t, s.describe(e, "r").Checkpoints[0].Decode(&input))
		require.Equal(t, "secret 1", input)
	})
}

// The documents of this test pin docs/storage-format.md. Never change them: every later release must continue this run.
func TestStoredRunContinuesToUndo(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		const snapshot = `{"id":"r","definition_id":"w","status":"RETRYING","version":3,"generation":"010000000000000000000000",
			"input":{"json":"0"},"undoing":{"valid_in":"010000000000000000000000","steps":["b","c"],"status":"FAILED","error":"no stock"}}`
		db := s.client.Database(s.db)
		run := bson.M{"_id": "r", "definition_id": "w", "version": 3, "data": snapshot, "timers": bson.M{"wake": 1.0}, "due_at": 1.0}
		_, err := db.Collection("flow_executions").InsertOne(s.ctx(), run)
		require.NoError(t, err)
		for i, cp := range []bson.M{
			{"name": "action a", "kind": "action", "action": "charge", "data": `"a"`},
			{"name": "step a", "kind": "result", "role": "action", "data": `"receipt for a"`},
			{"name": "keep a", "kind": "keep", "data": `["a"]`},
			{"name": "action b", "kind": "action", "action": "charge", "data": `"b"`},
			{"name": "action c", "kind": "action", "action": "charge", "data": `"c"`},
			{"name": "step c", "kind": "result", "role": "action", "data": `"receipt for c"`},
			{"name": "undo c", "kind": "result", "role": "undo"},
		} {
			cp["_id"] = bson.D{{Key: "gen", Value: bson.ObjectID{1}}, {Key: "run", Value: "r"}, {Key: "name", Value: cp["name"]}}
			cp["seq"] = i + 1
			delete(cp, "name")
			_, err := db.Collection("flow_checkpoints").InsertOne(s.ctx(), cp)
			require.NoError(t, err)
		}
		s.deploy()

		s.drain(s.e)

		s.requireOutcome("FAILED", "charge b", "refund b")
		s.requireActions("a kept", "b undone", "c undone")
		_, hasUndoKey := s.appliedKeys.Load("41c5aa5e7d7fdf1660e5849bbeeae763")
		require.True(t, hasUndoKey)
	})
}
