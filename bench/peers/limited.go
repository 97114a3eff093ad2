package main

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

const limitedPrefix = "flow/limited"

func limitedRows() []rowSpec {
	return []rowSpec{
		{name: limitedPrefix, run: limitedRow(0), jobs: jobCounts{600, 600, 0, 600}},
		{name: limitedPrefix + "/50ms", run: limitedRow(50 * time.Millisecond), jobs: jobCounts{300, 300, 0, 300}},
	}
}

// limitedRow returns a workload that clears a backlog, in a fresh database. Each step sleeps for the given time.
func limitedRow(sleep time.Duration) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error {
		uri, err := p.recreateDatabase(ctx, "flow")
		if err != nil {
			return err
		}
		steps := newStepWatcher(m.jobs, sleep)
		if p.name != dbosName {
			settings := jobs.FlowSettings{LimitedStep: steps.step}
			return withFlowAt(ctx, p.name, uri, settings, options.Client(), func(f jobs.Flow) error { return measureLimited(ctx, f, steps, m) })
		}
		q, err := openLimitedDBOS(ctx, uri, steps.step)
		if err != nil {
			return err
		}
		defer q.close()
		return measureLimited(ctx, q, steps, m)
	}
}

// measureLimited starts the clock once every slot is taken, so that neither engine is charged for its start.
func measureLimited(ctx context.Context, q jobs.LimitedQueue, steps *stepWatcher, m *meter) error {
	if err := jobs.RunConcurrently(ctx, m.jobs, q.EnqueueLimited); err != nil {
		return err
	}
	if err := q.Launch(ctx); err != nil {
		return err
	}
	if err := jobs.ReceiveN(ctx, min(m.jobs, jobs.LimitedConcurrency), steps.begun); err != nil {
		return err
	}
	want := int64(m.jobs)
	err := m.Measure(ctx, func() error {
		close(steps.gate)
		err := jobs.ReceiveN(ctx, 1, steps.allEnded)
		for succeeded := int64(0); err == nil && succeeded < want; {
			succeeded, err = q.CountSucceeded(ctx)
		}
		return err
	})
	if err != nil {
		return err
	}
	workflows, checkpoints, err := q.CountStored(ctx)
	switch {
	case err != nil:
		return err
	case steps.excess.Load() > 0:
		return fmt.Errorf("%d steps began beyond the concurrency of %d", steps.excess.Load(), jobs.LimitedConcurrency)
	case workflows != want || checkpoints != want || steps.ended.Load() != want:
		return fmt.Errorf("got %d successful workflows, %d checkpoints and %d executed steps, want %d of each",
			workflows, checkpoints, steps.ended.Load(), want)
	}
	return nil
}

// stepWatcher is the step of every workflow. It checks the limit from the inside.
type stepWatcher struct {
	total                  int64
	sleep                  time.Duration
	begun                  chan struct{} // receives a value from each of the first steps
	gate, allEnded         chan struct{}
	running, ended, excess atomic.Int64
}

func newStepWatcher(total int, sleep time.Duration) *stepWatcher {
	return &stepWatcher{
		total: int64(total), sleep: sleep,
		begun: make(chan struct{}, jobs.LimitedConcurrency), gate: make(chan struct{}), allEnded: make(chan struct{}),
	}
}

func (w *stepWatcher) step(ctx context.Context) (jobs.Payload, error) {
	if w.running.Add(1) > jobs.LimitedConcurrency {
		w.excess.Add(1)
	}
	select {
	case w.begun <- struct{}{}:
	default:
	}
	err := jobs.ReceiveN(ctx, 1, w.gate)
	time.Sleep(w.sleep)
	w.running.Add(-1)
	if w.ended.Add(1) == w.total {
		close(w.allEnded)
	}
	return jobs.SamplePayload, err
}
