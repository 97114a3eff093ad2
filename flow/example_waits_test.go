package flow_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore/flow"
)

// A sleeping run holds no goroutine, and any process can continue it.
func ExampleSleep() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock() // a fake Config.Clock, so that the example does not wait
	defer done()

	trial := flow.Register(e, "trial", func(c *flow.Context, user string) (string, error) {
		if err := flow.Sleep(c, "trial period", 14*24*time.Hour); err != nil {
			return "", err
		}
		return "ended", flow.Do(c, "remind", func(context.Context) error {
			fmt.Println("reminding", user)
			return nil
		})
	})

	_, err := trial.Start(ctx, "trial-1", "ada")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	fmt.Println("two weeks pass")
	clock.Advance(14 * 24 * time.Hour)
	_, err = e.Drain(ctx)
	exampleCheck(err)
	// Output:
	// two weeks pass
	// reminding ada
}

// The first run gets its signal in time. The wait of the second returns ErrTimeout.
func ExampleWaitForSignal() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock() // a fake Config.Clock, so that the example does not wait
	defer done()

	expense := flow.Register(e, "expense", func(c *flow.Context, _ int) (string, error) {
		manager, err := flow.WaitForSignal[string](c, "approved", 72*time.Hour)
		if errors.Is(err, flow.ErrTimeout) {
			return "expired", nil
		}
		return "approved by " + manager, err
	})

	first, err := expense.Start(ctx, "expense-1", 1200)
	exampleCheck(err)
	second, err := expense.Start(ctx, "expense-2", 9900)
	exampleCheck(err)
	exampleCheck(e.Signal(ctx, "expense-1", "approved", "grace", "")) // without a key, a repeated call sends a second signal
	_, err = e.Drain(ctx)                                             // a service calls e.Run instead
	exampleCheck(err)
	clock.Advance(72 * time.Hour)
	_, err = e.Drain(ctx)
	exampleCheck(err)
	fmt.Println(first.Result(ctx))
	fmt.Println(second.Result(ctx))
	// Output:
	// approved by grace <nil>
	// expired <nil>
}

// Signals are stored until the run reads them. A key makes a repeated call harmless, such as that of a webhook.
func ExampleEngine_Signal() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	invoice := flow.Register(e, "invoice", func(c *flow.Context, due int) (payments []int, _ error) {
		for due > 0 {
			cents, err := flow.WaitForSignal[int](c, "payment", 0) // no timeout
			if err != nil {
				return nil, err
			}
			due -= cents
			payments = append(payments, cents)
		}
		return payments, nil
	})

	run, err := invoice.Start(ctx, "invoice-1", 1000)
	exampleCheck(err)
	exampleCheck(e.Signal(ctx, "invoice-1", "payment", 600, "transfer-1"))
	exampleCheck(e.Signal(ctx, "invoice-1", "payment", 600, "transfer-1")) // ignored
	exampleCheck(e.Signal(ctx, "invoice-1", "payment", 400, "transfer-2"))
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output: [600 400] <nil>
}
