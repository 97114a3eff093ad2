package stored

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// SagaQuota is the quota of each key of TenantsLimit in the sagas database.
var SagaQuota = flow.Quota{Concurrency: 1, Rate: 2, Per: 3 * time.Hour}

// SagaApp is the application of the sagas database. Its workflow "trip" interprets a script that may also have actions and requests.
// The names of those calls must not change.
type SagaApp struct {
	*wf.App
	trips *flow.Workflow[wf.Script, string]
	book  *flow.Action[booking, int]
}

// booking is the input of the action "book": the effects of its two functions.
type booking struct {
	Run      string
	Do, Undo wf.Call
}

// The calls that only "trip" interprets. The last two append to the run's state.
var keep, answer, publishNow = wf.Call{Kind: "keep"}, wf.Call{Kind: "answer", Name: "add"}, wf.Call{Kind: "now", Name: "began"}

func book(do, undo wf.Call) wf.Call {
	return wf.Call{Kind: "action", Name: do.Name, Calls: []wf.Call{do, undo}}
}

// OpenSagas returns the application of a sagas database.
func OpenSagas(db *mongo.Database, clock mongostore.Clock, opts wf.Options) (*SagaApp, error) {
	app, err := openWithLimits(db, clock, opts, map[string]flow.Limit{TenantsLimit: {PerKey: SagaQuota}})
	if err != nil {
		return nil, err
	}
	a := &SagaApp{App: app}
	a.trips = flow.Register(app.Engines[""], "trip", a.runTrip)
	a.book = flow.RegisterAction(app.Engines[""], "book",
		func(ctx context.Context, b booking) (int, error) { return a.Perform(ctx, b.Run, b.Do) },
		func(ctx context.Context, b booking, result int) error {
			b.Undo.Name += fmt.Sprint("-", result) // so that the effects show which result the undo has received
			_, err := a.Perform(ctx, b.Run, b.Undo)
			return err
		})
	return a, nil
}

// Ask sends a request to the run "asked", which appends the key to its state and replies with that state.
func (a *SagaApp) Ask(ctx context.Context, key string) (reply string, err error) {
	err = a.Engines[""].Ask(ctx, "asked", answer.Name, " "+key, key, &reply)
	return reply, err
}

// runTrip publishes the time and reason of a cancellation after its compensation.
func (a *SagaApp) runTrip(c *flow.Context, script wf.Script) (string, error) {
	var state string
	publish := func(text string) string { state += text; c.SetState(state); return state }
	err := a.callAll(c, script.Calls, publish)
	if errors.Is(err, flow.ErrCancelled) {
		if err := a.callAll(c, script.Undo, publish); err != nil {
			return "", err
		}
		at, reason := c.Cancellation()
		publish(at.UTC().Format(time.TimeOnly) + " " + reason)
	}
	return "booked", err
}

func (a *SagaApp) callAll(c *flow.Context, calls []wf.Call, publish func(string) string) (err error) {
	for _, call := range calls {
		switch call.Kind {
		case "action":
			_, err = a.book.Do(c, call.Name, booking{c.RunID(), call.Calls[0], call.Calls[1]})
		case keep.Kind:
			flow.Keep(c)
		case answer.Kind:
			err = flow.Answer(c, call.Name, 0, publish)
		case publishNow.Kind:
			publish(flow.Now(c, call.Name).UTC().Format(time.TimeOnly))
		default:
			err = a.Interpret(c, call)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
