package flow_test

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/execstore/mongostore/flow"
)

// Both orders get a signal that they never read. The wait of the first times out. The second is blocked, because its signal may be a
// misspelt "shipped".
func ExampleContext_ExpectSignals() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock() // a real program calls flow.New(store, flow.Options{})
	defer done()

	order := flow.Register(e, "order", func(c *flow.Context, _ int) (string, error) {
		c.ExpectSignals("tracking")
		return flow.WaitForSignal[string](c, "shipped", 48*time.Hour)
	})
	for _, signal := range []string{"tracking", "shippd"} {
		id := "order with " + signal
		_, err := order.Start(ctx, id, 1200)
		exampleCheck(err)
		exampleCheck(e.Signal(ctx, id, signal, "parcel-7", ""))
		_, err = e.Drain(ctx) // a service calls e.Run instead
		exampleCheck(err)

		clock.Advance(48 * time.Hour)
		_, err = e.Drain(ctx)
		exampleCheck(err)
		d, err := e.Describe(ctx, id)
		exampleCheck(err)
		cause, _, _ := strings.Cut(d.Summary.Outcome, "\n") // the next line has the remedy
		fmt.Println(d.Summary.Status, cause)
	}
	// Output:
	// FAILED flow: timeout
	// RETRYING workflow "order" holds the wait "signal shipped#1", because the signal "shippd" is unexpected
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
