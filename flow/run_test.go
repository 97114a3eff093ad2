package flow_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The documents below pin the stored format. Never change them: these stored runs must always continue.

const storedParent = `{"id":"order-1","definition_id":"order","status":"RETRYING","version":3,
	"generation":"659200800102030405060708","input":{"json":"21"},
	"calls":{"retry 1 ship":{"since":"2024-01-01T00:00:00Z","until":"2024-01-01T01:00:00Z","attempts":4,"error":"down","pending":true},
		"sleep rest":{"since":"2024-01-01T00:00:00Z","until":"2024-01-01T02:00:00Z"}},
	"resumes":{"ship":1},"wakeups":1,"labels":{"shop":"eu"},"carried":{"trace":"t1"},"last_signal":2,
	"signals":[{"number":1,"name":"note","payload":{"json":"\"first\""}},{"number":2,"name":"note","payload":{"json":"\"second\""}}]}`

const storedChild = `{"id":"pack-1","definition_id":"pack","parent_id":"order-1","status":"DONE","version":2,
	"generation":"659200800102030405060709","input":{"json":"21"},"result":{"json":"42"},
	"parent":{"generation":"659200800102030405060708","seq":5,"started_at":"2024-01-01T00:00:00Z"}}`

func (f *fixture) insertStoredRuns() {
	f.t.Helper()
	const now = 1704067200.0
	db := f.client.Database(f.db)
	_, err := db.Collection("flow_executions").InsertMany(f.ctx(), []bson.M{
		{"_id": "order-1", "definition_id": "order", "version": 3, "data": storedParent,
			"timers": bson.M{"wake": now + 3600}, "due_at": now + 3600},
		{"_id": "pack-1", "definition_id": "pack", "version": 2, "data": storedChild, "due_at": now,
			"outbox": bson.A{bson.M{"seq": 1, "target_id": "order-1", "event": `"notify"`}}},
	})
	require.NoError(f.t, err)
	generation, err := bson.ObjectIDFromHex("659200800102030405060708")
	require.NoError(f.t, err)
	for i, cp := range []bson.M{
		{"name": "step charge", "kind": "result", "data": `"receipt"`},
		{"name": "signal note#1", "kind": "signal", "data": `"first"`, "signal": int64(1)},
		{"name": "step ship", "kind": "error", "error": "no stock"},
		{"name": "start pack-1", "kind": "result"},
	} {
		cp["_id"] = bson.D{{Key: "gen", Value: generation}, {Key: "run", Value: "order-1"}, {Key: "name", Value: cp["name"]}}
		cp["attempts"], cp["at"], cp["seq"], cp["duration"] = int64(1), time.Unix(now, 0), int64(i+1), int64(0)
		delete(cp, "name")
		_, err := db.Collection("flow_checkpoints").InsertOne(f.ctx(), cp)
		require.NoError(f.t, err)
	}
}

func TestStoredRunsContinue(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.insertStoredRuns()
		var attempts []flow.StepInfo
		e := f.engine(flow.Options{Interceptor: func(ctx context.Context, step flow.StepInfo, next func(context.Context) error) error {
			attempts = append(attempts, step)
			return next(ctx)
		}})
		pack := flow.Register[int, int](e, "pack", nil)
		order := flow.Register(e, "order", func(c *flow.Context, in int) ([]any, error) {
			receipt, _ := flow.Step(c, "charge", func(context.Context) (string, error) { return "charged again", nil })
			first, _ := flow.WaitForSignal[string](c, "note", 0)
			var key string
			var packed int
			err := flow.Parallel(c, sleepFor("rest", 100*time.Hour), func(c *flow.Context) (err error) {
				key, err = flow.Step(c, "ship", func(ctx context.Context) (string, error) { return flow.IdempotencyKey(ctx), nil })
				return err
			}, func(c *flow.Context) (err error) {
				packed, err = flow.RunChild(c, pack, "pack-1", in)
				return err
			})
			second, _ := flow.WaitForSignal[string](c, "note", 0)
			return []any{in, receipt, first, key, packed, second}, err
		})

		f.clock.RunUntilIdle(t, e)

		require.Equal(t, []any{21.0, "receipt", "first", "61cad85b8c81fc993893f7528f141a44", 42.0, "second"}, result(f, order.Handle("order-1")))
		require.Equal(t, []flow.StepInfo{
			{RunID: "order-1", Workflow: "order", Step: "ship", Attempt: 5, Carried: map[string]string{"trace": "t1"}},
		}, attempts)
		page, err := e.Store().List(t.Context(), mongostore.ListOptions{Labels: map[string]string{"shop": "eu"}})
		require.NoError(t, err)
		require.Len(t, page.Items, 1)
		require.Equal(t, time.Date(2024, 1, 1, 2, 0, 0, 0, time.UTC), page.Items[0].FinishedAt)
	})
}

