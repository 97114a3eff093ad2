package sharded_test

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// testFlowRedo redoes a refunded run on each shard. Its child is on the other shard.
func testFlowRedo(t *testing.T, f *flowFixture) {
	ctx := patientContext(t)
	require.NoError(t, f.Shard(ctx))
	var effects []string
	var bug error
	charge := flow.RegisterAction(f.Engine, "charge",
		func(context.Context, int) (int, error) { effects = append(effects, "charge"); return 0, nil },
		func(context.Context, int, int) error { effects = append(effects, "refund"); return nil })
	pay := flow.Register(f.Engine, "pay", func(c *flow.Context, cents int) (int, error) {
		_, err := charge.Do(c, "charge", cents)
		return cents, errors.Join(err, bug)
	})
	order := flow.Register(f.Engine, "order", func(c *flow.Context, child string) (int, error) {
		cents, err := flow.WaitForSignal[int](c, "price", 0)
		if err != nil {
			return 0, err
		}
		return flow.RunChild(c, pay, child, cents)
	})
	ids := [][]string{f.cluster.ValuesOn(f.db.Name(), "flow_executions", 0, 2), f.cluster.ValuesOn(f.db.Name(), "flow_executions", 1, 2)}
	for shard := range 2 {
		id := ids[shard][0]
		effects = nil
		bug = errors.New("no carrier")
		run, err := order.SignalWithStart(ctx, id, ids[1-shard][1], "price", 19, "key")
		require.NoError(t, err)
		f.clock.RunUntilIdle(t, f.Engine)
		bug = nil

		require.NoError(t, f.Redo(ctx, id))

		require.ErrorIs(t, f.Redo(ctx, id), mongostore.ErrConflict)
		f.clock.RunUntilIdle(t, f.Engine)
		cents, err := run.Result(ctx)
		require.NoError(t, err)
		require.Equal(t, 19, cents)
		require.Equal(t, []string{"charge", "refund", "charge"}, effects)
	}
}
