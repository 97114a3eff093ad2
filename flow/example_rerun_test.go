package flow_test

import (
	"context"
	"fmt"
	"strings"

	"github.com/execstore/mongostore/flow"
)

// With Rerun, an ID has at most one unfinished run, and can be used again as soon as that has finished.
func ExampleWorkflow_Start_rerun() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	sync := flow.Register(e, "sync", func(_ *flow.Context, reason string) (string, error) { return reason, nil })

	for _, reasons := range [][]string{{"first", "while unfinished"}, {"after it has finished"}} {
		for _, reason := range reasons {
			_, err := sync.Start(ctx, "sync/acme", reason, flow.StartOptions{Rerun: true})
			exampleCheck(err)
		}
		_, err := e.Drain(ctx) // a service calls e.Run instead
		exampleCheck(err)
		fmt.Println(sync.Handle("sync/acme").Result(ctx))
	}
	// Output:
	// first <nil>
	// after it has finished <nil>
}

// Each message goes to the user's run, whether or not there is one.
func ExampleWorkflow_SignalWithStart() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	chat := flow.Register(e, "chat", func(c *flow.Context, user string) (string, error) {
		message, err := flow.WaitForSignal[string](c, "message", 0)
		if err != nil {
			return "", err
		}
		return message, flow.Do(c, "reply", func(context.Context) error { fmt.Println("replying to", user+":", message); return nil })
	})

	for i, message := range []string{"hello", "are you there?"} {
		_, err := chat.SignalWithStart(ctx, "chat/user-7", "user-7", "message", message, fmt.Sprint("message-", i))
		exampleCheck(err)
	}
	_, err := e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	// Output:
	// replying to user-7: hello
	// replying to user-7: are you there?
}

// A deploy adds a fraud check, but only for the runs that have not begun.
func ExampleVersion() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	order := flow.Register(e, "order", func(c *flow.Context, item string) (string, error) {
		var err error
		if flow.Version(c, 1) >= 1 {
			err = flow.Do(c, "check fraud", func(context.Context) error { fmt.Println("checking", item); return nil })
		}
		return item, err
	})

	_, err := order.Start(ctx, "order-1", "a book")
	exampleCheck(err)
	_, err = e.Drain(ctx) // a service calls e.Run instead
	exampleCheck(err)
	// Output: checking a book
}

// The new code has renamed a step, so it cannot continue a stored run.
func ExampleEngine_CheckReplay() {
	ctx := context.Background()
	e, done := exampleEngine() // a real program calls mongostore.Connect and flow.New
	defer done()

	stepName := "charge"
	order := flow.Register(e, "order", func(c *flow.Context, _ int) (string, error) {
		if err := flow.Do(c, stepName, func(context.Context) error { return nil }); err != nil {
			return "", err
		}
		return flow.WaitForSignal[string](c, "shipped", 0)
	})
	_, err := order.Start(ctx, "order-1", 1200)
	exampleCheck(err)
	_, err = e.Drain(ctx)
	exampleCheck(err)

	stepName = "pay" // stands for a build with the new code
	err = e.CheckReplay(ctx, "order-1")
	conflict, _, _ := strings.Cut(err.Error(), "\n") // the next line has the remedies
	fmt.Println(strings.ReplaceAll(conflict, "; ", "\n"))
	// Output:
	// mongostore: conflict: the replay of run "order-1" does not reach "signal shipped#1", "step charge"
	// it stops at "step pay"
	// the run does not wait for "step pay"
}
