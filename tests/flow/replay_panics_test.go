package flow_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

func TestDeferredCompensationDoesNotRunAfterPanic(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var parcels map[string]bool // nil until the fix
		e := f.engine(flow.Options{})
		order := flow.Register(e, "order", func(c *flow.Context, id string) (shipped bool, err error) {
			defer func() {
				if !shipped {
					err = flow.Do(c, "refund", func(context.Context) error { return nil })
				}
			}()
			parcels[id] = true
			return true, flow.Do(c, "ship", func(context.Context) error { return nil })
		})
		run := start(f, order, "order-1", "parcel-1")
		f.drain(e)
		f.requireStatus(e, "order-1", "RETRYING")
		require.Regexp(t, `^panic at replay_panics_test\.go:\d+`, f.describe(e, "order-1").Summary.Outcome)

		parcels = map[string]bool{}
		f.clock.RunUntilIdle(t, e)
		require.True(t, result(f, run))
		require.Equal(t, []string{"step ship: result"}, f.checkpoints(e, "order-1"))
	})
}
