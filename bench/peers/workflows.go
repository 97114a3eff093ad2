package main

import (
	"context"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/bench/peers/internal/workload"
)

// workflowRow returns a workload in which each caller runs one workflow after another, in a fresh database.
func workflowRow(callers int, settings jobs.FlowSettings) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error {
		if p.name == dbosName {
			return withDBOSWorkflows(ctx, p.peer, func(w jobs.LocalWorkflows) error { return measureWorkflows(ctx, w, callers, m) })
		}
		return withFlow(ctx, p.peer, settings, func(f jobs.Flow) error { return measureWorkflows(ctx, f, callers, m) })
	}
}

// withFlow calls use with a running engine on a fresh database.
func withFlow(ctx context.Context, p peer, settings jobs.FlowSettings, use func(jobs.Flow) error) error {
	uri, err := p.recreateDatabase(ctx, "flow")
	if err != nil {
		return err
	}
	return withFlowAt(ctx, p.name, uri, settings, options.Client(), launchAnd(ctx, use))
}

// withFlowAt calls use with an engine that is not running yet.
func withFlowAt(ctx context.Context, name, uri string, s jobs.FlowSettings, opts *options.ClientOptions, use func(jobs.Flow) error) error {
	db, err := workload.Connect(uri, opts)
	if err != nil {
		return err
	}
	defer workload.Disconnect(db)
	engine, err := flowOpeners[name](ctx, db, s)
	if err != nil {
		return err
	}
	defer engine.Stop()
	return use(engine)
}

func launchAnd(ctx context.Context, use func(jobs.Flow) error) func(jobs.Flow) error {
	return func(f jobs.Flow) error {
		if err := f.Launch(ctx); err != nil {
			return err
		}
		return use(f)
	}
}

func measureWorkflows(ctx context.Context, engine jobs.Workflows, callers int, m *meter) error {
	one := func(ctx context.Context) error { return runCheckedWorkflow(ctx, engine) }
	warmUps := 2 * callers // these open the connections
	if err := jobs.RunWithCallers(ctx, callers, warmUps, one); err != nil {
		return err
	}
	if err := m.Measure(ctx, func() error { return jobs.RunWithCallers(ctx, callers, m.jobs, one) }); err != nil {
		return err
	}
	return expectStoredWorkflows(ctx, engine, int64(warmUps+m.jobs))
}

func runCheckedWorkflow(ctx context.Context, engine jobs.Workflows) error {
	steps, err := engine.RunWorkflow(ctx)
	if err == nil && steps != jobs.StepsPerWorkflow {
		err = fmt.Errorf("a workflow returned %d, want %d", steps, jobs.StepsPerWorkflow)
	}
	return err
}

func expectStoredWorkflows(ctx context.Context, engine jobs.Workflows, want int64) error {
	workflows, checkpoints, err := engine.CountStored(ctx)
	if err == nil && (workflows != want || checkpoints != want*jobs.StepsPerWorkflow) {
		err = fmt.Errorf("the database has %d successful workflows and %d checkpoints, want %d and %d",
			workflows, checkpoints, want, want*jobs.StepsPerWorkflow)
	}
	return err
}

// expectSuccessfulWorkflows ignores checkpoints, because the engines store signals and children differently.
func expectSuccessfulWorkflows(ctx context.Context, engine jobs.Workflows, want int) error {
	workflows, _, err := engine.CountStored(ctx)
	if err == nil && workflows != int64(want) {
		err = fmt.Errorf("the database has %d successful workflows, want %d", workflows, want)
	}
	return err
}
