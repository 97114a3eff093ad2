package sharded_test

import (
	"context"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

// testFlowPause pauses and resumes a workflow that has runs on each shard.
func testFlowPause(t *testing.T, f *flowFixture) {
	ctx := patientContext(t)
	require.NoError(t, f.Shard(ctx))
	var steps atomic.Int64
	ship := flow.Register(f.Engine, "ship", func(c *flow.Context, _ int) (int, error) {
		return 0, flow.Do(c, "book", func(context.Context) error {
			steps.Add(1)
			return nil
		})
	})
	_, err := f.PauseWorkflow(ctx, "ship", "")
	require.NoError(t, err)
	for shard := range 2 {
		for _, id := range f.cluster.ValuesOn(f.db.Name(), "flow_executions", shard, 3) {
			_, err := ship.Start(ctx, id, 0)
			require.NoError(t, err)
		}
	}
	f.clock.RunUntilIdle(t, f.Engine)
	require.Zero(t, steps.Load())
	stats, err := f.Store().Stats(ctx)
	require.NoError(t, err)
	require.Zero(t, stats.Due)

	wasPaused, err := f.ResumeWorkflow(ctx, "ship")
	require.NoError(t, err)
	require.True(t, wasPaused)
	f.clock.RunUntilIdle(t, f.Engine)
	require.EqualValues(t, 6, steps.Load())
}
