package flow_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// A failed attempt is retried after a backoff, by default until it succeeds.
func ExampleStep() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock() // a fake Config.Clock, so that the example does not wait
	defer done()

	isUp := false // the state of another service
	quote := flow.Register(e, "quote", func(c *flow.Context, item string) (int, error) {
		return flow.Step(c, "fetch price", func(context.Context) (int, error) {
			if !isUp {
				isUp = true
				fmt.Println("no price for", item)
				return 0, errors.New("service unavailable")
			}
			return 1200, nil
		})
	})

	run, err := quote.Start(ctx, "quote-1", "a book")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	clock.Advance(time.Second) // past the first backoff
	_, err = e.Drain(ctx)
	exampleCheck(err)
	cents, err := run.Result(ctx)
	fmt.Println(cents, err)
	// Output:
	// no price for a book
	// 1200 <nil>
}

// An error wrapped by mongostore.Permanent is not retried. The function returns it here, so the run is FAILED.
func ExampleStep_permanentError() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	order := flow.Register(e, "order", func(c *flow.Context, _ int) (string, error) {
		return flow.Step(c, "charge", func(context.Context) (string, error) {
			return "", mongostore.Permanent(errors.New("card declined"))
		})
	})

	run, err := order.Start(ctx, "order-1", 1200)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	_, err = run.Result(ctx)
	if failed, ok := errors.AsType[*flow.WorkflowError](err); ok {
		fmt.Println(failed.Message)
	}
	// Output: flow: step "charge" failed: card declined
}

// After MaxAttempts the step returns a *StepError, and the function can fall back on another result.
func ExampleStepOptions() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock() // a fake Config.Clock, so that the example does not wait
	defer done()

	quote := flow.Register(e, "quote", func(c *flow.Context, listPrice int) (int, error) {
		price, err := flow.Step(c, "fetch price", func(context.Context) (int, error) {
			return 0, errors.New("service unavailable")
		}, flow.StepOptions{MaxAttempts: 2})
		if failed, ok := errors.AsType[*flow.StepError](err); ok {
			fmt.Println(failed.Message, "after", failed.Attempts, "attempts")
			return listPrice, nil
		}
		return price, err
	})

	run, err := quote.Start(ctx, "quote-1", 1500)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	clock.Advance(time.Second) // past the first backoff
	_, err = e.Drain(ctx)
	exampleCheck(err)
	cents, err := run.Result(ctx)
	fmt.Println(cents, err)
	// Output:
	// service unavailable after 2 attempts
	// 1500 <nil>
}

// The bank's first reply is lost, so the step runs twice. Both attempts send the same key, and the bank charges once.
func ExampleIdempotencyKey() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock() // a fake Config.Clock, so that the example does not wait
	defer done()

	charges := map[string]int{} // the bank's records, by key
	bank := func(key string, cents int) error {
		if _, isRepeat := charges[key]; isRepeat {
			fmt.Println("already charged")
			return nil
		}
		charges[key] = cents
		fmt.Println("charged", cents)
		return errors.New("connection reset")
	}
	order := flow.Register(e, "order", func(c *flow.Context, cents int) (string, error) {
		return "paid", flow.Do(c, "charge", func(ctx context.Context) error {
			return bank(flow.IdempotencyKey(ctx), cents)
		})
	})

	_, err := order.Start(ctx, "order-1", 1200)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	clock.Advance(time.Second) // past the first backoff
	_, err = e.Drain(ctx)
	exampleCheck(err)
	// Output:
	// charged 1200
	// already charged
}

// The update commits together with the step's checkpoint, so no crash can repeat it.
func ExampleTransaction() {
	ctx := context.Background()
	e, db, done := exampleEngineWithDatabase() // db uses the client that was given to mongostore.New
	defer done()
	stock := db.Collection("stock")
	_, err := stock.InsertOne(ctx, bson.M{"_id": "book", "count": 10})
	exampleCheck(err)

	reserve := flow.Register(e, "reserve", func(c *flow.Context, item string) (int, error) {
		return flow.Transaction(c, "take from stock", func(ctx context.Context) (int, error) {
			var before struct{ Count int }
			// The transaction is in the step's ctx.
			err := stock.FindOneAndUpdate(ctx, bson.M{"_id": item}, bson.M{"$inc": bson.M{"count": -1}}).Decode(&before)
			return before.Count - 1, err
		})
	})

	run, err := reserve.Start(ctx, "reserve-1", "book")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	left, err := run.Result(ctx)
	fmt.Println(left, err)
	// Output: 9 <nil>
}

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
