package flow_test

import (
	"context"
	"fmt"
	"time"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func ExampleEngine_AcceptDifferences() {
	ctx := context.Background()
	tb, done := mongotest.NewExampleTB()
	defer done()
	db := exampleDatabase(tb)

	// The newer code stores a step.
	newer := newExampleEngine(tb, db, nil) // a real program calls mongostore.Connect and flow.New
	order := flow.Register(newer, "order", func(c *flow.Context, _ int) (string, error) {
		err := flow.Do(c, "check fraud", func(context.Context) error { return nil })
		if err != nil {
			return "", err
		}
		return flow.WaitForSignal[string](c, "shipped", 0)
	})
	run, err := order.Start(ctx, "order-1", 1200)
	exampleCheck(err)
	_, err = newer.Drain(ctx)
	exampleCheck(err)

	// After a rollback, the older code misses that step, which blocks the run.
	e := newExampleEngine(tb, db, nil)
	flow.Register(e, "order", func(c *flow.Context, _ int) (string, error) { return flow.WaitForSignal[string](c, "shipped", 0) })
	exampleCheck(e.Signal(ctx, "order-1", "shipped", "parcel-7", ""))
	_, err = e.Drain(ctx)
	exampleCheck(err)

	d, err := e.Describe(ctx, "order-1")
	exampleCheck(err)
	for _, difference := range d.Differences {
		fmt.Println("missed:", difference.Call)
	}
	exampleCheck(e.AcceptDifferences(ctx, "order-1", d.Differences))

	_, err = e.Drain(ctx)
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output:
	// missed: step check fraud
	// parcel-7 <nil>
}

func ExampleEngine_SupplySignal() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock() // a real program calls mongostore.Connect and flow.New
	defer done()

	order := flow.Register(e, "order", func(c *flow.Context, _ int) (string, error) {
		return flow.WaitForSignal[string](c, "shipped", time.Hour)
	})
	run, err := order.Start(ctx, "order-1", 1200)
	exampleCheck(err)
	exampleCheck(e.Signal(ctx, "order-1", "shippd", "parcel-7", ""))
	_, err = e.Drain(ctx)
	exampleCheck(err)
	clock.Advance(2 * time.Hour)
	_, err = e.Drain(ctx) // the misspelt signal holds the wait
	exampleCheck(err)

	exampleCheck(e.SupplySignal(ctx, "order-1", "shipped", "parcel-7", "support-1"))

	_, err = e.Drain(ctx)
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output: parcel-7 <nil>
}
