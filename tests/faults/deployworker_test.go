package faults_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

const (
	envDeployVersion = "MONGOSTORE_TEST_DEPLOY_VERSION" // if set, a worker process serves TestRollingDeploy with this code

	oldCode, newCode = "old", "new"

	purchaseRounds = 2
)

// oldPurchase is the input of the workflow, of its action and of its child in the old code.
type oldPurchase struct{ Cents, Round int }

// newPurchase is that input in the new code.
type newPurchase struct {
	Cents, Round int
	Coupon       string
}

type purchase[P any] interface {
	widen() newPurchase
	nextRound() P
}

func (p oldPurchase) widen() newPurchase     { return newPurchase{Cents: p.Cents, Round: p.Round} }
func (p newPurchase) widen() newPurchase     { return p }
func (p oldPurchase) nextRound() oldPurchase { p.Round++; return p }
func (p newPurchase) nextRound() newPurchase { p.Round++; return p }

// purchaseID derives a run's ID from its price, because an action gets nothing but its input.
func purchaseID(cents int) string { return fmt.Sprint("purchase-", cents) }

// deployCommand is a line from the test. The worker reports its ID when it is done.
type deployCommand struct {
	ID, Verb string
	Input    json.RawMessage `json:",omitempty"` // a newPurchase, for "start" and "pay"
}

// runDeployWorker is the main function of a worker process. Its engine executes runs only between the commands "run" and "stop".
func runDeployWorker(uri, code string) error {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return err
	}
	store, err := mongostore.New(client, mongostore.Config{Database: flowDatabase})
	if err != nil {
		return err
	}
	engine, err := flow.New(store, flow.Options{})
	if err != nil {
		return err
	}
	if code == oldCode {
		return serveDeployCommands(engine, registerPurchases[oldPurchase](engine, code))
	}
	return serveDeployCommands(engine, registerPurchases[newPurchase](engine, code))
}

func serveDeployCommands[P purchase[P]](engine *flow.Engine, purchases *flow.Workflow[P, int]) error {
	var stop func() error
	for ctx, commands := context.Background(), json.NewDecoder(os.Stdin); ; {
		var command deployCommand
		var in P
		err := commands.Decode(&command)
		if err == nil && command.Input != nil {
			err = json.Unmarshal(command.Input, &in)
		}
		switch id := purchaseID(in.widen().Cents); {
		case err != nil:
		case command.Verb == "start":
			_, err = purchases.Start(ctx, id, in)
		case command.Verb == "pay":
			err = engine.Signal(ctx, id, "paid", true, "")
		case command.Verb == "run":
			stop = runUntilStopped(engine)
		case command.Verb == "stop":
			err = stop()
		default:
			err = errors.New("unknown command")
		}
		if err != nil {
			return fmt.Errorf("%s: %w", command.Verb, err)
		}
		emit(flowEvent{Kind: runReturned, Run: command.ID})
	}
}

func runUntilStopped(engine *flow.Engine) (stop func() error) {
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- engine.Run(ctx) }()
	return func() error { cancel(); return <-ended }
}

// registerPurchases registers the workflow under test. The new code adds the step "screen" before all stored calls.
func registerPurchases[P purchase[P]](engine *flow.Engine, code string) *flow.Workflow[P, int] {
	perform := func(ctx context.Context, effect string, in P) error {
		p := in.widen()
		run, call := purchaseID(p.Cents), fmt.Sprint(effect, " ", p.Round)
		emit(flowEvent{Kind: attemptSucceeded, Run: run, Call: call, Key: flow.IdempotencyKey(ctx), Value: fmt.Sprint(p)})
		emit(flowEvent{Kind: callReturned, Run: run, Call: call, Value: code})
		return nil
	}
	step := func(c *flow.Context, effect string, in P) error {
		return flow.Do(c, effect, func(ctx context.Context) error { return perform(ctx, effect, in) })
	}
	charge := flow.RegisterAction(engine, "charge",
		func(ctx context.Context, in P) (int, error) { return 0, perform(ctx, "charge", in) },
		func(ctx context.Context, in P, _ int) error { return perform(ctx, "refund", in) })
	shipping := flow.Register(engine, "shipping", func(c *flow.Context, in P) (int, error) { return 0, step(c, "ship", in) })
	return flow.Register(engine, "purchase", func(c *flow.Context, in P) (int, error) {
		if code == newCode && flow.Version(c, 1) == 1 {
			if err := step(c, "screen", in); err != nil {
				return 0, err
			}
		}
		if _, err := charge.Do(c, "charge", in); err != nil {
			return 0, err
		}
		if _, err := flow.WaitForSignal[bool](c, "paid", 0); err != nil {
			return 0, err
		}
		if _, err := flow.RunChild(c, shipping, c.ChildID("shipping"), in); err != nil || in.widen().Round == purchaseRounds-1 {
			return 0, err
		}
		flow.Keep(c)
		return 0, flow.ContinueAsNew(in.nextRound())
	})
}
