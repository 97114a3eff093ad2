// Package workflows is an application of package flow whose runs interpret scripts and record their effects. It uses
// only the public API, and compiles with the current code and with the latest release.
//
// The frozen databases hold its runs, so the names of its calls and its stored types must not change.
package workflows

import (
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// MailQueue is the name of the second queue.
const MailQueue = "mail"

// Queues lists the names of both queues.
var Queues = []string{"", MailQueue}

// Options configures an App.
type Options struct {
	// Name identifies the process in the recorded attempts.
	Name string
	// Backoff is the delay after a failed attempt.
	Backoff time.Duration
	// Step holds the other defaults of the steps.
	Step flow.StepOptions
	// TickEvery, if not zero, is the period of the schedule "tick".
	TickEvery time.Duration
	// HasBug makes the call Bug panic.
	HasBug bool
	// AfterEffect, if not nil, is called in each attempt that is about to succeed.
	AfterEffect func(run string, call Call)
	// Configure, if not nil, changes the options of each engine.
	Configure func(*flow.Options)
}

// App is one process of the application, with an engine for each queue.
type App struct {
	Engines map[string]*flow.Engine // by queue
	Effects Effects
	// Deployed replaces the function of the workflow "script", by run ID. Change it only while the engines are idle.
	Deployed map[string]func(*flow.Context) error
	// Expected has the names that the workflow "script" passes to ExpectSignals. Change it only while the engines are idle.
	Expected []string

	opts    Options
	store   *mongostore.Store
	scripts map[string]*flow.Workflow[Script, string] // by queue
}

// New returns an App whose engines are not running.
func New(client *mongo.Client, cfg mongostore.Config, opts Options) (*App, error) {
	store, err := mongostore.New(client, cfg)
	if err != nil {
		return nil, err
	}
	a := &App{
		Engines: map[string]*flow.Engine{}, Effects: newEffects(client.Database(cfg.Database), cfg.Prefix),
		opts: opts, store: store, scripts: map[string]*flow.Workflow[Script, string]{}, Deployed: map[string]func(*flow.Context) error{},
	}
	opts.Step.Backoff = func(int) time.Duration { return opts.Backoff }
	for _, queue := range Queues {
		// The timeouts are long, so that a slow machine does not make a live process repeat a step.
		engineOptions := flow.Options{
			Queue: queue, Workers: 4, LeaseFor: time.Minute, StopTimeout: time.Minute, PollEvery: 100 * time.Millisecond,
			Step: opts.Step,
		}
		if opts.Configure != nil {
			opts.Configure(&engineOptions)
		}
		if a.Engines[queue], err = flow.New(store, engineOptions); err != nil {
			return nil, err
		}
		a.scripts[queue] = flow.Register(a.Engines[queue], "script", a.runScript)
	}
	if period := opts.TickEvery; period > 0 {
		next := func(last time.Time) time.Time { return last.Truncate(period).Add(period) }
		a.scripts[""].Schedule("tick", next, func(time.Time) Script { return NewScript(Step("report"), Transaction("count")) })
	}
	return a, nil
}

// Setup creates the collections of both queues and of the effects.
func (a *App) Setup(ctx context.Context) error {
	return errors.Join(a.Engines[""].Setup(ctx), a.Engines[MailQueue].Setup(ctx), a.Effects.create(ctx))
}

// Start starts a run of script, with its queue as a label.
func (a *App) Start(ctx context.Context, queue, id string, script Script) error {
	_, err := a.scripts[queue].Start(ctx, id, script, flow.StartOptions{Labels: map[string]string{"queue": "flow " + queue}})
	return err
}

// StartWith starts a run of script in the first queue.
func (a *App) StartWith(ctx context.Context, id string, script Script, opts flow.StartOptions) error {
	_, err := a.scripts[""].Start(ctx, id, script, opts)
	return err
}

// Scripts returns the workflow "script" of the first queue.
func (a *App) Scripts() *flow.Workflow[Script, string] { return a.scripts[""] }

// ScriptsIn returns the workflow "script" of a queue.
func (a *App) ScriptsIn(queue string) *flow.Workflow[Script, string] { return a.scripts[queue] }

// Perform is the function of a step of run. It records the attempt, and returns its number.
func (a *App) Perform(ctx context.Context, run string, call Call) (int, error) {
	number, err := a.Effects.attempt(ctx, a.opts.Name, run, call)
	if err == nil && a.opts.AfterEffect != nil {
		a.opts.AfterEffect(run, call)
	}
	return number, err
}

// Close closes the store, but not the client.
func (a *App) Close(ctx context.Context) error { return a.store.Close(ctx) }
