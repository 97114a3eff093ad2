package flowload

import (
	"context"
	"crypto/rand"
	"time"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/flow"
)

func reportStep(c *flow.Context, _ jobs.Payload) (time.Time, error) {
	return flow.Step(c, "clock", jobs.ReadClock)
}

func (w *workflows) TimeStartInTransaction(ctx context.Context) (time.Duration, error) {
	id := rand.Text()
	commitStart, err := jobs.InDriverTransaction(ctx, w.db.Client(), func(ctx context.Context) error {
		_, err := w.clock.Start(ctx, id, jobs.SamplePayload)
		return err
	})
	if err != nil {
		return 0, err
	}
	stepTime, err := w.clock.Handle(id).Result(ctx)
	return stepTime.Sub(commitStart), err
}

func reportStepAfterSignal(c *flow.Context, input jobs.Payload) (time.Time, error) {
	if _, err := flow.WaitForSignal[jobs.Payload](c, signalName, 0); err != nil {
		return time.Time{}, err
	}
	return reportStep(c, input)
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