func TestDescribeReportsDamagedRunsAndCheckpoints(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.insertStoredRuns()
		db := f.client.Database(f.db)
		_, err := db.Collection("flow_checkpoints").UpdateMany(t.Context(), bson.M{"kind": "error"}, bson.M{"$set": bson.M{"kind": "unknown"}})
		require.NoError(t, err)
		_, err = db.Collection("flow_executions").UpdateByID(t.Context(), "pack-1", bson.M{"$set": bson.M{"data": `{"generation":1}`}})
		require.NoError(t, err)
		for _, id := range []string{"order-1", "pack-1"} {
			_, err := f.engine(flow.Options{}).Describe(t.Context(), id)
			require.ErrorIs(t, err, mongostore.ErrDamaged, id)
		}
	})
}

const storedLimit = `{"id":"l","definition_id":"limit","status":"BUSY","version":4,
	"declared":{"total":{"concurrency":1},"per_key":{"rate":1,"per":3600000000000}},"overrides":{"closed":{"concurrency":-1}},
	"holders":[{"ticket":"018cc251f400000000000100000000","run":"holder","key":"a","version":2}],
	"key_starts":{"a":[[1704067200000,1]]},"rounds":{"0":{"key":"b","newest":"018cc251f400000000000900000000"}}}`

// storedHolder has a slot, and sleeps for a minute.
const storedHolder = `{"id":"holder","definition_id":"job","status":"WAITING","version":2,
	"generation":"659200800102030405060708","input":{"json":"0"},
	"calls":{"sleep rest":{"since":"2024-01-01T00:00:00Z","until":"2024-01-01T00:01:00Z","pending":true}},
	"ticket":{"limit":"l","key":"a"},"tickets":[{"id":"018cc251f400000000000100000000","limit":"l","key":"a","state":"begun","rated":true}]}`

// storedQueuedRun has placeholders for the key, which is also the run's ID, and for the ticket's ID.
const storedQueuedRun = `{"id":"%[1]s","definition_id":"job","status":"WAITING","active_path":"limit l %[1]s","version":1,
	"generation":"659200800102030405060708","input":{"json":"0"},
	"ticket":{"limit":"l","key":"%[1]s"},"tickets":[{"id":"%[2]s","limit":"l","key":"%[1]s","state":"waiting"}]}`

func (f *fixture) insertStoredLimitAndItsRuns() {
	f.t.Helper()
	const wakeAt, held = 1704067260.0, "018cc251f400000000000100000000"
	runs := []bson.M{{
		"_id": "holder", "definition_id": "job", "status": "WAITING", "version": 2, "data": storedHolder,
		"timers": bson.M{"wake": wakeAt}, "due_at": wakeAt, "tickets": bson.M{"states": bson.M{held: "begun"}, "held": bson.A{"l"}, "own": held},
	}}
	for i, key := range []string{"a", "b", "c", "closed"} {
		id := fmt.Sprintf("018cc251f400%010x00000000", i+2)
		runs = append(runs, bson.M{
			"_id": key, "definition_id": "job", "status": "WAITING", "version": 1, "data": fmt.Sprintf(storedQueuedRun, key, id),
			"tickets": bson.M{
				"states": bson.M{id: "waiting"}, "own": id, "limit": "l", "priority": 0, "key": key, "first": id, "waiting": bson.A{id}, "count": 1,
			},
		})
	}
	db := f.client.Database(f.db)
	_, err := db.Collection("flow_executions").InsertMany(f.ctx(), runs)
	require.NoError(f.t, err)
	limit := bson.M{"_id": "l", "definition_id": "limit", "status": "BUSY", "version": 4, "data": storedLimit}
	_, err = db.Collection(limitsCollection).InsertOne(f.ctx(), limit)
	require.NoError(f.t, err)
	_, err = db.Collection("flow_counters").InsertOne(f.ctx(), bson.M{"_id": "limits", "since": f.clock.Now()})
	require.NoError(f.t, err)
}

func TestLimitContinuesFromItsStoredDocuments(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		f.insertStoredLimitAndItsRuns()
		var ends stepJournal
		e := f.engine(flow.Options{}) // so the stored quotas apply
		registerProcedure(e, "job", func(c *flow.Context) error {
			return errors.Join(flow.Sleep(c, "rest", time.Minute), ends.do(c, c.RunID()+f.clock.Now().Format(" 15:04")))
		})

		for _, d := range []time.Duration{0, time.Minute, time.Minute, time.Minute, 57 * time.Minute, time.Minute} {
			f.clock.Advance(d)
			f.drain(e)
		}

		require.Equal(t, []string{"holder 00:01", "c 00:02", "b 00:03", "a 01:01"}, ends.all())
		requireWaitsFor(f, e, "closed", "limit l closed")
	})
}
