package monitortest

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// BadDeploy is the workflow "order", which reserves, charges and ships. Until IsFixed is set, shipping fails and the charge is refunded.
type BadDeploy struct {
	IsFixed          atomic.Bool
	Charges, Refunds atomic.Int64

	engine *flow.Engine
	order  *flow.Workflow[string, any]
}

// Declined is the input of an order that fails before its charge, and so can be resumed.
const Declined = "declined"

// NewBadDeploy registers the workflow.
func NewBadDeploy(e *flow.Engine) *BadDeploy {
	d := &BadDeploy{engine: e}
	charge := flow.RegisterAction(e, "charge",
		func(context.Context, string) (int64, error) { return d.Charges.Add(1), nil },
		func(context.Context, string, int64) error { d.Refunds.Add(1); return nil })
	d.order = flow.Register(e, "order", func(c *flow.Context, in string) (any, error) {
		if err := flow.Do(c, "reserve", d.failUntilFixed(in == Declined, "card declined")); err != nil {
			return nil, err
		}
		if _, err := charge.Do(c, "charge", in); err != nil {
			return nil, err
		}
		return nil, flow.Do(c, "ship", d.failUntilFixed(true, "no carrier for "+in))
	})
	return d
}

func (d *BadDeploy) failUntilFixed(fails bool, text string) func(context.Context) error {
	return func(context.Context) error {
		if fails && !d.IsFixed.Load() {
			return mongostore.Permanent(errors.New(text))
		}
		return nil
	}
}

// Order executes the runs name-1 to name-n. If name is Declined, so is their input.
func (d *BadDeploy) Order(t testing.TB, name string, n int) {
	t.Helper()
	for i := range n {
		id := fmt.Sprint(name, "-", i+1)
		in := id
		if name == Declined {
			in = Declined
		}
		_, err := d.order.Start(t.Context(), id, in)
		require.NoError(t, err)
	}
	_, err := d.engine.Drain(t.Context())
	require.NoError(t, err)
}

// StartFamilies executes the runs trip-1 to trip-n. Each waits for its child, such as trip-1/hotel, whose function is child.
func StartFamilies(t testing.TB, e *flow.Engine, n int, child func(*flow.Context, any) (any, error)) {
	t.Helper()
	hotel := flow.Register(e, "hotel", child)
	trip := flow.Register(e, "trip", func(c *flow.Context, _ any) (any, error) { return flow.RunChild(c, hotel, c.ChildID("hotel"), nil) })
	for i := range n {
		_, err := trip.Start(t.Context(), fmt.Sprint("trip-", i+1), nil)
		require.NoError(t, err)
	}
	_, err := e.Drain(t.Context())
	require.NoError(t, err)
}

// WaitForever is a workflow that waits for a signal that no test sends.
func WaitForever(c *flow.Context, _ any) (any, error) { return flow.WaitForSignal[any](c, "never", 0) }
