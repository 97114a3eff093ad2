package flow_test

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/execstore/mongostore/flow"
)

// A job accepts a new budget unless it has already spent more.
func ExampleAnswer() {
	ctx, stop := context.WithCancel(context.Background())
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	type Job struct{ Budget, Spent int }
	w := flow.Register(e, "job", func(c *flow.Context, job Job) (_ Job, err error) {
		for err == nil {
			c.SetState(job)
			err = flow.Answer(c, "budget", time.Hour, func(budget int) bool {
				if budget >= job.Spent {
					job.Budget = budget
				}
				return job.Budget == budget
			})
		}
		return job, err
	})
	var running sync.WaitGroup
	running.Go(func() { exampleCheck(e.Run(ctx)) })
	defer running.Wait()
	defer stop()
	_, err := w.Start(ctx, "job-1", Job{Budget: 100, Spent: 80})
	exampleCheck(err)

	for i, budget := range []int{50, 500} {
		var isAccepted bool
		exampleCheck(e.Ask(ctx, "job-1", "budget", budget, fmt.Sprint("request-", i), &isAccepted))
		var job Job
		_, err := e.State(ctx, "job-1", &job)
		exampleCheck(err)
		fmt.Printf("accepted: %v, state: %+v\n", isAccepted, job)
	}
	// Output:
	// accepted: false, state: {Budget:100 Spent:80}
	// accepted: true, state: {Budget:500 Spent:80}
}

// The refund depends on when the customer cancelled, and not on when an engine noticed.
func ExampleContext_Cancellation() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock() // a real program calls mongostore.Connect and flow.New
	defer done()

	const day = 24 * time.Hour
	month := flow.Register(e, "month", func(c *flow.Context, dailyFee int) (string, error) {
		end := flow.Now(c, "paid").Add(30 * day)
		if flow.SleepUntil(c, "month", end) == nil {
			return "no refund", nil
		}
		at, reason := c.Cancellation()
		return fmt.Sprintf("refund %d (%s)", dailyFee*max(int(end.Sub(at)/day), 0), reason), nil
	})

	run, err := month.Start(ctx, "month-1", 10)
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	clock.Advance(20 * day)
	exampleCheck(e.CancelWith(ctx, "month-1", "moved abroad"))
	clock.Advance(3 * day)
	_, err = e.Drain(ctx)
	exampleCheck(err)
	result, err := run.Result(ctx)
	exampleCheck(err)
	fmt.Println(result)
	// Output: refund 100 (moved abroad)
}
