package sharded_test

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// testFlowRepairs rewinds and resolves a run on each shard. Its child is on the other shard.
func testFlowRepairs(t *testing.T, f *flowFixture) {
	ctx, orders, naps := patientContext(t), 0, 0
	require.NoError(t, f.Shard(ctx))
	nap := f.registerNap(&naps)
	invoice := flow.Register(f.Engine, "invoice", func(c *flow.Context, child string) (int, error) {
		orderErr := flow.Do(c, "order", func(context.Context) error { orders++; return nil })
		tax, taxErr := flow.Step(c, "tax", func(ctx context.Context) (int, error) { return -1, flow.Emit(ctx, "nonsense") })
		_, err := flow.RunChild(c, nap, child, 0)
		return tax, errors.Join(orderErr, taxErr, err)
	})
	ids := [][]string{f.cluster.ValuesOn(f.db.Name(), "flow_executions", 0, 2), f.cluster.ValuesOn(f.db.Name(), "flow_executions", 1, 2)}
	for shard := range 2 {
		id, child := ids[shard][0], ids[1-shard][1]
		run, err := invoice.Start(ctx, id, child)
		require.NoError(t, err)
		f.clock.RunUntilIdle(t, f.Engine)
		_, err = f.Store().Pause(ctx, id)
		require.NoError(t, err)

		require.NoError(t, f.Rewind(ctx, id, "step tax"))
		for range 2 {
			f.requireOnlyShard(t, shard, func() { require.NoError(t, f.ResolveStep(ctx, id, "step tax", 19, nil)) })
		}

		_, err = f.Describe(ctx, child)
		require.ErrorIs(t, err, mongostore.ErrNotFound)
		for runID, want := range map[string]int{id: 2 + 4, child: 0} { // the period that the rewind has ended keeps its four
			stored, err := f.db.Collection("flow_checkpoints").CountDocuments(ctx, bson.M{"_id.run": runID, "items": nil})
			require.NoError(t, err)
			require.EqualValues(t, want, stored, runID)
		}
		_, err = f.Store().Resume(ctx, id)
		require.NoError(t, err)
		f.clock.RunUntilIdle(t, f.Engine)
		tax, err := run.Result(ctx)
		require.NoError(t, err)
		require.Equal(t, 19, tax)
	}
	require.Equal(t, 2, orders)
	require.Equal(t, 4, naps)
}
