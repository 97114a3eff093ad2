package flow_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/mongostoretest"
)

// One import runs at a time. The paying tenant goes first, and the others take turns.
func ExampleLimit() {
	ctx := context.Background()
	e, done := exampleEngineWithLimits(nil, map[string]flow.Limit{ // a real program sets Options.Limits in flow.New
		"imports": {Total: flow.Quota{Concurrency: 1}},
	})
	defer done()

	imports := flow.Register(e, "import", func(c *flow.Context, file string) (bool, error) {
		return true, flow.Do(c, "load", func(context.Context) error { fmt.Println("loading", file); return nil })
	})
	start := func(file, tenant string, priority int) {
		ticket := flow.Ticket{Limit: "imports", Key: tenant, Priority: priority}
		_, err := imports.Start(ctx, file, file, flow.StartOptions{Ticket: ticket})
		exampleCheck(err)
	}
	start("a1.csv", "a", 0)
	start("a2.csv", "a", 0)
	start("b1.csv", "b", 0)
	start("paid.csv", "c", 1)

	_, err := e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	// Output:
	// loading paid.csv
	// loading a1.csv
	// loading b1.csv
	// loading a2.csv
}

// Each attempt of the step takes a ticket, so the third question waits for the next minute.
func ExampleTicket() {
	ctx := context.Background()
	clock := new(mongostoretest.Clock)
	e, done := exampleEngineWithLimits(clock, map[string]flow.Limit{
		"model": {Total: flow.Quota{Rate: 2, Per: time.Minute}},
	})
	defer done()

	chat := flow.Register(e, "chat", func(c *flow.Context, tenant string) (bool, error) {
		limited := flow.StepOptions{Ticket: flow.Ticket{Limit: "model", Key: tenant}}
		for _, question := range []string{"first", "second", "third"} {
			ask := func(context.Context) error {
				fmt.Println(question, "at", clock.Now().Format(time.TimeOnly))
				return nil
			}
			if err := flow.Do(c, question, ask, limited); err != nil {
				return false, err
			}
		}
		return true, nil
	})
	_, err := chat.Start(ctx, "chat-1", "acme")
	exampleCheck(err)
	_, err = e.Drain(ctx)
	exampleCheck(err)
	run, err := e.Describe(ctx, "chat-1")
	exampleCheck(err)
	fmt.Println(run.Summary.Status, "for", run.Pending[0].Name)

	clock.Advance(time.Minute)
	_, err = e.Drain(ctx)
	exampleCheck(err)
	// Output:
	// first at 00:00:00
	// second at 00:00:00
	// WAITING for limit model acme
	// third at 00:01:00
}

// A negative Concurrency holds back one tenant's runs until the override is removed.
func ExampleEngine_SetQuota() {
	ctx := context.Background()
	e, done := exampleEngineWithLimits(nil, map[string]flow.Limit{"jobs": {PerKey: flow.Quota{Concurrency: 2}}})
	defer done()

	job := flow.Register(e, "job", func(c *flow.Context, _ int) (bool, error) {
		return true, flow.Do(c, "work", func(context.Context) error { fmt.Println("running", c.RunID()); return nil })
	})
	exampleCheck(e.SetQuota(ctx, "jobs", "unpaid", &flow.Quota{Concurrency: -1}))
	for _, tenant := range []string{"unpaid", "paid"} {
		_, err := job.Start(ctx, "job-"+tenant, 0, flow.StartOptions{Ticket: flow.Ticket{Limit: "jobs", Key: tenant}})
		exampleCheck(err)
	}
	_, err := e.Drain(ctx)
	exampleCheck(err)

	fmt.Println("the invoice is paid")
	exampleCheck(e.SetQuota(ctx, "jobs", "unpaid", nil))
	_, err = e.Drain(ctx)
	exampleCheck(err)
	// Output:
	// running job-paid
	// the invoice is paid
	// running job-unpaid
}

// Runs hold their slots while they wait for a signal, so the third one is queued.
func ExampleEngine_LimitStats() {
	ctx := context.Background()
	e, done := exampleEngineWithLimits(nil, map[string]flow.Limit{"reviews": {Total: flow.Quota{Concurrency: 2}}})
	defer done()

	review := flow.Register(e, "review", func(c *flow.Context, _ int) (bool, error) {
		return flow.WaitForSignal[bool](c, "approved", 0)
	})
	for _, id := range []string{"r1", "r2", "r3"} {
		_, err := review.Start(ctx, id, 0, flow.StartOptions{Ticket: flow.Ticket{Limit: "reviews"}})
		exampleCheck(err)
	}
	_, err := e.Drain(ctx)
	exampleCheck(err)

	all, err := e.LimitStats(ctx)
	exampleCheck(err)
	for _, stats := range all {
		fmt.Printf("%s: %d of %d slots held, %d waiting\n", stats.Name, stats.Holders, stats.Limit.Total.Concurrency, stats.Waiting)
	}
	// Output: reviews: 2 of 2 slots held, 1 waiting
}

// The second question takes more than the rest of the minute's tokens. It still starts, and the third one waits.
func ExampleTicket_cost() {
	ctx := context.Background()
	clock := new(mongostoretest.Clock)
	e, done := exampleEngineWithLimits(clock, map[string]flow.Limit{
		"tokens": {PerKey: flow.Quota{Rate: 1000, Per: time.Minute}},
	})
	defer done()

	chat := flow.Register(e, "chat", func(c *flow.Context, tenant string) (bool, error) {
		for _, tokens := range []int{600, 700, 50} {
			ask := func(context.Context) error { fmt.Println("asking with", tokens, "tokens"); return nil }
			ticket := flow.Ticket{Limit: "tokens", Key: tenant, Cost: tokens}
			if err := flow.Do(c, fmt.Sprint("ask ", tokens), ask, flow.StepOptions{Ticket: ticket}); err != nil {
				return false, err
			}
		}
		return true, nil
	})

	_, err := chat.Start(ctx, "chat-1", "acme")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	// Output:
	// asking with 600 tokens
	// asking with 700 tokens
}

// A tenant may call the payment service once a minute. The refund takes the ticket of its charge, and so waits for the next minute.
func ExampleAction_Do() {
	ctx := context.Background()
	clock := new(mongostoretest.Clock)
	e, done := exampleEngineWithLimits(clock, map[string]flow.Limit{
		"payments": {PerKey: flow.Quota{Rate: 1, Per: time.Minute}},
	})
	defer done()

	charge := flow.RegisterAction(e, "charge", func(_ context.Context, cents int) (string, error) {
		fmt.Println("charge", cents, "at", clock.Now().Format(time.TimeOnly))
		return "receipt-1", nil
	}, func(_ context.Context, cents int, _ string) error {
		fmt.Println("refund", cents, "at", clock.Now().Format(time.TimeOnly))
		return nil
	})
	order := flow.Register(e, "order", func(c *flow.Context, tenant string) (string, error) {
		_, err := charge.Do(c, "charge", 4200, flow.StepOptions{Ticket: flow.Ticket{Limit: "payments", Key: tenant}})
		if err != nil {
			return "", err
		}
		return "", errors.New("out of stock")
	})
	_, err := order.Start(ctx, "order-1", "acme")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)

	clock.Advance(time.Minute)
	_, err = e.Drain(ctx)
	exampleCheck(err)
	// Output:
	// charge 4200 at 00:00:00
	// refund 4200 at 00:01:00
}
