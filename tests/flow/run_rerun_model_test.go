package flow_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestSignalWithStartOutlastsTheCancellationOfARerunThatHasOldTickets(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	opts := flow.Options{Limits: map[string]flow.Limit{"runs": {Total: flow.Quota{Concurrency: 1}}}}
	f := newFixtureFor(t, mongotest.ReplicaSet(t), "flow with a limit for runs", opts)
	e, startOpts := f.engine(opts), flow.StartOptions{Ticket: flow.Ticket{Limit: "runs"}, Rerun: true}
	w := flow.Register(e, "reader", func(c *flow.Context, _ int) (int, error) { return flow.WaitForSignal[int](c, "event", 0) })
	_, err := w.Start(f.ctx(), "r", 0, startOpts)
	require.NoError(t, err)
	f.drain(e)
	require.NoError(t, e.Terminate(f.ctx(), "r", ""))
	_, err = w.Start(f.ctx(), "r", 0, startOpts)
	require.NoError(t, err)
	require.NoError(t, e.Cancel(f.ctx(), "r"))

	h, err := w.SignalWithStart(f.ctx(), "r", 0, "event", 7, "", startOpts)
	require.NoError(t, err)
	f.drain(e)

	require.Equal(t, 7, result(f, h))
}
