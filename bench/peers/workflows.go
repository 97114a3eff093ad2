package main

import (
	"context"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/bench/peers/internal/flowload"
	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/bench/peers/internal/workload"
	"github.com/execstore/mongostore/flow"
)

var openOrdinaryFlow flowOpener = flowload.Open

func openPipelinedFlow(ctx context.Context, db *mongo.Database) (jobs.Flow, error) {
	return flowload.OpenWithStepOptions(ctx, db, flow.StepOptions{MayRepeatAfterCrash: true})
}

// workflowRow returns a workload in which each caller runs one workflow after another, in a fresh database.
func workflowRow(callers int, open flowOpener) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error {
		if p.name == dbosName {
			return withDBOSWorkflows(ctx, p.peer, func(w jobs.Workflows) error { return measureWorkflows(ctx, w, callers, m) })
		}
		clientOptions := options.Client()
		if callers == 1 { // monitoring costs CPU, which concurrent callers lack
			clientOptions.SetMonitor(m.commands.monitor())
		}
		return withFlow(ctx, p.peer, open, clientOptions, func(f jobs.Flow) error { return measureWorkflows(ctx, f, callers, m) })
	}
}

// withFlow calls use with a running engine on a fresh database. The base revision ignores open, and is skipped if it
// has no package flow.
func withFlow(ctx context.Context, p peer, open flowOpener, opts *options.ClientOptions, use func(jobs.Flow) error) error {
	if p.name == baseName {
		if open = openBaseFlow; open == nil {
			return nil
		}
	}
	uri, err := p.recreateDatabase(ctx, "flow")
	if err != nil {
		return err
	}
	db, err := workload.Connect(uri, opts)
	if err != nil {
		return err
	}
	defer workload.Disconnect(db)
	engine, err := open(ctx, db)
	if err != nil {
		return err
	}
	defer engine.Stop()
	return use(engine)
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

// signalLatency measures the time from the call of Signal to the return of Result, for runs that are suspended.
func signalLatency(ctx context.Context, p openPeer, m *meter) error {
	return withFlow(ctx, p.peer, openOrdinaryFlow, options.Client(), func(f jobs.Flow) error {
		waiting := make(chan func(context.Context) error, m.jobs)
		err := jobs.RunConcurrently(ctx, m.jobs, func(ctx context.Context) error {
			finish, err := f.StartWaiting(ctx)
			waiting <- finish
			return err
		})
		if err != nil {
			return err
		}
		pause := func() { time.Sleep(30 * time.Millisecond) } // longer than an engine's minimum interval between claims
		return m.measureLatency(ctx, pause, func(ctx context.Context) error { return (<-waiting)(ctx) }, now)
	})
}
