package flow_test

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/execstore/mongostore/flow"
)

// A sender misspells a signal. The run is blocked instead of timing out, until an operator discards that signal.
func ExampleContext_GuardSignals() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock() // a real program calls flow.New(store, flow.Options{Strict: true})
	defer done()
	drain := func() { // a service calls e.Run instead
		_, err := e.Drain(ctx)
		exampleCheck(err)
	}

	order := flow.Register(e, "order", func(c *flow.Context, _ int) (string, error) {
		c.GuardSignals()
		return flow.WaitForSignal[string](c, "shipped", 48*time.Hour)
	})
	run, err := order.Start(ctx, "order-1", 1200)
	exampleCheck(err)
	drain()

	exampleCheck(e.Signal(ctx, "order-1", "shippd", "parcel-7", ""))
	clock.Advance(48 * time.Hour)
	drain()
	d, err := e.Describe(ctx, "order-1")
	exampleCheck(err)
	cause, _, _ := strings.Cut(d.Pending[0].Error, "\n") // the other line has the remedies
	fmt.Println(cause)

	exampleCheck(e.DiscardSignals(ctx, "order-1", "shippd"))
	drain()
	_, err = run.Result(ctx)
	fmt.Println(err)
	// Output:
	// workflow "order" holds the wait "signal shipped#1", because the signal "shippd" is unread
	// flow: run "order-1" of workflow "order" failed: flow: timeout
}

func ExampleEngine_DiscardSignals() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	order := flow.Register(e, "order", func(c *flow.Context, _ int) (string, error) {
		return flow.WaitForSignal[string](c, "shipped", 0)
	})
	_, err := order.Start(ctx, "order-1", 1200)
	exampleCheck(err)
	exampleCheck(e.Signal(ctx, "order-1", "shippd", "parcel-7", ""))

	exampleCheck(e.DiscardSignals(ctx, "order-1", "shippd"))

	d, err := e.Describe(ctx, "order-1")
	exampleCheck(err)
	fmt.Println(d.UnreadSignals, d.RejectedSignals[0].Name, d.RejectedSignals[0].Error)
	// Output: 0 shippd was discarded
}
