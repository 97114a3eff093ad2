package flow_test

import (
	"context"
	"errors"
	"fmt"

	"github.com/execstore/mongostore/flow"
)

// A bug fails an order, which is refunded. After the fix, the order begins again, and still has its approval.
func ExampleEngine_Redo() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	bug := errors.New("no carrier")
	charge := flow.RegisterAction(e, "charge",
		func(_ context.Context, cents int) (string, error) {
			fmt.Println("charging", cents)
			return "receipt", nil
		},
		func(_ context.Context, cents int, _ string) error { fmt.Println("refunding", cents); return nil })
	order := flow.Register(e, "order", func(c *flow.Context, cents int) (string, error) {
		approver, err := flow.WaitForSignal[string](c, "approval", 0)
		if err != nil {
			return "", err
		}
		if _, err := charge.Do(c, "charge", cents); err != nil {
			return "", err
		}
		return "approved by " + approver, bug
	})
	run, err := order.Start(ctx, "order-7", 1900)
	exampleCheck(err)
	exampleCheck(e.Signal(ctx, "order-7", "approval", "Ada", ""))
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)

	bug = nil
	exampleCheck(e.Redo(ctx, "order-7"))
	_, err = e.Drain(ctx)
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output:
	// charging 1900
	// refunding 1900
	// charging 1900
	// approved by Ada <nil>
}
