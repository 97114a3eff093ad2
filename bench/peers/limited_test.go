package main

import (
	"context"
	"strings"
	"testing"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// fakeLimitedQueue executes its steps from a fixed number of goroutines, and reports fixed counts.
type fakeLimitedQueue struct {
	steps                  *stepWatcher
	workers                int
	workflows, checkpoints int64
}

func (fakeLimitedQueue) EnqueueLimited(context.Context) error { return nil }

func (f fakeLimitedQueue) Launch(ctx context.Context) error {
	f.steps.running.Add(int64(f.workers - jobs.LimitedConcurrency)) // further workers are in a step throughout
	go func() {
		_ = harness.RunConcurrently(ctx, jobs.LimitedConcurrency, int(f.steps.total), func(ctx context.Context, _, _ int) error {
			_, err := f.steps.step(ctx)
			return err
		})
	}()
	return nil
}

func (f fakeLimitedQueue) CountSucceeded(context.Context) (int64, error) { return f.workflows, nil }

func (f fakeLimitedQueue) CountStored(context.Context) (workflows, checkpoints int64, err error) {
	return f.workflows, f.checkpoints, nil
}

func TestLimitedRowVerifiesItsWork(t *testing.T) {
	for _, tc := range []struct {
		queue fakeLimitedQueue
		want  string
	}{
		{fakeLimitedQueue{workers: jobs.LimitedConcurrency, workflows: 50, checkpoints: 50}, ""},
		{fakeLimitedQueue{workers: jobs.LimitedConcurrency + 1, workflows: 50, checkpoints: 50}, "beyond the concurrency"},
		{fakeLimitedQueue{workers: jobs.LimitedConcurrency, workflows: 50, checkpoints: 49}, "49 checkpoints"},
	} {
		tc.queue.steps = newStepWatcher(50, 0)
		err := measureLimited(t.Context(), tc.queue, tc.queue.steps, &meter{jobs: 50, server: fakeWorkflows{}})
		if (err == nil) != (tc.want == "") || err != nil && !strings.Contains(err.Error(), tc.want) {
			t.Errorf("got %v, want %q", err, tc.want)
		}
	}
}
