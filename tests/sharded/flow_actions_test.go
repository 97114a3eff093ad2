package sharded_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
)

// tripEffects records the calls of an action's functions.
type tripEffects struct {
	mu    sync.Mutex
	byRun map[string][]string
}

func (e *tripEffects) add(run, effect string) (isFirst bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	isFirst = !slices.Contains(e.byRun[run], effect)
	e.byRun[run] = append(e.byRun[run], effect)
	return isFirst
}

// registerTrip registers a workflow that keeps a fee, books a hotel and a flight, and waits an hour for a signal. The first undo of the
// hotel fails, so that a later activation must continue from the stored decision.
func (f *flowFixture) registerTrip(effects *tripEffects) *flow.Workflow[int, int] {
	type booking struct{ Run, Item string }
	book := flow.RegisterAction(f.Engine, "book", func(_ context.Context, b booking) (string, error) {
		effects.add(b.Run, b.Item)
		return b.Item, nil
	}, func(_ context.Context, b booking, booked string) error {
		if effects.add(b.Run, "undo "+booked) && booked == "hotel" {
			return errors.New("503 Service Unavailable")
		}
		return nil
	}, flow.StepOptions{Backoff: func(int) time.Duration { return time.Hour }})
	return flow.Register(f.Engine, "trip", func(c *flow.Context, _ int) (int, error) {
		for _, item := range []string{"fee", "hotel", "flight"} {
			if _, err := book.Do(c, item, booking{c.RunID(), item}); err != nil {
				return 0, err
			}
			if item == "fee" {
				flow.Keep(c)
			}
		}
		return flow.WaitForSignal[int](c, "confirm", time.Hour)
	})
}

// testFlowActions ends a run in each way on each shard.
func testFlowActions(t *testing.T, f *flowFixture) {
	ctx, effects := patientContext(t), &tripEffects{byRun: map[string][]string{}}
	require.NoError(t, f.Shard(ctx))
	trip := f.registerTrip(effects)
	booked := []string{"fee", "hotel", "flight"}
	undone := slices.Concat(booked, []string{"undo flight", "undo hotel", "undo hotel"})
	cases := []struct {
		end           func(id string) error
		status, state string
		effects       []string
	}{
		{func(id string) error { return f.Signal(ctx, id, "confirm", 1, "") }, "DONE", "kept", booked},
		{func(id string) error { return f.Cancel(ctx, id) }, "CANCELLED", "undone", undone},
		{func(string) error { return nil }, "FAILED", "undone", undone}, // the wait times out
		{func(id string) error { return f.terminateOnOneShard(ctx, t, id) }, "FAILED", "open", booked},
	}
	var ids []string
	for shard := range 2 {
		ids = append(ids, f.cluster.ValuesOn(f.db.Name(), "flow_executions", shard, len(cases))...)
	}
	for _, id := range ids {
		_, err := trip.Start(ctx, id, 0)
		require.NoError(t, err)
	}
	f.clock.RunFor(t, time.Minute, f.Engine)
	for i, id := range ids {
		require.NoError(t, cases[i%len(cases)].end(id))
	}
	f.clock.RunUntilIdle(t, f.Engine)

	for i, id := range ids {
		want := cases[i%len(cases)]
		d, err := f.Describe(ctx, id)
		require.NoError(t, err)
		require.Equal(t, want.status, d.Summary.Status, id)
		require.Equal(t, want.effects, effects.byRun[id], id)
		require.Equal(t, []flow.ActionInfo{
			{Step: "fee", Action: "book", State: "kept"},
			{Step: "hotel", Action: "book", State: want.state}, {Step: "flight", Action: "book", State: want.state},
		}, d.Actions, id)
	}
	for shard := range 2 {
		checkpoints := f.cluster.Shard(shard).Client().Database(f.db.Name()).Collection("flow_checkpoints")
		records, err := checkpoints.CountDocuments(ctx, bson.M{"kind": "action"})
		require.NoError(t, err)
		require.EqualValues(t, len(cases)*len(booked), records, "shard %d", shard)
	}
}

// terminateOnOneShard terminates a run, and checks that each query for its open actions goes to one shard.
func (f *flowFixture) terminateOnOneShard(ctx context.Context, t *testing.T, id string) error {
	f.commands.Reset()
	err, queries := f.Terminate(ctx, id, ""), 0
	for _, c := range f.commands.Commands() {
		if collection, _ := c.Body.Lookup("find").StringValueOK(); collection == "flow_checkpoints" {
			require.Len(t, f.shardsOf(t, c.Body), 1, "%s", c.Body)
			queries++
		}
	}
	require.Positive(t, queries, "Terminate returned %v", err)
	return err
}
