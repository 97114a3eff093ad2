package flow_test

import (
	"context"
	"fmt"

	"github.com/execstore/mongostore/flow"
)

// A trial continues as a paid plan. The run keeps its ID, so the handle of the trial returns the result of the plan.
func ExampleWorkflow_ContinueAsNew() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	type plan struct{ Customer, Name string }
	paid := flow.Register(e, "paid plan", func(_ *flow.Context, p plan) (string, error) {
		return p.Customer + " pays for " + p.Name, nil
	})
	trial := flow.Register(e, "trial", func(c *flow.Context, customer string) (string, error) {
		name, err := flow.WaitForSignal[string](c, "chosen", 0)
		if err != nil {
			return "", err
		}
		return paid.ContinueAsNew(plan{customer, name})
	})

	run, err := trial.Start(ctx, "account-1", "ann")
	exampleCheck(err)
	exampleCheck(e.Signal(ctx, "account-1", "chosen", "gold", ""))
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	result, err := run.Result(ctx)
	exampleCheck(err)
	state, err := e.Describe(ctx, "account-1")
	exampleCheck(err)
	fmt.Println(state.Summary.DefinitionID+":", result)
	// Output: paid plan: ann pays for gold
}
