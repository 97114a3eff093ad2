package flow_test

import (
	"context"
	"fmt"
	"strings"

	"github.com/execstore/mongostore/flow"
)

// A deploy renames a step that the run has executed. The engine blocks the run, instead of charging again.
func ExampleOptions_strict() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls flow.New(store, flow.Options{Strict: true})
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
	cause, _, _ := strings.Cut(d.Pending[0].Error, "\n") // the other lines have the remedies
	fmt.Println(d.Summary.Status, cause)
	// Output:
	// charging
	// RETRYING workflow "order" does not reach the stored call "step charge"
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
