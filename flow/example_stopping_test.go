package flow_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore/flow"
)

// The run begins tomorrow, and is cancelled an hour later.
func ExampleStartOptions() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock() // a real program calls mongostore.Connect and flow.New
	defer done()

	survey := flow.Register(e, "survey", func(c *flow.Context, _ string) (int, error) {
		return flow.WaitForSignal[int](c, "rating", 0)
	})

	run, err := survey.Start(ctx, "survey-1", "order-1", flow.StartOptions{At: clock.Now().Add(24 * time.Hour), Timeout: time.Hour})
	exampleCheck(err)
	for _, d := range []time.Duration{0, 24 * time.Hour, time.Hour} {
		clock.Advance(d)
		_, err = e.Drain(ctx) // a service calls e.Run instead
		exampleCheck(err)
		state, err := e.Describe(ctx, "survey-1")
		exampleCheck(err)
		fmt.Println(state.Summary.Status, state.Summary.ActivePath+state.Summary.Outcome)
	}
	_, err = run.Result(ctx)
	fmt.Println("timed out:", errors.Is(err, flow.ErrTimeout))
	// Output:
	// WAITING start
	// WAITING signal rating#1
	// CANCELLED timed out: flow: cancelled
	// timed out: true
}

// Cancel ends the ctx of an interruptible step.
func ExampleStepOptions_interruptible() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	hasBegun := make(chan struct{})
	answer := flow.Register(e, "answer", func(c *flow.Context, _ string) (string, error) {
		return flow.Step(c, "model", func(ctx context.Context) (string, error) {
			close(hasBegun)
			<-ctx.Done() // stands for a slow request
			fmt.Println("interrupted:", context.Cause(ctx))
			return "", ctx.Err()
		}, flow.StepOptions{Interruptible: true})
	})

	run, err := answer.Start(ctx, "answer-1", "why?")
	exampleCheck(err)
	go func() {
		<-hasBegun
		exampleCheck(e.Cancel(ctx, "answer-1"))
	}()
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	_, err = run.Result(ctx)
	fmt.Println("cancelled:", errors.Is(err, flow.ErrCancelled))
	// Output:
	// interrupted: flow: cancelled
	// cancelled: true
}
