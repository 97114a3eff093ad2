// Package flow_test has the black-box tests of package flow. Read the test in this file first; main_test.go has the fixture.
// Most other files test the source file with which their names begin. A file whose name ends in _internal_test.go belongs to package
// flow, and needs no server.
package flow_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

// This test uses the main kinds of calls. Read it first.
func TestWorkflowContinuesOnAnotherEngine(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		charges := 0
		deploy := func() (*flow.Engine, *flow.Workflow[int, string]) {
			e := f.engine(flow.Options{})
			pack := flow.Register(e, "pack", func(_ *flow.Context, n int) (int, error) { return 2 * n, nil })
			return e, flow.Register(e, "order", func(c *flow.Context, amount int) (string, error) {
				err := flow.Do(c, "charge", func(context.Context) error {
					if charges++; charges == 1 {
						return errors.New("gateway unavailable")
					}
					return nil
				})
				if err != nil {
					return "", err
				}
				if _, err := flow.Transaction(c, "book", func(context.Context) (int, error) { return amount, nil }); err != nil {
					return "", err
				}
				err = flow.Parallel(c,
					func(c *flow.Context) error { _, err := flow.RunChild(c, pack, c.RunID()+"/pack", amount); return err },
					func(c *flow.Context) error { return flow.Sleep(c, "cooling off", time.Hour) },
				)
				if err != nil {
					return "", err
				}
				return flow.WaitForSignal[string](c, "shipped", 48*time.Hour)
			})
		}
		first, order := deploy()
		run := start(f, order, "order-1", 21)
		f.clock.RunFor(t, 2*time.Hour, first)
		f.requireStatus(first, "order-1", "WAITING")

		second, _ := deploy()
		require.NoError(t, second.Signal(t.Context(), "order-1", "shipped", "parcel-7", "webhook-1"))
		f.clock.RunUntilIdle(t, second)

		require.Equal(t, "parcel-7", result(f, run))
		require.Equal(t, 2, charges)
		require.Equal(t, []string{
			"step charge: result", "step book: result", "start order-1/pack: result", "child order-1/pack: result",
			"sleep cooling off: result", "signal shipped#1: signal",
		}, f.checkpoints(second, "order-1"))
	})
}
