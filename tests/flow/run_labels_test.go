package flow_test

import (
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func idsWithLabel(f *fixture, e *flow.Engine, key, value string) (ids []string) {
	f.t.Helper()
	page, err := e.Store().List(f.ctx(), mongostore.ListOptions{Labels: map[string]string{key: value}})
	require.NoError(f.t, err)
	for _, item := range page.Items {
		ids = append(ids, item.ID)
	}
	return ids
}

func numberedLabels(n int) map[string]string {
	labels := map[string]string{}
	for i := range n {
		labels[strconv.Itoa(i)] = "v"
	}
	return labels
}

func TestLabelsAreStoredAtStartAtSuspensionAndAtFinish(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerFunc(e, func(c *flow.Context) (int, error) {
			c.SetLabel("stage", "packing")
			_ = flow.Sleep(c, "pack", time.Hour)
			c.SetLabel("stage", "shipped")
			return 0, nil
		})
		labels := map[string]string{"customer": "ada", "stage": "new"}
		_, err := w.Start(t.Context(), "run", 0, flow.StartOptions{Labels: labels})
		require.NoError(t, err)
		_, err = w.Start(t.Context(), "run", 0, flow.StartOptions{Labels: map[string]string{"customer": "bob"}})
		require.NoError(t, err)
		require.Equal(t, []string{"run"}, idsWithLabel(f, e, "stage", "new"))

		f.drain(e)
		require.NoError(t, e.Signal(t.Context(), "run", "other", 1, ""))
		require.Equal(t, []string{"run"}, idsWithLabel(f, e, "stage", "packing"))
		require.Empty(t, idsWithLabel(f, e, "stage", "new"))

		f.clock.RunUntilIdle(t, e)
		require.Equal(t, map[string]string{"customer": "ada", "stage": "shipped"}, f.describe(e, "run").Summary.Labels())
		require.Equal(t, "new", labels["stage"], "the caller's map is not changed")
	})
}

func TestLabelsOfBranchesSurviveContinueAsNewAndTerminate(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, want := f.engine(flow.Options{}), numberedLabels(63)
		want[strings.Repeat("$.", 128)] = strings.Repeat("é", 512) // all three limits
		start(f, flow.Register(e, "job", func(c *flow.Context, keys []string) (int, error) {
			if len(keys) == 0 {
				return flow.WaitForSignal[int](c, "never", 0)
			}
			_ = flow.ForEach(c, keys, 8, func(c *flow.Context, _ int, key string) error { c.SetLabel(key, want[key]); return nil })
			return 0, flow.ContinueAsNew([]string{})
		}), "run", slices.Collect(maps.Keys(want)))
		f.drain(e)
		f.requireStatus(e, "run", "WAITING")
		require.NoError(t, e.Terminate(t.Context(), "run", ""))

		require.Equal(t, want, f.describe(e, "run").Summary.Labels())
	})
}

func TestBlockedReplayDoesNotSetLabelsBack(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			c.SetLabel("stage", "new")
			c.SetLabel("stage", "packing")
			return 0, flow.Sleep(c, "pack", time.Hour)
		})
		f.drain(e)
		f.clock.RunFor(t, time.Hour, deployFunc(f, func(c *flow.Context) (int, error) {
			c.SetLabel("stage", "new")
			panic("nil map")
		}))

		requireBlockedBy(f, e, "run", "nil map")
		require.Equal(t, []string{"run"}, idsWithLabel(f, e, "stage", "packing"))
	})
}

func TestLabelBeyondLimitsBlocksRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		set := func(labels map[string]string) func(*flow.Context) {
			return func(c *flow.Context) {
				for key, value := range labels {
					c.SetLabel(key, value)
				}
			}
		}
		requireEachBugBlocks(f, map[string]blockingBug{
			"empty key":  {"key must have 1 to 256 bytes", set(map[string]string{"": "v"})},
			"long key":   {"key must have 1 to 256 bytes", set(map[string]string{strings.Repeat("k", 257): "v"})},
			"long value": {"value must have 0 to 1024 bytes", set(map[string]string{"k": strings.Repeat("v", 1025)})},
			"NUL":        {"SetLabel", set(map[string]string{"k": "\x00"})},
			"too many":   {"at most 64 labels", set(numberedLabels(65))},
		})
	})
}
