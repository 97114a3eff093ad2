package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/execstore/mongostore/flow"
)

// Two children race. The slower one is cancelled when the parent returns.
func ExampleStartChild() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	quote := flow.Register(e, "quote", func(c *flow.Context, delay time.Duration) (string, error) {
		return c.RunID(), flow.Sleep(c, "think", delay)
	})
	race := flow.Register(e, "race", func(c *flow.Context, _ string) (string, error) {
		slow, err := flow.StartChild(c, quote, c.ChildID("slow"), time.Hour)
		if err != nil {
			return "", err
		}
		fast, err := flow.StartChild(c, quote, c.ChildID("fast"), 0)
		if err != nil {
			return "", err
		}
		switch winner, err := flow.Select(c, "first quote", 0, slow, fast); winner {
		case 0:
			return slow.Wait(c)
		case 1:
			return fast.Wait(c)
		default:
			return "", err
		}
	})

	run, err := race.Start(ctx, "race-1", "a parcel")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	fmt.Println(quote.Handle("race-1/slow").Result(ctx))
	// Output:
	// race-1/fast <nil>
	//  flow: cancelled: run "race-1/slow"
}

// The run waits for one of two signals, and then reads it. The rejection is the first source, so it wins if both have arrived.
func ExampleSelect() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	review := flow.Register(e, "review", func(c *flow.Context, _ string) (string, error) {
		switch i, err := flow.Select(c, "decision", 48*time.Hour, flow.OnSignal[string]("reject"), flow.OnSignal[bool]("approve")); i {
		case 0:
			reason, err := flow.WaitForSignal[string](c, "reject", 0)
			return "rejected: " + reason, err
		case 1:
			_, err := flow.WaitForSignal[bool](c, "approve", 0)
			return "approved", err
		default: // timed out or cancelled
			return "", err
		}
	})

	run, err := review.Start(ctx, "review-1", "a draft")
	exampleCheck(err)
	exampleCheck(e.Signal(ctx, "review-1", "reject", "too long", ""))
	exampleCheck(e.Signal(ctx, "review-1", "approve", true, ""))
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output: rejected: too long <nil>
}

// At most two pages are in progress at once.
func ExampleMap() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	translate := flow.Register(e, "translate", func(c *flow.Context, pages []string) ([]string, error) {
		return flow.Map(c, "pages", pages, 2, func(c *flow.Context, i int, page string) (string, error) { // the item's own c
			return flow.Step(c, fmt.Sprint("page ", i), func(context.Context) (string, error) { return strings.ToUpper(page), nil })
		})
	})

	run, err := translate.Start(ctx, "book-1", []string{"one", "two", "three"})
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output: [ONE TWO THREE] <nil>
}

// All waits share one deadline. No engine executes the run until the poll has closed, and yet only the timely vote counts.
func ExampleSelectUntil() {
	ctx := context.Background()
	e, clock, done := exampleEngineWithClock() // a fake Config.Clock, so that the example does not wait
	defer done()

	poll := flow.Register(e, "poll", func(c *flow.Context, closesAt time.Time) (voters []string, _ error) {
		for {
			_, err := flow.SelectUntil(c, fmt.Sprint("vote ", len(voters)), closesAt, flow.OnSignal[string]("vote"))
			if errors.Is(err, flow.ErrTimeout) {
				return voters, nil
			} else if err != nil {
				return nil, err
			}
			voter, err := flow.WaitForSignal[string](c, "vote", 0)
			if err != nil {
				return nil, err
			}
			voters = append(voters, voter)
		}
	})

	run, err := poll.Start(ctx, "poll-1", clock.Now().Add(time.Hour))
	exampleCheck(err)
	exampleCheck(e.Signal(ctx, "poll-1", "vote", "ada", ""))
	clock.Advance(2 * time.Hour)
	exampleCheck(e.Signal(ctx, "poll-1", "vote", "grace", ""))
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	fmt.Println(run.Result(ctx))
	// Output: [ada] <nil>
}
