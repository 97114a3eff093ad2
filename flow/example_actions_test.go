package flow_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// The hotel is full, so the engine cancels the flight.
func ExampleRegisterAction() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	book := flow.RegisterAction(e, "book", func(_ context.Context, what string) (string, error) {
		if what == "Hotel Roma" {
			return "", mongostore.Permanent(errors.New("no vacancies")) // nothing was booked
		}
		fmt.Println("book", what)
		return "booking-1", nil
	}, func(_ context.Context, what, booking string) error {
		fmt.Println("cancel", booking, "for", what)
		return nil
	})
	trip := flow.Register(e, "trip", func(c *flow.Context, _ string) (string, error) {
		if _, err := book.Do(c, "flight", "AZ 437"); err != nil {
			return "", err
		}
		return book.Do(c, "hotel", "Hotel Roma")
	})

	_, err := trip.Start(ctx, "trip-1", "Rome")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	state, err := e.Describe(ctx, "trip-1")
	exampleCheck(err)
	fmt.Println(state.Summary.Status, state.Actions)
	// Output:
	// book AZ 437
	// cancel booking-1 for AZ 437
	// FAILED [{flight book undone} {hotel book failed}]
}

// Cancelling a subscription does not refund the month that has begun.
func ExampleKeep() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	charge := flow.RegisterAction(e, "charge", func(_ context.Context, month int) (string, error) {
		fmt.Println("charge for month", month)
		return "receipt-1", nil
	}, func(_ context.Context, month int, _ string) error {
		fmt.Println("refund month", month)
		return nil
	})
	subscription := flow.Register(e, "subscription", func(c *flow.Context, month int) (string, error) {
		if _, err := charge.Do(c, "charge", month); err != nil {
			return "", err
		}
		flow.Keep(c)
		if err := flow.Sleep(c, "month", 30*24*time.Hour); err != nil {
			return "", err
		}
		return "", flow.ContinueAsNew(month + 1)
	})

	run, err := subscription.Start(ctx, "subscription-1", 1)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	exampleCheck(e.Cancel(ctx, "subscription-1"))
	_, err = e.Drain(ctx)
	exampleCheck(err)
	_, err = run.Result(ctx)
	fmt.Println("cancelled:", errors.Is(err, flow.ErrCancelled))
	// Output:
	// charge for month 1
	// cancelled: true
}

// The declined charge has failed, so the engine does not refund it. The workflow recognizes the failure by its code.
func ExampleCode() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	const errDeclined = flow.Code("declined")
	charge := flow.RegisterAction(e, "charge", func(_ context.Context, card string) (string, error) {
		return "", mongostore.Permanent(fmt.Errorf("card %s: %w", card, errDeclined))
	}, func(_ context.Context, _, receipt string) error {
		fmt.Println("refund", receipt)
		return nil
	})
	order := flow.Register(e, "order", func(c *flow.Context, card string) (string, error) {
		receipt, err := charge.Do(c, "charge", card)
		if errors.Is(err, errDeclined) {
			return "invoice sent instead", nil
		}
		return receipt, err
	})

	run, err := order.Start(ctx, "order-1", "4242")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output: invoice sent instead <nil>
}
