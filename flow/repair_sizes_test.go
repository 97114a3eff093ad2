//go:build !race

// The race detector makes these tests take minutes. make test/large runs them without it.

package flow_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestRepairAfter10000Checkpoints(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const steps = 10_000
		e, rec := engineWithRecorder(f, flow.Options{})
		var executed []int
		run := start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (sum int, _ error) {
			for i := 1; i <= steps; i++ {
				n, _ := flow.Step(c, fmt.Sprint(i), func(context.Context) (int, error) { executed = append(executed, i); return 1, nil })
				sum += n
			}
			return sum, nil
		}), "r", 0)
		generation, err := bson.ObjectIDFromHex(fmt.Sprint(snapshotFields(f, e, "r")["generation"]))
		require.NoError(t, err)
		var checkpoints []bson.M
		for i := 1; i <= steps; i++ {
			id := bson.D{{Key: "gen", Value: generation}, {Key: "run", Value: "r"}, {Key: "name", Value: fmt.Sprint("step ", i)}}
			checkpoints = append(checkpoints, bson.M{"_id": id, "kind": "result", "data": "1", "seq": i})
		}
		_, err = f.client.Database(f.db).Collection("flow_checkpoints").InsertMany(f.ctx(), checkpoints)
		require.NoError(t, err)
		_, err = e.Store().Pause(f.ctx(), "r")
		require.NoError(t, err)
		rec.Reset()

		require.NoError(t, e.Rewind(f.ctx(), "r", "step 9998"))
		require.NoError(t, e.ResolveStep(f.ctx(), "r", "step 9998", 6, nil))

		require.Less(t, len(rec.Commands()), 100, "the copies must be batched")
		_, err = e.Store().Resume(f.ctx(), "r")
		require.NoError(t, err)
		f.drain(e)
		require.Equal(t, steps+5, result(f, run))
		require.Equal(t, []int{9999, 10_000}, executed)
		require.Equal(t, 2*steps, countStoredCheckpoints(f, "r"), "the ended period is kept")
	})
}

func TestFullRunIsRepairedUnlessItsSignalsDoNotFit(t *testing.T) {
	mongotest.SkipIfShort(t, "stores documents of 15 MiB")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		run := start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			tax, _ := flow.Step(c, "tax", func(context.Context) (int, error) { return -1, nil })
			_, err := flow.WaitForSignal[string](c, "go", 0)
			return tax, err
		}), "r", 0)
		require.NoError(t, e.Signal(f.ctx(), "r", "go", quotedJSON(1<<20), ""))
		f.drain(e)
		_, err := e.Store().Pause(f.ctx(), "r")
		require.NoError(t, err)
		patchSnapshot(f, e, "r", func(run map[string]any) { run["carried"] = map[string]any{"a": strings.Repeat("x", 29<<19)} })

		require.ErrorIs(t, e.Rewind(f.ctx(), "r", "step tax"), mongostore.ErrTooLarge)
		require.Equal(t, -1, result(f, run))

		require.NoError(t, e.Rewind(f.ctx(), "r", "step tax", "signal go#1"))
		require.NoError(t, e.ResolveStep(f.ctx(), "r", "step tax", 19, nil))
		_, err = e.Store().Resume(f.ctx(), "r")
		require.NoError(t, err)
		f.drain(e)
		require.Equal(t, 19, result(f, run))
	})
}
