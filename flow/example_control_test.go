package flow_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// The wait returns ErrCancelled. The function undoes the charge and returns that error, so the run is CANCELLED.
func ExampleEngine_Cancel() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	order := flow.Register(e, "order", func(c *flow.Context, cents int) (string, error) {
		charge := func(context.Context) error { fmt.Println("charging", cents); return nil }
		refund := func(context.Context) error { fmt.Println("refunding", cents); return nil }
		// With IgnoreCancel, a charge that has begun is retried until its outcome is known, and the refund
		// runs although the run is cancelled.
		payment := flow.StepOptions{IgnoreCancel: true}
		if err := flow.Do(c, "charge", charge, payment); err != nil {
			return "", err
		}
		parcel, err := flow.WaitForSignal[string](c, "shipped", 48*time.Hour)
		if err != nil { // cancelled or timed out
			return "", errors.Join(err, flow.Do(c, "refund", refund, payment))
		}
		return parcel, nil
	})

	run, err := order.Start(ctx, "order-1", 1200)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	exampleCheck(e.Cancel(ctx, "order-1"))
	_, err = e.Drain(ctx)
	exampleCheck(err)
	_, err = run.Result(ctx)
	fmt.Println("cancelled:", errors.Is(err, flow.ErrCancelled))
	// Output:
	// charging 1200
	// refunding 1200
	// cancelled: true
}

// Terminate ends a run without calling its function. Delete then frees the ID.
func ExampleEngine_Terminate() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	order := flow.Register(e, "order", func(c *flow.Context, _ string) (string, error) {
		return flow.WaitForSignal[string](c, "shipped", 0)
	})

	run, err := order.Start(ctx, "order-1", "a book")
	exampleCheck(err)
	exampleCheck(e.Terminate(ctx, "order-1", "placed by mistake"))
	_, err = run.Result(ctx)
	fmt.Println(err)

	exampleCheck(e.Delete(ctx, "order-1"))
	_, err = run.Result(ctx)
	fmt.Println("deleted:", errors.Is(err, mongostore.ErrNotFound))
	// Output:
	// flow: run "order-1" of workflow "order" failed: placed by mistake
	// deleted: true
}

// Resume reopens a FAILED run once the cause is fixed. Only the failed step runs again.
func ExampleEngine_Resume() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	isCardBlocked := true
	order := flow.Register(e, "order", func(c *flow.Context, item string) (string, error) {
		reserve := func(context.Context) error { fmt.Println("reserving", item); return nil }
		if err := flow.Do(c, "reserve", reserve); err != nil {
			return "", err
		}
		return flow.Step(c, "charge", func(context.Context) (string, error) {
			if isCardBlocked {
				return "", mongostore.Permanent(errors.New("card blocked"))
			}
			return "paid", nil
		})
	})

	run, err := order.Start(ctx, "order-1", "a book")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	_, err = run.Result(ctx)
	fmt.Println(err)

	isCardBlocked = false
	exampleCheck(e.Resume(ctx, "order-1"))
	_, err = e.Drain(ctx)
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output:
	// reserving a book
	// flow: run "order-1" of workflow "order" failed: flow: step "charge" failed: card blocked
	// paid <nil>
}

// Describe shows how far a run has come, and why it has not finished.
func ExampleEngine_Describe() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	order := flow.Register(e, "order", func(c *flow.Context, _ string) (string, error) {
		if _, err := flow.Step(c, "charge", func(context.Context) (int, error) { return 1200, nil }); err != nil {
			return "", err
		}
		return flow.Step(c, "ship", func(context.Context) (string, error) {
			return "", mongostore.RetryAfter(8*time.Hour, errors.New("the warehouse is closed"))
		})
	})
	_, err := order.Start(ctx, "order-1", "a book")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)

	d, err := e.Describe(ctx, "order-1")
	exampleCheck(err)
	fmt.Println(d.Summary.Status)
	for _, checkpoint := range d.Checkpoints {
		var cents int
		exampleCheck(checkpoint.Decode(&cents))
		fmt.Println(checkpoint.Name, "returned", cents)
	}
	for _, call := range d.Pending {
		fmt.Printf("%s failed in attempt %d: %s\n", call.Name, call.Attempts, call.Error)
	}
	// Output:
	// RETRYING
	// step charge returned 1200
	// step ship failed in attempt 1: the warehouse is closed
}
