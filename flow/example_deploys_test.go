package flow_test

import (
	"context"
	"fmt"
	"strings"

	"github.com/execstore/mongostore/flow"
)

// A deploy renames a step that the run has executed. The engine blocks the run, instead of charging again.
func Example_wrongDeploy() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls flow.New(store, flow.Options{})
	defer done()

	stepName := "charge"
	order := flow.Register(e, "order", func(c *flow.Context, _ int) (string, error) {
		if err := flow.Do(c, stepName, func(context.Context) error { fmt.Println("charging"); return nil }); err != nil {
			return "", err
		}
		return flow.WaitForSignal[string](c, "shipped", 0)
	})
	_, err := order.Start(ctx, "order-1", 1200)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)

	stepName = "pay" // stands for a deploy
	exampleCheck(e.Signal(ctx, "order-1", "shipped", "parcel-7", ""))
	_, err = e.Drain(ctx)
	exampleCheck(err)
	d, err := e.Describe(ctx, "order-1")
	exampleCheck(err)
	cause, _, _ := strings.Cut(d.Pending[0].Error, "\n") // the next line has the remedy
	fmt.Println(d.Summary.Status, cause)
	// Output:
	// charging
	// RETRYING workflow "order" does not reach the stored call "step charge", but stops at the new call "step pay"
}

// A deploy renames the step "charge" to "pay". A run that has stored the old name keeps it, and so is not charged again.
func ExampleContext_HasCall() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	newName := "charge"
	order := flow.Register(e, "order", func(c *flow.Context, _ int) (string, error) {
		name := newName
		if c.HasCall("step charge") {
			name = "charge"
		}
		if err := flow.Do(c, name, func(context.Context) error { fmt.Println("executing", name); return nil }); err != nil {
			return "", err
		}
		return flow.WaitForSignal[string](c, "shipped", 0)
	})
	run, err := order.Start(ctx, "order-1", 1200)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)

	newName = "pay" // stands for a deploy
	exampleCheck(e.Signal(ctx, "order-1", "shipped", "parcel-7", ""))
	_, err = e.Drain(ctx)
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output:
	// executing charge
	// parcel-7 <nil>
}

// A deploy raises a price. The run that has paid the old price keeps it.
func ExampleAction_StoredInput() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	charge := flow.RegisterAction(e, "charge",
		func(_ context.Context, cents int) (string, error) { return fmt.Sprint("receipt for ", cents), nil },
		func(context.Context, int, string) error { return nil })
	currentPrice := 2000
	month := flow.Register(e, "month", func(c *flow.Context, _ int) (string, error) {
		price, hasBegun := charge.StoredInput(c, "fee")
		if !hasBegun {
			price = currentPrice
		}
		_, err := charge.Do(c, "fee", price)
		if err != nil {
			return "", err
		}
		unusedDays, err := flow.WaitForSignal[int](c, "stop", 0)
		return fmt.Sprint("credit ", price*unusedDays/20), err
	})
	run, err := month.Start(ctx, "customer-1", 0)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)

	currentPrice = 2500 // stands for a deploy
	exampleCheck(e.Signal(ctx, "customer-1", "stop", 10, ""))
	_, err = e.Drain(ctx)
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output: credit 1000 <nil>
}
