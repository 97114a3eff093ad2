package flow_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// A subscription continues as new each month. Support can still see what it charged in the second month.
func ExampleEngine_DescribePeriod() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithPeriods(flow.Options{KeepPeriods: 12}) // a real program calls mongostore.Connect and flow.New
	defer done()

	const month = 30 * 24 * time.Hour
	subscription := flow.Register(e, "subscription", func(c *flow.Context, price int) (int, error) {
		if _, err := flow.Step(c, "charge", func(context.Context) (int, error) { return price, nil }); err != nil {
			return 0, err
		}
		if err := flow.Sleep(c, "month", month); err != nil {
			return 0, err
		}
		return 0, flow.ContinueAsNew(price + 100)
	})
	_, err := subscription.Start(ctx, "subscription-7", 900)
	exampleCheck(err)
	for range 3 {
		_, err = e.Drain(ctx) // a service calls e.Run instead
		exampleCheck(err)
		clock.Advance(month)
	}

	d, err := e.DescribePeriod(ctx, "subscription-7", 2)
	exampleCheck(err)
	for _, period := range d.EndedPeriods {
		fmt.Println("period", period.Number, "ended by", period.EndedBy, "on", period.EndedAt.Format(time.DateOnly))
	}
	var charged int
	exampleCheck(d.Checkpoints[0].Decode(&charged))
	fmt.Println("period", d.Period, "charged", charged, "on", d.Checkpoints[0].At.Format(time.DateOnly))
	// Output:
	// period 1 ended by ContinueAsNew on 2024-01-31
	// period 2 ended by ContinueAsNew on 2024-03-01
	// period 2 charged 1000 on 2024-01-31
}

// A customer asks why the second month has cost less than the plan. The period's input has the credit.
func ExampleDescription_DecodeInput() {
	ctx := context.Background()
	e, _, done := exampleEngineWithPeriods(flow.Options{KeepPeriods: 12}) // a real program calls mongostore.Connect and flow.New
	defer done()

	type account struct{ Month, Plan, Credit int }
	subscription := flow.Register(e, "subscription", func(c *flow.Context, in account) (int, error) {
		_, err := flow.Step(c, "charge", func(context.Context) (int, error) { return in.Plan - in.Credit, nil })
		if err != nil || in.Month == 3 {
			return 0, err
		}
		return 0, flow.ContinueAsNew(account{Month: in.Month + 1, Plan: in.Plan, Credit: 914})
	})
	_, err := subscription.Start(ctx, "subscription-7", account{Month: 1, Plan: 2000})
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)

	d, err := e.DescribePeriod(ctx, "subscription-7", 2)
	exampleCheck(err)
	var in account
	var charged int
	exampleCheck(d.DecodeInput(&in))
	exampleCheck(d.Checkpoints[0].Decode(&charged))
	fmt.Println("charged", charged, "for a plan of", in.Plan, "with a credit of", in.Credit)
	// Output: charged 1086 for a plan of 2000 with a credit of 914
}

// exampleEngineWithPeriods is like exampleEngineWithClock, with the given options.
func exampleEngineWithPeriods(opts flow.Options) (e *flow.Engine, clock *mongostoretest.Clock, done func()) {
	tb, done := mongotest.NewExampleTB()
	clock = new(mongostoretest.Clock)
	return newExampleEngineWith(tb, exampleDatabase(tb), clock, opts), clock, done
}

// A charge has timed out. The operator finds it at the bank by its idempotency key.
func ExampleDescription_IdempotencyKey() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	chargesByKey := map[string]int{} // the bank's records
	hourly := flow.StepOptions{Backoff: func(int) time.Duration { return time.Hour }}
	order := flow.Register(e, "order", func(c *flow.Context, amount int) (int, error) {
		return amount, flow.Do(c, "charge", func(ctx context.Context) error {
			chargesByKey[flow.IdempotencyKey(ctx)] = amount
			return errors.New("the bank has not replied")
		}, hourly)
	})
	_, err := order.Start(ctx, "order-7", 1190)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)

	d, err := e.Describe(ctx, "order-7")
	exampleCheck(err)
	for _, call := range d.Pending {
		fmt.Printf("%s: %s\n", call.Name, call.Error)
		fmt.Println("the bank has charged", chargesByKey[d.IdempotencyKey(call.Name)])
	}
	// Output:
	// step charge: the bank has not replied
	// the bank has charged 1190
}

// A customer's address is also in the order's child, which Delete would leave.
func ExampleEngine_Erase() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	receipt := flow.Register(e, "receipt", func(_ *flow.Context, address string) (string, error) { return "sent to " + address, nil })
	order := flow.Register(e, "order", func(c *flow.Context, address string) (string, error) {
		return flow.RunChild(c, receipt, c.RunID()+"/receipt", address)
	})
	_, err := order.Start(ctx, "order-7", "ada@example.com")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)

	runs, err := e.PreviewErase(ctx, "order-7")
	exampleCheck(err)
	for _, run := range runs {
		fmt.Println("will delete", run.ID)
	}
	exampleCheck(e.Erase(ctx, "order-7"))

	_, err = e.Describe(ctx, "order-7/receipt")
	fmt.Println("the child is gone:", errors.Is(err, mongostore.ErrNotFound))
	// Output:
	// will delete order-7
	// will delete order-7/receipt
	// the child is gone: true
}
