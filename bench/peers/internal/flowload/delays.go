package flowload

import (
	"context"
	"crypto/rand"
	"time"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/flow"
)

// slowStep is the input of a run that returns the time at which its only step ended.
type slowStep struct {
	Time    time.Duration
	Answers bool // another branch answers one request meanwhile
}

func runSlowStep(c *flow.Context, s slowStep) (ended time.Time, err error) {
	sleep := func(ctx context.Context) (time.Time, error) {
		select {
		case <-ctx.Done():
		case <-time.After(s.Time):
		}
		return time.Now(), nil
	}
	step := func(c *flow.Context) (err error) {
		ended, err = flow.Step(c, "sleep", sleep, flow.StepOptions{Interruptible: s.Time == untilCancelled})
		return err
	}
	if s.Answers {
		err = flow.Parallel(c, step, func(c *flow.Context) error { return flow.Answer(c, requestName, 0, double) })
	} else {
		err = step(c)
	}
	return ended, err
}

// untilCancelled is the time of a step that only Cancel ends.
const untilCancelled = time.Hour

func (w *workflows) TimeStartInTransaction(ctx context.Context) (time.Duration, error) {
	id := rand.Text()
	commitStart, err := jobs.InDriverTransaction(ctx, w.db.Client(), func(ctx context.Context) error {
		_, err := w.slow.Start(ctx, id, slowStep{})
		return err
	})
	if err != nil {
		return 0, err
	}
	stepTime, err := w.slow.Handle(id).Result(ctx)
	return stepTime.Sub(commitStart), err
}

func (w *workflows) TimeResult(ctx context.Context, stepTime time.Duration) (time.Duration, error) {
	handle, err := w.slow.Start(ctx, rand.Text(), slowStep{Time: stepTime})
	if err != nil {
		return 0, err
	}
	ended, err := handle.Result(ctx)
	return time.Since(ended), err
}

func (w *workflows) TimeAsk(ctx context.Context, after time.Duration) (time.Duration, error) {
	id := rand.Text()
	handle, err := w.slow.Start(ctx, id, slowStep{Time: untilCancelled, Answers: true})
	if err != nil {
		return 0, err
	}
	time.Sleep(after)
	began := time.Now()
	err = w.askToDouble(ctx, id, 1)
	if err != nil {
		return 0, err
	}
	took := time.Since(began)
	_, err = w.cancelSlowStep(ctx, id, handle)
	return took, err
}

func (w *workflows) TimeCancel(ctx context.Context, after time.Duration) (time.Duration, error) {
	id := rand.Text()
	handle, err := w.slow.Start(ctx, id, slowStep{Time: untilCancelled})
	if err != nil {
		return 0, err
	}
	time.Sleep(after)
	began := time.Now()
	ended, err := w.cancelSlowStep(ctx, id, handle)
	return ended.Sub(began), err
}

// cancelSlowStep fails unless the step had begun, because the run then has no result.
func (w *workflows) cancelSlowStep(ctx context.Context, id string, handle *flow.Handle[time.Time]) (ended time.Time, err error) {
	err = w.engine.Cancel(ctx, id)
	if err != nil {
		return time.Time{}, err
	}
	return handle.Result(ctx)
}
