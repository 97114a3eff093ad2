package main

import (
	"context"
	"time"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/flow"
)

const requestName = "echo"

var echoConfig = flowConfig{workflow: func(c *flow.Context, _ int) error {
	for i := 0; ; i++ {
		if err := flow.Answer(c, requestName, 0, func(n int) int { c.SetState(i); return n }); err != nil {
			return err
		}
	}
}}

func (f *flowFixture) ask(ctx context.Context, id string, n int) error {
	var reply int
	err := f.engine.Ask(ctx, id, requestName, n, sample.NewID(), &reply)
	return expectCount("as the reply", reply, n, err)
}

// askTogether sends one request from each caller, spread over the runs.
func (f *flowFixture) askTogether(ctx context.Context, ids []string, callers int) error {
	return harness.RunConcurrently(ctx, callers, callers, func(ctx context.Context, _, i int) error {
		return f.ask(ctx, ids[i%len(ids)], i+1)
	})
}

// startWaiting starts runs, and returns their IDs once all are suspended.
func (f *flowFixture) startWaiting(ctx context.Context, runs int) ([]string, error) {
	ids := make([]string, runs)
	return ids, harness.RunConcurrently(ctx, limitCallers, runs, func(ctx context.Context, _, i int) error {
		ids[i] = sample.NewID()
		if err := f.start(ctx, ids[i], 0, flow.Ticket{}); err != nil {
			return err
		}
		return f.waitUntilSuspended(ctx, ids[i])
	})
}

func (f *flowFixture) waitUntilSuspended(ctx context.Context, id string) error {
	for {
		if d, err := f.engine.Describe(ctx, id); err != nil || d.Summary.Status == "WAITING" {
			return err
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// measureAskBurst times concurrent requests until the last reply. The callers use the engine that executes the runs.
func measureAskBurst(ctx context.Context, t *testbed) (samples, error) {
	callers := t.size(1_000, 10)
	got := samples{}
	return got, withFlow(ctx, t.newDatabase(), echoConfig, func(f *flowFixture) error {
		f.launch(ctx)
		for name, runs := range map[string]int{"many": callers, "one": 1} {
			ids, err := f.startWaiting(ctx, runs)
			if err != nil {
				return err
			}
			start := time.Now()
			if err := f.askTogether(ctx, ids, callers); err != nil {
				return err
			}
			got.add(name, time.Since(start).Seconds())
		}
		return nil
	})
}
