package flow_test

import (
	"context"
	"fmt"

	"github.com/execstore/mongostore/flow"
)

// While a carrier is down, pause the workflow that calls it. Runs can still be started, and continue once the pause has ended.
func ExampleEngine_PauseWorkflow() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	ship := flow.Register(e, "ship", func(c *flow.Context, parcel string) (string, error) {
		return flow.Step(c, "book", func(context.Context) (string, error) {
			fmt.Println("booking", parcel)
			return "booked", nil
		})
	})

	_, err := e.PauseWorkflow(ctx, "ship", "the carrier is down")
	exampleCheck(err)
	_, err = ship.Start(ctx, "ship-1", "parcel 1")
	exampleCheck(err)
	_, err = e.Drain(ctx)
	exampleCheck(err)

	pauses, err := e.PausedWorkflows(ctx)
	exampleCheck(err)
	for _, pause := range pauses {
		fmt.Printf("%s is paused: %s\n", pause.Name, pause.Reason)
	}

	_, err = e.ResumeWorkflow(ctx, "ship")
	exampleCheck(err)
	_, err = e.Drain(ctx)
	exampleCheck(err)
	// Output:
	// ship is paused: the carrier is down
	// booking parcel 1
}
