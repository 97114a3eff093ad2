package compat

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// TestMixedVersionsCosts shares a limit with the last release that lacks Ticket.Cost. Each doOld also checks that it reports no damage.
func TestMixedVersionsCosts(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	program := b.program(t, lastReleaseWithoutCodes, limitsPeerPackage)
	t.Run("Unsplit", func(t *testing.T) {
		t.Parallel()
		testReleaseServesCosts(startSplitFleet(t, program))
	})
	t.Run("Split", func(t *testing.T) {
		t.Parallel()
		f := startSplitFleet(t, program)
		f.enqueue("busy-1")
		f.drainNew()
		f.requireStored("SPLIT", 1, 1)
		testReleaseServesCosts(f)
	})
}

// testReleaseServesCosts gives each ticket a cost that uses up the rate of two starts.
func testReleaseServesCosts(f *splitFleet) {
	for _, id := range []string{"spent-1", "spent-2", "spent-3", "spent-4"} {
		f.clock.Advance(time.Second)
		opts := flow.StartOptions{Ticket: flow.Ticket{Limit: "l", Key: "spent", Cost: 5}}
		require.NoError(f.t, f.current.StartWith(f.t.Context(), id, wf.NewScript(charge), opts))
	}
	f.doOld("drain")
	f.requireExecutedBy("old", "spent-1 charge", "spent-2 charge")
	f.requireQueued("spent-3", "spent-4")

	f.doOld("signal:spent-3")
	run, err := f.engine.Store().Inspect(f.t.Context(), "spent-3")
	require.NoError(f.t, err)
	require.EqualValues(f.t, 2, run.Summary.Version, "the release must have rewritten the run")
	require.Contains(f.t, string(run.Data), `"ticket":{"limit":"l","key":"spent","cost":5}`, "the run's later tickets need the cost too")
	f.clock.Advance(2 * keyQuota.Per)
	f.drainNew()
	f.requireExecutedBy("new", "spent-3 charge")
	f.doOld("drain") // the release respects the starts that a current engine has counted
	f.requireQueued("spent-4")

	f.clock.Advance(2 * keyQuota.Per)
	f.doOld("drain")
	f.requireExecutedBy("old", "spent-4 charge")
	requireEffectsOnce(f.t, f.current)
}
