package flow_test

import (
	"context"
	"fmt"

	"github.com/execstore/mongostore/flow"
)

// The two lookups are harmless to repeat, so the run does not wait for each checkpoint. It waits for both before the charge.
func ExampleStepOptions_mayRepeatAfterCrash() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	repeatable := flow.StepOptions{MayRepeatAfterCrash: true}
	order := flow.Register(e, "order", func(c *flow.Context, _ string) (int, error) {
		price, err := flow.Step(c, "look up price", func(context.Context) (int, error) { return 1000, nil }, repeatable)
		if err != nil {
			return 0, err
		}
		tax, err := flow.Step(c, "look up tax", func(context.Context) (int, error) { return price / 5, nil }, repeatable)
		if err != nil {
			return 0, err
		}
		return price + tax, flow.Do(c, "charge", func(context.Context) error {
			fmt.Println("charging", price+tax) // no crash can change this amount any more
			return nil
		})
	})

	run, err := order.Start(ctx, "order-1", "a book")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output:
	// charging 1200
	// 1200 <nil>
}
