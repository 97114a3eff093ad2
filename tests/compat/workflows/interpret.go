package workflows

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/execstore/mongostore/flow"
)

// runScript is the function of the workflow "script". The error of a cancelled run starts with its trail.
func (a *App) runScript(c *flow.Context, script Script) (string, error) {
	expectSignals(c, a.Expected)
	if fn := a.Deployed[c.RunID()]; fn != nil {
		return "deployed", fn(c)
	}
	b := &branch{app: a, c: c, trail: script.Trail}
	err := b.callAll(script.Calls)
	if errors.Is(err, flow.ErrCancelled) {
		b.stepOptions.IgnoreCancel = true
		if err = b.callAll(script.Undo); err == nil {
			err = fmt.Errorf("%s: %w", strings.Join(b.trail, " "), flow.ErrCancelled)
		}
	}
	return strings.Join(b.trail, " "), err
}

// Interpret makes one call for a function in App.Deployed.
func (a *App) Interpret(c *flow.Context, call Call) error { return (&branch{app: a, c: c}).call(call) }

// branch interprets the calls of one flow.Context.
type branch struct {
	app         *App
	c           *flow.Context
	stepOptions flow.StepOptions
	trail       []string
}

func (b *branch) callAll(calls []Call) error {
	for _, call := range calls {
		if err := b.call(call); err != nil {
			return err
		}
	}
	return nil
}

func (b *branch) call(call Call) error {
	switch call.Kind {
	case "step", "payment", "flaky", "broken", "transaction":
		return b.runStep(call)
	case "signal":
		payload, err := flow.WaitForSignal[string](b.c, call.Name, call.For)
		if errors.Is(err, flow.ErrTimeout) {
			payload, err = "timeout", nil
		}
		return b.addToTrail(Digest(payload), err)
	case "guard":
		guardSignals(b.c)
		return nil
	case "sleep":
		return flow.Sleep(b.c, call.Name, call.For)
	case "parallel":
		return b.runBranches(call.Branches)
	case "child":
		trail, err := flow.RunChild(b.c, b.app.scripts[call.Queue], b.c.RunID()+"/"+call.Name, NewScript(call.Calls...))
		return b.addToTrail("("+trail+")", err)
	case "continue":
		return flow.ContinueAsNew(Script{Calls: call.Calls, Trail: b.trail})
	case "bug":
		if b.app.opts.HasBug {
			panic("index out of range")
		}
		return nil
	}
	return fmt.Errorf("unknown call %q", call.Kind)
}

func (b *branch) addToTrail(word string, err error) error {
	if err == nil {
		b.trail = append(b.trail, word)
	}
	return err
}

// runStep stores the number of the successful attempt, so that a test can detect a later one.
func (b *branch) runStep(call Call) error {
	step := flow.Step[int]
	if call.Kind == "transaction" {
		step = flow.Transaction[int]
	}
	opts := b.stepOptions
	opts.IgnoreCancel = opts.IgnoreCancel || call.Kind == "payment"
	_, err := step(b.c, call.Name, func(ctx context.Context) (int, error) {
		return b.app.Perform(ctx, b.c.RunID(), call)
	}, opts)
	if err == nil {
		b.c.SetLabel("step", call.Name)
	}
	return b.addToTrail(call.Name, err)
}

func (b *branch) runBranches(calls [][]Call) error {
	trails := make([][]string, len(calls))
	err := flow.ForEach(b.c, calls, len(calls), func(c *flow.Context, i int, calls []Call) error {
		own := &branch{app: b.app, c: c, stepOptions: b.stepOptions}
		err := own.callAll(calls)
		trails[i] = own.trail
		return err
	})
	b.trail = append(b.trail, slices.Concat(trails...)...)
	return err
}
