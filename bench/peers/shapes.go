package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// In these rows, workflows with a child, actions, a limit or slow steps execute in the caller's process.

const maxStepTime = 20 * time.Millisecond

// withLocalWorkflows calls use with the peer's running engine, on a fresh database.
func withLocalWorkflows(ctx context.Context, p peer, use func(jobs.LocalWorkflows) error) error {
	if p.name == dbosName {
		return withDBOSWorkflows(ctx, p, use)
	}
	return withFlow(ctx, p, jobs.FlowSettings{}, options.Client(), func(f jobs.Flow) error { return use(f) })
}

// childLatency measures the time from the start of a parent to its result.
func childLatency(ctx context.Context, p openPeer, m *meter) error {
	return withLocalWorkflows(ctx, p.peer, func(w jobs.LocalWorkflows) error { return measureParents(ctx, w, m) })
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

// actionsLatency measures the time from the start of a run of three actions to its result.
func actionsLatency(ctx context.Context, p openPeer, m *meter) error {
	return withFlow(ctx, p.peer, jobs.FlowSettings{}, options.Client(), func(f jobs.Flow) error {
		err := f.RunActions(ctx) // opens the connections
		if err != nil {
			return err
		}
		return m.measureLatency(ctx, claimPause, f.RunActions, now)
	})
}

// limitedStepDelay measures the delay of a step that needs a slot of an unused limit.
func limitedStepDelay(ctx context.Context, p openPeer, m *meter) error {
	return withFlow(ctx, p.peer, jobs.FlowSettings{LimitedStep: jobs.SleepingStep(0)}, options.Client(), func(f jobs.Flow) error {
		_, err := f.TimeLimitedStep(ctx) // creates the limit
		if err != nil {
			return err
		}
		return m.measureDelay(ctx, idlePause, f.TimeLimitedStep)
	})
}

// sleepingRow is like workflowRow, with steps that sleep for up to maxStepTime.
func sleepingRow(callers int) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error {
		return withLocalWorkflows(ctx, p.peer, func(w jobs.LocalWorkflows) error {
			return measureWorkflows(ctx, &sleepingWorkflows{LocalWorkflows: w}, callers, m)
		})
	}
}

// sleepingWorkflows seeds each workflow's step times with its index, so that every peer gets the same times.
type sleepingWorkflows struct {
	jobs.LocalWorkflows
	started atomic.Uint64
}

func (s *sleepingWorkflows) RunWorkflow(ctx context.Context) (int, error) {
	random := rand.New(rand.NewPCG(1, s.started.Add(1)))
	stepTimes := make([]time.Duration, jobs.StepsPerWorkflow)
	for i := range stepTimes {
		stepTimes[i] = time.Duration(random.Int64N(int64(maxStepTime)))
	}
	return s.RunSleeping(ctx, stepTimes)
}
