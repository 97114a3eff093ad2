package stored

import (
	"context"
	"errors"
	"fmt"
	"time"
	_ "time/tzdata" // for EditedSpec

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/outbox"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// ErrDeclined is the code of the failures in the recovery database.
const ErrDeclined = flow.Code("declined")

// TokensLimit is the limit of the recovery database. Each of its tickets costs more than TokensQuota.
const TokensLimit = "tokens"

var (
	// TokensQuota is the quota of each key of TokensLimit.
	TokensQuota = flow.Quota{Rate: 2, Per: time.Hour}
	// FirstSpec is the spec with which the editable schedules were created.
	FirstSpec = cron.Spec{Cron: "50 * * * *"}
	// EditedSpec is the spec of the edits that no engine has applied. Its times are at 55 minutes past in UTC.
	EditedSpec = cron.Spec{Cron: "25 * * * *", Zone: "Asia/Kolkata", SkipOverlap: true}
)

// RecoveryApp is the application of the recovery database. Its engines keep two periods, and have Strict in a release with that option.
// The names of its calls must not change.
type RecoveryApp struct {
	*wf.App
	Reports *cron.Schedules
	Store   *mongostore.Store
	Events  *outbox.Store
	Relay   *mongostore.Relay
	Bus     *outbox.Bus

	// HasWrongDeploy blocks the runs "renamed" and "lossy". Change it only while the engines are idle.
	HasWrongDeploy bool
	// Handle is the function of each entry, delivery and step that may be postponed. It must be safe for concurrent use. The work has a
	// single attempt, and is named by its kind and its ID, as in "step locked".
	Handle func(work string) error
	// ReportFailure, if not nil, gets the errors that the runs "declined" and "parent" have replayed. It must be safe for concurrent use.
	ReportFailure func(run string, err error)
}

// OpenRecovery returns the application of a recovery database.
func OpenRecovery(db *mongo.Database, clock mongostore.Clock, opts wf.Options) (*RecoveryApp, error) {
	opts.Configure = func(o *flow.Options) {
		wf.SetStrict(o)
		o.KeepPeriods = 2
	}
	app, err := openWithLimits(db, clock, opts, map[string]flow.Limit{TokensLimit: {PerKey: TokensQuota}})
	if err != nil {
		return nil, err
	}
	a := &RecoveryApp{App: app}
	a.Reports = cron.Register(app.Engines[""], "report", app.Scripts(), func(string, time.Time) (wf.Script, flow.StartOptions) {
		return wf.NewScript(), flow.StartOptions{}
	})
	app.Deployed = map[string]func(*flow.Context) error{
		"renamed": a.runRenamed, "lossy": a.runLossy, "selecting": runSelecting, "awaits-child": a.runAwaitsChild,
		"declined": a.runDeclined, "parent": a.runParent, "parent/pay": chargeDeclinedCard,
		"metered": a.runMetered, "locked": a.runLocked, "unlocked": a.runLocked,
	}
	return a, a.openStores(db, clock)
}

// openStores opens the execution store with its relay, and the outbox with its bus.
func (a *RecoveryApp) openStores(db *mongo.Database, clock mongostore.Clock) (err error) {
	cfg := Config(db.Name(), "", clock)
	cfg.OpTimeout = 2 * time.Minute // for a busy server
	cfg.RelayKinds = mongostore.KindOutbox
	a.Store, err = mongostore.New(db.Client(), cfg)
	if err != nil {
		return err
	}
	handleEvent := func(_ context.Context, e mongostore.OutboxEntry) error { return a.Handle("entry " + e.TargetID) }
	a.Relay, err = a.Store.NewRelay(mongostore.Handlers{Outbox: handleEvent}, mongostore.RelayConfig{MaxAttempts: 1})
	if err != nil {
		return err
	}
	a.Events, err = outbox.New(db.Client(), outbox.Config{Database: db.Name(), Clock: clock})
	if err != nil {
		return err
	}
	a.Bus, err = outbox.NewBus(a.Events, outbox.BusConfig{PurgeEvery: -1})
	if err != nil {
		return err
	}
	handleDelivery := func(_ context.Context, e outbox.Event[opened]) error { return a.Handle("delivery " + e.ID) }
	return outbox.Subscribe(a.Bus, "mailer", handleDelivery, outbox.SubscribeOptions{MaxAttempts: 1})
}

// Close closes the stores, but not the client.
func (a *RecoveryApp) Close(ctx context.Context) error {
	return errors.Join(a.App.Close(ctx), a.Store.Close(ctx))
}

// interpretAll makes the calls in order, until one fails.
func (a *RecoveryApp) interpretAll(c *flow.Context, calls ...wf.Call) error {
	for _, call := range calls {
		if err := a.Interpret(c, call); err != nil {
			return err
		}
	}
	return nil
}

// runRenamed misses its stored step after the wrong deploy.
func (a *RecoveryApp) runRenamed(c *flow.Context) error {
	if a.HasWrongDeploy {
		return a.interpretAll(c, wf.Step("pay"), awaitGo, ship)
	}
	return a.interpretAll(c, charge, awaitGo, ship)
}

// runLossy loses a member of its step's result after the wrong deploy.
func (a *RecoveryApp) runLossy(c *flow.Context) (err error) {
	type quote struct{ Cents int }
	if a.HasWrongDeploy {
		_, err = flow.Step(c, "quote", func(context.Context) (struct{}, error) { return struct{}{}, nil })
	} else {
		_, err = flow.Step(c, "quote", func(context.Context) (quote, error) { return quote{Cents: 1900}, nil })
	}
	if err != nil {
		return err
	}
	return a.interpretAll(c, awaitGo, ship)
}

func runSelecting(c *flow.Context) error {
	_, err := flow.SelectUntil(c, "first", Now.Add(50*time.Minute), flow.OnSignal[string]("yes"), flow.OnSignal[string]("no"))
	if errors.Is(err, flow.ErrTimeout) {
		return nil
	}
	return err
}

func (a *RecoveryApp) runAwaitsChild(c *flow.Context) error {
	kid, err := flow.StartChild(c, a.Scripts(), c.RunID()+"/kid", wf.NewScript(awaitGo))
	if err != nil {
		return err
	}
	_, err = kid.Wait(c)
	return err
}

func chargeDeclinedCard(c *flow.Context) error {
	return flow.Do(c, "charge", func(context.Context) error { return mongostore.Permanent(fmt.Errorf("card 42: %w", ErrDeclined)) })
}

func (a *RecoveryApp) runDeclined(c *flow.Context) error {
	return a.reportAfterSignal(c, chargeDeclinedCard(c))
}

func (a *RecoveryApp) runParent(c *flow.Context) error {
	return a.reportAfterSignal(c, a.Interpret(c, wf.Child("", "pay")))
}

func (a *RecoveryApp) reportAfterSignal(c *flow.Context, failure error) error {
	err := a.Interpret(c, awaitGo)
	if a.ReportFailure != nil {
		a.ReportFailure(c.RunID(), failure)
	}
	return err
}

func costlyTicket(key string) flow.Ticket { return flow.Ticket{Limit: TokensLimit, Key: key, Cost: 5} }

// runMetered has three steps, each of which uses up the rate of its key.
func (a *RecoveryApp) runMetered(c *flow.Context) error {
	for _, name := range []string{"first", "second", "third"} {
		perform := func(ctx context.Context) (int, error) { return a.Perform(ctx, c.RunID(), wf.Step(name)) }
		if _, err := flow.Step(c, name, perform, flow.StepOptions{Ticket: costlyTicket("steps")}); err != nil {
			return err
		}
	}
	return nil
}

func (a *RecoveryApp) runLocked(c *flow.Context) error {
	return flow.Do(c, "book", func(context.Context) error { return a.Handle("step " + c.RunID()) }, flow.StepOptions{MaxAttempts: 1})
}
