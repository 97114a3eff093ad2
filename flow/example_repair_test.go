package flow_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore/flow"
)

// The tax service has returned nonsense. Resume would keep that result, so the operator rewinds the run.
func ExampleEngine_Rewind() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	quotedTax := -1
	invoice := flow.Register(e, "invoice", func(c *flow.Context, net int) (int, error) {
		tax, err := flow.Step(c, "tax", func(context.Context) (int, error) { return quotedTax, nil })
		if tax < 0 {
			return 0, errors.New("the tax is negative")
		}
		return net + tax, err
	})
	run, err := invoice.Start(ctx, "invoice-1", 1000)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	_, err = run.Result(ctx)
	fmt.Println("failed:", err != nil)

	quotedTax = 190 // the service has recovered
	_, err = e.Store().Pause(ctx, "invoice-1")
	exampleCheck(err)
	exampleCheck(e.Rewind(ctx, "invoice-1", "step tax"))
	_, err = e.Store().Resume(ctx, "invoice-1")
	exampleCheck(err)

	_, err = e.Drain(ctx)
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output:
	// failed: true
	// 1190 <nil>
}

// A refund keeps failing. The operator makes it by hand, and stores the bank's reference as the step's result.
func ExampleEngine_ResolveStep() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	hourly := flow.StepOptions{Backoff: func(int) time.Duration { return time.Hour }}
	refund := flow.Register(e, "refund", func(c *flow.Context, _ int) (string, error) {
		return flow.Step(c, "refund", func(context.Context) (string, error) { return "", errors.New("the charge is disputed") }, hourly)
	})
	run, err := refund.Start(ctx, "refund-1", 1190)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)

	_, err = e.Store().Pause(ctx, "refund-1")
	exampleCheck(err)
	exampleCheck(e.ResolveStep(ctx, "refund-1", "step refund", "transfer-42", nil))
	_, err = e.Store().Resume(ctx, "refund-1")
	exampleCheck(err)

	_, err = e.Drain(ctx)
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output: transfer-42 <nil>
}
