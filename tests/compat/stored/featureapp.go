package stored

import (
	"context"
	"errors"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// The limits of the features database. Runs name TenantsLimit, and steps APILimit.
const (
	TenantsLimit = "tenants"
	APILimit     = "api"
)

// FeatureApp is the application of the features database. It adds workflows whose calls no script makes. The names of those calls must
// not change.
type FeatureApp struct {
	*wf.App
	workflows map[string]*flow.Workflow[string, string] // by name
}

// OpenFeatures returns the application of a features database, without its schedules.
func OpenFeatures(db *mongo.Database, clock mongostore.Clock, opts wf.Options) (*FeatureApp, error) {
	app, err := openWithLimits(db, clock, opts, map[string]flow.Limit{
		TenantsLimit: {Total: flow.Quota{Concurrency: 10}, PerKey: flow.Quota{Concurrency: 1}},
		APILimit:     {Total: flow.Quota{Concurrency: 5}},
	})
	if err != nil {
		return nil, err
	}
	a := &FeatureApp{app, map[string]*flow.Workflow[string, string]{}}
	for name, fn := range map[string]func(*flow.Context, string) (string, error){
		"metered": a.runMetered, "talk": a.runTalk, "crawl": a.runCrawl, "race": a.runRace, "entity": a.runEntity,
	} {
		a.workflows[name] = flow.Register(app.Engines[""], name, fn)
	}
	return a, nil
}

// openWithLimits returns an application whose first queue has the limits.
func openWithLimits(db *mongo.Database, clock mongostore.Clock, opts wf.Options, limits map[string]flow.Limit) (*wf.App, error) {
	opts.Backoff = time.Hour
	configure := opts.Configure
	opts.Configure = func(o *flow.Options) {
		if o.Queue == "" {
			o.Limits = limits
		}
		if configure != nil {
			configure(o)
		}
	}
	cfg := Config(db.Name(), "", clock)
	cfg.OpTimeout = 2 * time.Minute // for a busy server
	return wf.New(db.Client(), cfg, opts)
}

// AddSchedules adds "report", for 05:30 UTC from Monday to Friday, and "cleanup", for midnight on Sunday.
func (a *FeatureApp) AddSchedules() error {
	weekdays, weekdaysErr := cron.Parse("30 6 * * MON-FRI", time.FixedZone("UTC+1", 3600))
	weekly, weeklyErr := cron.Parse("@weekly", time.UTC)
	if err := errors.Join(weekdaysErr, weeklyErr); err != nil {
		return err
	}
	input := func(time.Time) wf.Script { return wf.NewScript(wf.Step("report")) }
	a.Scripts().ScheduleWith("report", weekdays, input, flow.ScheduleOptions{SkipOverlap: true})
	a.Scripts().Schedule("cleanup", weekly, input)
	return nil
}

// SendItem calls SignalWithStart for the workflow "entity". The payload is also the key.
func (a *FeatureApp) SendItem(ctx context.Context, id, payload string) error {
	_, err := a.workflows["entity"].SignalWithStart(ctx, id, "", "item", payload, payload)
	return err
}

// runStep emits the items, and then performs call.
func (a *FeatureApp) runStep(c *flow.Context, call wf.Call, ticket flow.Ticket, items ...string) error {
	_, err := flow.Step(c, call.Name, func(ctx context.Context) (int, error) {
		for _, item := range items {
			if err := flow.Emit(ctx, item); err != nil {
				return 0, err
			}
		}
		return a.Perform(ctx, c.RunID(), call)
	}, flow.StepOptions{Ticket: ticket})
	return err
}

// runMetered has a step without a ticket, and then one with a ticket for key.
func (a *FeatureApp) runMetered(c *flow.Context, key string) (string, error) {
	if err := a.runStep(c, charge, flow.Ticket{}); err != nil {
		return "", err
	}
	return "called", a.runStep(c, wf.Step("call"), flow.Ticket{Limit: APILimit, Key: key})
}

// runTalk emits items from two steps. The first attempt of the second fails, so its items are discarded.
func (a *FeatureApp) runTalk(c *flow.Context, _ string) (string, error) {
	if err := a.runStep(c, wf.Step("greet"), flow.Ticket{}, "hello", "zwölf<&>"); err != nil {
		return "", err
	}
	return "said", a.runStep(c, wf.Flaky("answer"), flow.Ticket{}, "yes")
}

// runCrawl maps the words of pages, two at a time. A page whose name starts with "slow" sleeps after its step.
func (a *FeatureApp) runCrawl(c *flow.Context, pages string) (string, error) {
	results, err := flow.Map(c, "pages", strings.Fields(pages), 2, func(c *flow.Context, _ int, page string) (string, error) {
		err := a.runStep(c, wf.Step("fetch-"+page), flow.Ticket{})
		if err == nil && strings.HasPrefix(page, "slow") {
			err = flow.Sleep(c, page, time.Hour)
		}
		return strings.ToUpper(page), err
	})
	return strings.Join(results, " "), err
}

// runRace selects between the signal "go" and an attached child in queue, which waits for its own signal "go".
func (a *FeatureApp) runRace(c *flow.Context, queue string) (string, error) {
	flow.Version(c, 1)
	kid, err := flow.StartChild(c, a.ScriptsIn(queue), c.RunID()+"/kid", wf.NewScript(charge, awaitGo).WithUndo(refund))
	if err != nil {
		return "", err
	}
	switch winner, err := flow.Select(c, "first", 2*time.Hour, flow.OnSignal[string]("go"), kid); {
	case errors.Is(err, flow.ErrTimeout):
		return "timeout", nil
	case err != nil:
		return "", err
	case winner == 0:
		return flow.WaitForSignal[string](c, "go", 0)
	}
	trail, err := kid.Wait(c)
	return "(" + trail + ")", err
}

// runEntity handles one signal and then sleeps, so that the others stay unread until the run starts over.
func (a *FeatureApp) runEntity(c *flow.Context, _ string) (string, error) {
	item, err := flow.WaitForSignal[string](c, "item", 0)
	if err != nil {
		return "", err
	}
	if err := a.runStep(c, wf.Step("handle-"+item), flow.Ticket{}); err != nil {
		return "", err
	}
	return item, flow.Sleep(c, "rest", time.Hour)
}
