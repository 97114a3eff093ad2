package monitortest

import (
	"context"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

// FillRollback starts runs with the steps "fraud" and "mail", and blocks them with code that lacks both. They end as soon as they can
// continue. deploy sets the steps of the code.
func (r *Runs) FillRollback(t testing.TB, ids ...string) (deploy func(steps ...string)) {
	t.Helper()
	var deployed atomic.Pointer[[]string]
	deploy = func(steps ...string) { deployed.Store(&steps) }
	w := flow.Register(r.Engine, "order", func(c *flow.Context, _ any) (any, error) {
		for _, name := range *deployed.Load() {
			if err := flow.Do(c, name, func(context.Context) error { return nil }); err != nil {
				return nil, err
			}
		}
		return flow.WaitForSignal[any](c, "go", 0)
	})
	deploy("fraud", "mail")
	for _, id := range ids {
		_, err := w.Start(t.Context(), id, nil)
		require.NoError(t, err)
	}
	r.Drain(t)
	deploy()
	for _, id := range ids {
		require.NoError(t, r.Engine.Signal(t.Context(), id, "go", nil, ""))
	}
	r.Drain(t)
	return deploy
}
