package stored

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/mongostoretest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// The prices before and after the deploy of the unchecked database.
const (
	oldPrice = 1900
	NewPrice = 2400
)

var (
	// AwaitDeadline is the wait of most runs of the unchecked database.
	AwaitDeadline = wf.Signal("go", time.Hour)

	nap  = wf.Sleep("nap", time.Hour)
	pack = wf.Step("pack")
	pay  = wf.Call{Kind: "action", Name: "pay"}
)

// Removal is a workflow from which a deploy has removed a call.
type Removal struct {
	Before  []wf.Call
	Removed wf.Call
	After   []wf.Call // AwaitDeadline and the step "ship" follow
}

var removals = map[string]Removal{
	"finished-step":      {[]wf.Call{charge}, wf.Step("mail"), []wf.Call{nap, pack}},
	"retrying-step":      {[]wf.Call{charge}, wf.Flaky("mail"), []wf.Call{pack}},
	"retrying-action":    {[]wf.Call{charge}, wf.Call{Kind: "action", Name: "flaky"}, []wf.Call{pack}},
	"wait-before-step":   {[]wf.Call{charge}, nap, []wf.Call{pack}},
	"wait-before-signal": {[]wf.Call{charge}, wf.Signal("review", time.Hour), []wf.Call{pack, wf.Signal("packed", 0)}},
	"wait-after-step":    {[]wf.Call{charge}, nap, []wf.Call{pay}},
	"wait-before-action": {nil, wf.Signal("review", 0), []wf.Call{pay}},
	"first-wait":         {nil, nap, nil},
}

// UncheckedApp is the application of the unchecked database. The names of its calls must not change.
type UncheckedApp struct {
	*wf.App
	Pay *flow.Action[Payment, int]
}

// Payment is the input of the action "pay". Its effects are named after it, as "pay-1900" and "refund-1900" are.
type Payment struct {
	Run     string
	Cents   int
	IsFlaky bool
}

// OpenUnchecked returns the application of an unchecked database, with the code that its last deploy has left.
func OpenUnchecked(db *mongo.Database, clock mongostore.Clock, opts wf.Options) (*UncheckedApp, error) {
	app, err := openWithLimits(db, clock, opts, nil)
	if err != nil {
		return nil, err
	}
	a := &UncheckedApp{App: app}
	a.Pay = flow.RegisterAction(app.Engines[""], "pay",
		func(ctx context.Context, p Payment) (int, error) {
			effect := wf.Step(fmt.Sprint("pay-", p.Cents))
			if p.IsFlaky {
				effect = wf.Flaky(effect.Name)
			}
			return a.Perform(ctx, p.Run, effect)
		},
		func(ctx context.Context, p Payment, _ int) error {
			_, err := a.Perform(ctx, p.Run, wf.Step(fmt.Sprint("refund-", p.Cents)))
			return err
		})
	a.deploy(false)
	return a, nil
}

// deploy sets the functions of the runs: the original ones, or those after the wrong deploy.
func (a *UncheckedApp) deploy(isOriginal bool) {
	for id, r := range removals {
		calls := slices.Concat(r.Before, r.After)
		if isOriginal {
			calls = slices.Concat(r.Before, []wf.Call{r.Removed}, r.After)
		}
		a.Deployed[id] = func(c *flow.Context) error { return a.CallAndShip(c, calls...) }
	}
	price := NewPrice
	a.Deployed["lossy"] = QuoteAndShip(a, struct{ Cents int }{oldPrice})
	if isOriginal {
		price = oldPrice
		a.Deployed["lossy"] = QuoteAndShip(a, struct{ Cents, Tax int }{oldPrice, 19})
	}
	a.Deployed["old-price"] = func(c *flow.Context) error { return a.PayAndShip(c, price) }
	a.Deployed["new-price"] = a.Deployed["old-price"]
	a.Deployed["unexpected"] = func(c *flow.Context) error { return a.CallAndShip(c) }
	a.Deployed["untagged"] = ReadQuoteAndShip[struct{ Cents, Tax int }](a)
}

// RemovalOf returns the calls of a run from which the deploy has removed a call.
func RemovalOf(id string) Removal { return removals[id] }

// CallAll makes the calls in order, until one fails.
func (a *UncheckedApp) CallAll(c *flow.Context, calls ...wf.Call) (err error) {
	for _, call := range calls {
		if call.Kind == "action" {
			_, err = a.Pay.Do(c, call.Name, Payment{Run: c.RunID(), Cents: oldPrice, IsFlaky: call.Name == "flaky"})
		} else {
			err = a.Interpret(c, call)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// CallAndShip makes the calls, and then AwaitDeadline and the step "ship".
func (a *UncheckedApp) CallAndShip(c *flow.Context, calls ...wf.Call) error {
	return a.CallAll(c, slices.Concat(calls, []wf.Call{AwaitDeadline, ship})...)
}

// PayAndShip pays a price, and after the signal "go" ships in a step that is named after that price.
func (a *UncheckedApp) PayAndShip(c *flow.Context, cents int) error {
	_, err := a.Pay.Do(c, "pay", Payment{Run: c.RunID(), Cents: cents})
	if err != nil {
		return err
	}
	return a.CallAll(c, awaitGo, wf.Step(fmt.Sprint("ship-", cents)))
}

// QuoteAndShip returns a function whose first step returns quote.
func QuoteAndShip[T any](a *UncheckedApp, quote T) func(*flow.Context) error {
	return func(c *flow.Context) error {
		_, err := flow.Step(c, "quote", func(context.Context) (T, error) { return quote, nil })
		if err != nil {
			return err
		}
		return a.CallAll(c, awaitGo, ship)
	}
}

// ReadQuoteAndShip returns a function that reads the signal "quote" into a T.
func ReadQuoteAndShip[T any](a *UncheckedApp) func(*flow.Context) error {
	return func(c *flow.Context) error {
		_, err := flow.WaitForSignal[T](c, "quote", 0)
		if err != nil {
			return err
		}
		return a.CallAll(c, ship)
	}
}

// ReadUnchecked returns the runs of an unchecked database by ID, as of Now.
func ReadUnchecked(ctx context.Context, db *mongo.Database) (map[string]wf.Run, error) {
	app, err := OpenUnchecked(db, mongostoretest.NewClock(Now), wf.Options{})
	if err != nil {
		return nil, err
	}
	rows, err := app.List(ctx, "", mongostore.ListOptions{})
	runs := map[string]wf.Run{}
	for _, row := range rows {
		run, runErr := app.Read(ctx, "", row.ID)
		runs[row.ID] = run
		err = errors.Join(err, runErr)
	}
	return runs, errors.Join(err, app.Close(ctx))
}
