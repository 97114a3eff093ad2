package mongostoretest_test

import (
	"context"
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// saveWaitingRun starts the run "r" of w, sends it the named signals with the payload 7, and returns the path of its saved file.
func (d *deployment) saveWaitingRun(t *testing.T, w *flow.Workflow[int, int], signals ...string) string {
	t.Helper()
	_, err := w.Start(t.Context(), "r", 0)
	require.NoError(t, err)
	for _, name := range signals {
		require.NoError(t, d.Signal(t.Context(), "r", name, 7, ""))
	}
	d.clock.RunFor(t, time.Minute, d.Engine)
	path := filepath.Join(t.TempDir(), "runs.json")
	mongostoretest.SaveRuns(t, d.Engine, path)
	require.Empty(t, d.check(t, path))
	return path
}

// checkAfterDeploy returns the failures of CheckRuns for an engine with the workflow that register adds.
func (d *deployment) checkAfterDeploy(t *testing.T, path string, register func(*flow.Engine)) string {
	t.Helper()
	d.Engine = storetest.NewEngine(t, d.store, flow.Options{})
	register(d.Engine)
	return d.check(t, path)
}

func registerCharge(e *flow.Engine, price int, keepsStoredPrice bool) *flow.Workflow[int, int] {
	charge := flow.RegisterAction(e, "charge", func(context.Context, purchase) (int, error) { return 0, nil },
		func(context.Context, purchase, int) error { return nil })
	return flow.Register(e, "order", func(c *flow.Context, _ int) (int, error) {
		in := purchase{price}
		stored, hasBegun := charge.StoredInput(c, "charge")
		if hasBegun && keepsStoredPrice {
			in = stored
		}
		_, err := charge.Do(c, "charge", in)
		if err != nil {
			return 0, err
		}
		return flow.WaitForSignal[int](c, "shipped", 0)
	})
}

func TestCheckRunsFindsAnotherInputOfAnAction(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	d := newDeployment(t, nil, flow.Options{})
	path := d.saveWaitingRun(t, registerCharge(d.Engine, 100, false))

	output := d.checkAfterDeploy(t, path, func(e *flow.Engine) { registerCharge(e, 120, false) })

	require.Regexp(t, `passes another input to the stored call "action charge"\n.*StoredInput`, output)
	require.Empty(t, d.checkAfterDeploy(t, path, func(e *flow.Engine) { registerCharge(e, 120, true) }))
}

func registerPacking(e *flow.Engine, items ...string) *flow.Workflow[int, int] {
	return flow.Register(e, "order", func(c *flow.Context, _ int) (int, error) {
		err := flow.ForEach(c, items, 1, func(c *flow.Context, i int, _ string) error { return flow.Do(c, fmt.Sprint("pack ", i), succeed) })
		if err != nil {
			return 0, err
		}
		return flow.WaitForSignal[int](c, "shipped", 0)
	})
}

func TestCheckRunsFindsMovedItems(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	d := newDeployment(t, nil, flow.Options{})
	path := d.saveWaitingRun(t, registerPacking(d.Engine, "book", "lamp"))

	output := d.checkAfterDeploy(t, path, func(e *flow.Engine) { registerPacking(e, "lamp", "book") })

	require.Contains(t, output, `has changed the order of its items, so another item reaches the call "step pack 0"`)
}

func registerShipping[Parcel any](e *flow.Engine, expected ...string) *flow.Workflow[int, int] {
	return flow.Register(e, "order", func(c *flow.Context, _ int) (int, error) {
		c.ExpectSignals(expected...)
		_, err := flow.WaitForSignal[Parcel](c, "shipped", time.Hour)
		return 0, err
	})
}

func TestCheckRunsFindsAnUnexpectedSignal(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	d := newDeployment(t, nil, flow.Options{})
	path := d.saveWaitingRun(t, registerShipping[int](d.Engine, "viewed"), "viewed")

	output := d.checkAfterDeploy(t, path, func(e *flow.Engine) { registerShipping[int](e) })

	require.Contains(t, output, `holds the wait "signal shipped#1", because the signal "viewed" is unexpected`)
}

func TestCheckRunsFindsAnUnreadableSignal(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	d := newDeployment(t, nil, flow.Options{})
	d.saveWaitingRun(t, registerShipping[int](d.Engine))
	require.NoError(t, d.Signal(t.Context(), "r", "shipped", 7, ""))
	path := filepath.Join(t.TempDir(), "unread.json")
	mongostoretest.SaveRuns(t, d.Engine, path)
	require.Empty(t, d.check(t, path))

	output := d.checkAfterDeploy(t, path, func(e *flow.Engine) { registerShipping[string](e) })

	require.Contains(t, output, `holds the wait "signal shipped#1", because the signal "shipped" cannot be decoded into string`)
}
