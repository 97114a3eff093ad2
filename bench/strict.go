package main

import (
	"context"
	"strconv"
	"time"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/flow"
)

// This file measures the cost of flow.Options.Strict.

// strictCase is a workload of runs with five steps.
type strictCase struct {
	name          string
	callers, runs int
	wakes         bool // each run waits for a signal after its steps, and only the time from that signal counts
}

var strictCases = []strictCase{
	{name: "concurrent", callers: 32, runs: 1_500},
	{name: "single", callers: 1, runs: 150},
	{name: "wake", callers: 32, runs: 1_000, wakes: true},
}

func (c strictCase) measure(ctx context.Context, t *testbed) (samples, error) {
	return t.alternate(ctx, 7, c.variant(t, "strict", true), c.variant(t, "default", false))
}

func (c strictCase) variant(t *testbed, name string, strict bool) variant {
	return func(ctx context.Context, got samples) error {
		return withFleet(ctx, t.newDatabase(), fleetConfig{workers: c.callers, strict: strict}, func(f *fleet) error {
			m := f.members[0]
			runs := t.size(c.runs, 4)
			workflow := flow.Register(m.engine, "steps", c.execute)
			f.launch(ctx)
			// The first trial opens the connections.
			if err := c.runTrial(ctx, f, workflow, samples{}, name, t.size(2*c.callers, 1)); err != nil {
				return err
			}
			return c.runTrial(ctx, f, workflow, got, name, runs)
		})
	}
}

func (c strictCase) execute(fc *flow.Context, job sample.Job) (_ int, err error) {
	for step := range 5 {
		if job, err = flow.Step(fc, strconv.Itoa(step), func(context.Context) (sample.Job, error) { return job, nil }); err != nil {
			return 0, err
		}
	}
	if c.wakes {
		_, err = flow.WaitForSignal[int](fc, "wake", 0)
	}
	return job.Number, err
}

func (c strictCase) runTrial(ctx context.Context, f *fleet, w *flow.Workflow[sample.Job, int], got samples, name string, runs int) error {
	m := f.members[0]
	ids := make([]string, runs)
	start := func(ctx context.Context, i int) error {
		ids[i] = sample.NewID()
		_, err := w.Start(ctx, ids[i], sample.NewJob(i))
		return err
	}
	begin := start
	if c.wakes {
		begin = func(ctx context.Context, i int) error { return m.engine.Signal(ctx, ids[i], "wake", 1, "") }
		err := harness.RunConcurrently(ctx, c.callers, runs, func(ctx context.Context, _, i int) error {
			if err := start(ctx, i); err != nil {
				return err
			}
			return m.waitUntil(ctx, ids[i], isWaiting)
		})
		if err != nil {
			return err
		}
	}
	return f.recordCost(ctx, got, name, runs, func() error {
		began := time.Now()
		defer func() { got.add(name, float64(runs)/time.Since(began).Seconds()) }()
		return harness.RunConcurrently(ctx, c.callers, runs, func(ctx context.Context, _, i int) error {
			if err := begin(ctx, i); err != nil {
				return err
			}
			number, err := w.Handle(ids[i]).Result(ctx)
			return expectCount("as the result", number, i, err)
		})
	})
}
