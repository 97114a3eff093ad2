// Flowpeer is a test process that shares workflow queues with a process of another version.
//
//	flowpeer URI DATABASE NAME
//
// It reads one workflows.Command per line from stdin, as JSON, and replies with one line.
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
		fmt.Fprintln(os.Stderr, "usage: flowpeer URI DATABASE NAME")
		os.Exit(2)
	}
	if err := run(context.Background(), os.Args[1], os.Args[2], os.Args[3]); err != nil {
		fmt.Fprintln(os.Stderr, "flowpeer:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, uri, database, name string) error {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return err
	}
	defer func() { _ = client.Disconnect(ctx) }() // the process is exiting
	process, err := workflows.NewProcess(client, database, name, flow.StepOptions{})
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
		if err := process.Do(ctx, command); err != nil {
			fmt.Printf("%q\n", err.Error())
			continue
		}
		fmt.Println("done")
	}
	return errors.Join(process.Do(ctx, workflows.Command{Verb: "stop"}), process.Close(ctx))
}
