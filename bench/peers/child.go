package main

import (
	"context"
	"fmt"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// childLatency measures the time from the start of a parent to its result. Both runs execute in the caller's process.
func childLatency(ctx context.Context, p openPeer, m *meter) error {
	if p.name == dbosName {
		return withDBOSWorkflows(ctx, p.peer, func(w jobs.LocalWorkflows) error { return measureParents(ctx, w, m) })
	}
	return withFlow(ctx, p.peer, jobs.FlowSettings{}, func(f jobs.Flow) error { return measureParents(ctx, f, m) })
}

func measureParents(ctx context.Context, engine jobs.LocalWorkflows, m *meter) error {
	one := func(ctx context.Context) error {
		steps, err := engine.RunWithChild(ctx)
		if err == nil && steps != 1 {
			err = fmt.Errorf("a parent returned %d, want 1", steps)
		}
		return err
	}
	if err := one(ctx); err != nil { // opens the connections
		return err
	}
	if err := m.measureLatency(ctx, claimPause, one, now); err != nil {
		return err
	}
	return expectSuccessfulWorkflows(ctx, engine, 2*(1+m.jobs))
}
