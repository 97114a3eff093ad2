// Strictpeer is a test process of a release without Options.Strict, which shares workflow queues with a strict engine.
//
//	strictpeer URI DATABASE NAME
//
// It is like flowpeer, but has more commands that release 7e1e28b could not compile:
//
//   - "rewind" rewinds the run to the checkpoint Name. Payload, if not empty, is an exception.
//   - "deploy select" replaces the run's function by a Select of the signal Name, followed by the calls of Script. The step "late"
//     comes between them if the Select has timed out.
//   - "deploy any reader" replaces the run's function by a wait for the signal Name with any payload, and the first call of Script.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/tests/compat/workflows"
)

func main() {
	if len(os.Args) != 4 {
		fmt.Fprintln(os.Stderr, "usage: strictpeer URI DATABASE NAME")
		os.Exit(2)
	}
	if err := run(context.Background(), os.Args[1], os.Args[2], os.Args[3]); err != nil {
		fmt.Fprintln(os.Stderr, "strictpeer:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, uri, database, name string) error {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return err
	}
	defer func() { _ = client.Disconnect(ctx) }() // the process is exiting
	process, err := workflows.NewProcess(client, database, name, flow.StepOptions{}, nil)
	if err != nil {
		return err
	}
	for _, engine := range process.Engines {
		admin.ForStore(engine.Store()).ExtendClaimTimeout() // a claim that times out can fail a drain, or leave a lease that never expires
	}
	for commands := json.NewDecoder(os.Stdin); commands.More(); {
		var command workflows.Command
		if err := commands.Decode(&command); err != nil {
			return err
		}
		if err := execute(ctx, process, command); err != nil {
			fmt.Printf("%q\n", err.Error())
			continue
		}
		fmt.Println("done")
	}
	return errors.Join(process.Do(ctx, workflows.Command{Verb: "stop"}), process.Close(ctx))
}

func execute(ctx context.Context, p *workflows.Process, command workflows.Command) error {
	switch command.Verb {
	case "rewind":
		if command.Payload == "" {
			return p.Engines[""].Rewind(ctx, command.Run, command.Name)
		}
		return p.Engines[""].Rewind(ctx, command.Run, command.Name, command.Payload)
	case "deploy any reader":
		p.Deployed[command.Run] = func(c *flow.Context) error {
			_, err := flow.WaitForSignal[any](c, command.Name, 0)
			return errors.Join(err, p.Interpret(c, command.Script.Calls[0]))
		}
		return nil
	case "deploy select":
		p.Deployed[command.Run] = func(c *flow.Context) error {
			_, err := flow.Select(c, command.Name, 0, flow.OnSignal[string](command.Name))
			if errors.Is(err, flow.ErrTimeout) {
				err = p.Interpret(c, workflows.Step("late"))
			}
			for i := 0; err == nil && i < len(command.Script.Calls); i++ {
				err = p.Interpret(c, command.Script.Calls[i])
			}
			return err
		}
		return nil
	}
	return p.Do(ctx, command)
}
