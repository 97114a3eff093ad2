// Command deploy adds a step to a workflow, and keeps it from the runs that have already started. It holds three releases of one
// service: 1 is the old code, 2 has the new step, and 3 also requests that step for new runs. Each call executes the due runs and
// exits. The variables MONGOSTORE_URI and MONGOSTORE_DB select the server and the database.
//
//	go run ./examples/recipes/deploy 1 start order-1
//	go run ./examples/recipes/deploy 3 ship order-1
//	go run ./examples/recipes/deploy 3 start order-2
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"log/slog"
	"os"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

type oldInput struct {
	Item string `json:"item"`
}

func oldOrder(c *flow.Context, in oldInput) (string, error) {
	return chargeAndShip(c, in.Item)
}

type newInput struct {
	Item       string `json:"item"`
	CheckFraud bool   `json:"check_fraud"`
}

func newOrder(c *flow.Context, in newInput) (string, error) {
	if in.CheckFraud { // false in the stored input of an old run
		if err := flow.Do(c, "check fraud", callService("check fraud", in.Item)); err != nil {
			return "", err
		}
	}
	return chargeAndShip(c, in.Item)
}

// chargeAndShip is the same in all releases. Its steps keep their names, so a replay finds their checkpoints.
func chargeAndShip(c *flow.Context, item string) (string, error) {
	if err := flow.Do(c, "charge", callService("charge", item)); err != nil {
		return "", err
	}
	parcel, err := flow.WaitForSignal[string](c, "shipped", 0)
	if err != nil {
		return "", err
	}
	return parcel, flow.Do(c, "email", callService("email", item))
}

// callService stands for the API of another service.
func callService(action, item string) func(context.Context) error {
	return func(context.Context) error {
		fmt.Printf("%s: %s\n", action, item)
		return nil
	}
}

// registerRelease registers the workflow as the release has it, and returns the release's way to start a run.
func registerRelease(e *flow.Engine, release string) func(ctx context.Context, id, item string) error {
	if release == "1" {
		order := flow.Register(e, "order", oldOrder)
		return func(ctx context.Context, id, item string) error {
			_, err := order.Start(ctx, id, oldInput{Item: item})
			return err
		}
	}
	order := flow.Register(e, "order", newOrder)
	return func(ctx context.Context, id, item string) error {
		// Release 1 would ignore the field and skip the step, so deploy release 3 only after release 2 has replaced it everywhere.
		_, err := order.Start(ctx, id, newInput{Item: item, CheckFraud: release == "3"})
		return err
	}
}

func main() {
	if len(os.Args) != 4 || !slices.Contains([]string{"1", "2", "3"}, os.Args[1]) || os.Args[2] != "start" && os.Args[2] != "ship" {
		log.Fatal("usage: deploy 1|2|3 start|ship ID")
	}
	release, action, id := os.Args[1], os.Args[2], os.Args[3]
	ctx := context.Background()
	uri := cmp.Or(os.Getenv("MONGOSTORE_URI"), "mongodb://localhost:27017")
	database := cmp.Or(os.Getenv("MONGOSTORE_DB"), "recipe_deploy")
	store, err := mongostore.Connect(ctx, uri, mongostore.Config{Database: database, Logger: slog.Default()})
	check(err)
	e, err := flow.New(store, flow.Options{})
	check(err)
	startOrder := registerRelease(e, release)

	if action == "start" {
		check(startOrder(ctx, id, "a book"))
	} else {
		check(e.Signal(ctx, id, "shipped", "parcel-7", "webhook-1"))
	}
	_, err = e.Drain(ctx) // a service calls Run instead
	check(err)
	run, err := e.Describe(ctx, id)
	check(err)
	fmt.Println(id, "is", run.Summary.Status)
	check(store.Close(ctx))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
