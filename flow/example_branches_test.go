package flow_test

import (
	"context"
	"fmt"
	"strings"

	"github.com/execstore/mongostore/flow"
)

// Each branch uses its own Context, and may set variables of the function.
func ExampleParallel() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	trip := flow.Register(e, "trip", func(c *flow.Context, city string) (string, error) {
		var flight, hotel string
		err := flow.Parallel(c,
			func(c *flow.Context) (err error) {
				flight, err = flow.Step(c, "book flight", func(context.Context) (string, error) { return "flight to " + city, nil })
				return err
			},
			func(c *flow.Context) (err error) {
				hotel, err = flow.Step(c, "book hotel", func(context.Context) (string, error) { return "hotel in " + city, nil })
				return err
			},
		)
		return flight + ", " + hotel, err
	})

	run, err := trip.Start(ctx, "trip-1", "Lisbon")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output: flight to Lisbon, hotel in Lisbon <nil>
}

// At most two steps run at once. Each name includes the index, because names must be unique in a run.
func ExampleForEach() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	shout := flow.Register(e, "shout", func(c *flow.Context, words []string) ([]string, error) {
		results := make([]string, len(words))
		err := flow.ForEach(c, words, 2, func(c *flow.Context, i int, word string) (err error) {
			results[i], err = flow.Step(c, fmt.Sprint("convert ", i), func(context.Context) (string, error) {
				return strings.ToUpper(word), nil
			})
			return err
		})
		return results, err
	})

	run, err := shout.Start(ctx, "shout-1", []string{"one", "two", "three"})
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output: [ONE TWO THREE] <nil>
}

// A child is a run of its own. Its ID must be unique in the queue, so it is derived from the parent's.
func ExampleRunChild() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	ship := flow.Register(e, "ship", func(c *flow.Context, item string) (string, error) {
		return flow.Step(c, "print label", func(context.Context) (string, error) {
			fmt.Println(c.RunID(), "ships", item)
			return "parcel-7", nil
		})
	})
	order := flow.Register(e, "order", func(c *flow.Context, item string) (string, error) {
		parcel, err := flow.RunChild(c, ship, c.RunID()+"/ship", item)
		return item + " is in " + parcel, err
	})

	run, err := order.Start(ctx, "order-1", "a book")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output:
	// order-1/ship ships a book
	// a book is in parcel-7 <nil>
}
