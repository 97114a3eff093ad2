package flowload

import (
	"context"
	"crypto/rand"
	"strconv"
	"time"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/flow"
)

func runSleepingSteps(c *flow.Context, stepTimes []time.Duration) (done int, err error) {
	for i, stepTime := range stepTimes {
		if _, err := flow.Step(c, strconv.Itoa(i), jobs.SleepingStep(stepTime)); err != nil {
			return done, err
		}
		done++
	}
	return done, nil
}

func (w *workflows) RunSleeping(ctx context.Context, stepTimes []time.Duration) (int, error) {
	handle, err := w.sleeping.Start(ctx, rand.Text(), stepTimes)
	if err != nil {
		return 0, err
	}
	return handle.Result(ctx)
}

func (w *workflows) runOneChild(c *flow.Context, input jobs.Payload) (int, error) {
	return flow.RunChild(c, w.child, c.ChildID("only"), input)
}

func (w *workflows) RunWithChild(ctx context.Context) (int, error) {
	handle, err := w.oneChild.Start(ctx, rand.Text(), jobs.SamplePayload)
	if err != nil {
		return 0, err
	}
	return handle.Result(ctx)
}

const actionsPerRun = 3

func registerThreeActions(e *flow.Engine) *flow.Workflow[jobs.Payload, int] {
	book := flow.RegisterAction(e, "book",
		func(_ context.Context, input jobs.Payload) (jobs.Payload, error) { return input, nil },
		func(context.Context, jobs.Payload, jobs.Payload) error { return nil })
	return flow.Register(e, "actions", func(c *flow.Context, input jobs.Payload) (done int, err error) {
		for i := range actionsPerRun {
			_, err := book.Do(c, strconv.Itoa(i), input)
			if err != nil {
				return done, err
			}
			done++
		}
		return done, nil
	})
}

func (w *workflows) RunActions(ctx context.Context) error {
	handle, err := w.actions.Start(ctx, rand.Text(), jobs.SamplePayload)
	if err != nil {
		return err
	}
	return expectResult(ctx, handle, actionsPerRun)
}

func reportLimitedStep(c *flow.Context, _ jobs.Payload) (time.Time, error) {
	return flow.Step(c, "clock", jobs.ReadClock, flow.StepOptions{Ticket: flow.Ticket{Limit: limitName}})
}

func (w *workflows) TimeLimitedStep(ctx context.Context) (time.Duration, error) {
	handle, err := w.limitedStep.Start(ctx, rand.Text(), jobs.SamplePayload)
	if err != nil {
		return 0, err
	}
	started := time.Now()
	stepStart, err := handle.Result(ctx)
	return stepStart.Sub(started), err
}

func reportStepAfterSignal(c *flow.Context, _ jobs.Payload) (time.Time, error) {
	if _, err := flow.WaitForSignal[jobs.Payload](c, signalName, 0); err != nil {
		return time.Time{}, err
	}
	return flow.Step(c, "clock", jobs.ReadClock)
}

func (w *workflows) StartTimed(ctx context.Context) (jobs.TimedRun, error) {
	id := rand.Text()
	handle, err := w.timed.Start(ctx, id, jobs.SamplePayload)
	if err != nil {
		return jobs.TimedRun{}, err
	}
	return jobs.TimedRun{
		Signal:    func(ctx context.Context) error { return w.engine.Signal(ctx, id, signalName, jobs.SamplePayload, "") },
		StepStart: handle.Result,
	}, w.waitUntilSuspended(ctx, id)
}
