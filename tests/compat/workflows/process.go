package workflows

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/mongostoretest"
)

const (
	// Moment is a Process's backoff, and a short time for sleeps and timeouts.
	Moment = time.Millisecond
	// TickEvery is the period of a Process's schedule.
	TickEvery = 9 * time.Second
)

// Epoch is the time at which the clock of a Process starts. It is a multiple of TickEvery.
var Epoch = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

// Command is an instruction for a Process. Run is the ID of a run in the first queue.
type Command struct {
	Verb          string
	Run           string    `json:",omitempty"`
	Script        Script    `json:",omitzero"`  // for "start"
	Name, Payload string    `json:",omitempty"` // for "signal"; the payload is also the key
	Now           time.Time `json:",omitzero"`  // for "set clock"
}

// Process is an App that a test controls with commands, so that it can be another release's program. Its engines
// last as long as it does. It is not safe for concurrent use.
type Process struct {
	*App
	clock       *mongostoretest.Clock
	stopEngines func() error // nil unless the engines are running
}

// NewProcess returns a Process whose engines are not running.
func NewProcess(client *mongo.Client, database, name string, step flow.StepOptions) (*Process, error) {
	clock := mongostoretest.NewClock(Epoch)
	opts := Options{Name: name, Backoff: Moment, Step: step, TickEvery: TickEvery}
	app, err := New(client, mongostore.Config{Database: database, Clock: clock, OpTimeout: 2 * time.Minute}, opts)
	return &Process{App: app, clock: clock}, err
}

// Do executes a command. The engines that "run" starts continue until "stop" or the end of ctx.
func (p *Process) Do(ctx context.Context, c Command) (err error) {
	switch engine := p.Engines[""]; c.Verb {
	case "set clock":
		p.clock.Advance(c.Now.Sub(p.clock.Now()))
	case "drain":
		if _, err = engine.Drain(ctx); err == nil {
			_, err = p.Engines[MailQueue].Drain(ctx)
		}
	case "run":
		p.runEngines(ctx)
	case "stop":
		if p.stopEngines != nil {
			err, p.stopEngines = p.stopEngines(), nil
		}
	case "start":
		err = p.Start(ctx, "", c.Run, c.Script)
	case "signal":
		err = engine.Signal(ctx, c.Run, c.Name, c.Payload, c.Payload)
	case "cancel":
		err = engine.Cancel(ctx, c.Run)
	case "repair and resume":
		err = errors.Join(p.Effects.Repair(ctx, c.Run, c.Name), engine.Resume(ctx, c.Run))
	case "pause":
		_, err = engine.Store().Pause(ctx, c.Run)
	case "end pause":
		_, err = engine.Store().Resume(ctx, c.Run)
	default:
		err = fmt.Errorf("unknown command %q", c.Verb)
	}
	return err
}

func (p *Process) runEngines(ctx context.Context) {
	if p.stopEngines != nil {
		return
	}
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan error, len(p.Engines))
	for _, engine := range p.Engines {
		go func() { ended <- engine.Run(ctx) }()
	}
	p.stopEngines = func() (err error) {
		cancel()
		for range p.Engines {
			err = errors.Join(err, <-ended)
		}
		return err
	}
}
