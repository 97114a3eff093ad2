package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// The rows that compare package flow with DBOS, and the row that is the baseline for their cost.
const (
	flowPrefix        = "flow/"
	flowConcurrentRow = flowPrefix + "concurrent"
	flowSingleRow     = flowPrefix + "single"
	stepsRow          = "steps"
)

func isFlowRow(name string) bool { return strings.HasPrefix(name, flowPrefix) }

// workflowEngine is a running engine of durable functions. It is separate from jobs.Engine, because the base
// revision may have no package flow.
type workflowEngine interface {
	// runWorkflow starts a workflow, waits for it, and returns its result: the number of its steps.
	runWorkflow(ctx context.Context) (int, error)
	// countStored returns the number of successful workflows and of step results in the database.
	countStored(ctx context.Context) (workflows, checkpoints int64, err error)
	stop()
}

// workflowRow returns a workload in which each caller runs one workflow after another. It has a database of its
// own, so that DBOS does not poll the queue of the other rows.
func workflowRow(callers int) func(context.Context, openPeer, *meter) error {
	return func(ctx context.Context, s openPeer, m *meter) error {
		uri, err := s.server.recreateDatabase(ctx, "peers_flow_"+strings.ToLower(s.name))
		if err != nil {
			return err
		}
		start := startFlow
		if s.name == dbosName {
			start = startDBOSWorkflows
		}
		engine, err := start(ctx, uri)
		if err != nil {
			return err
		}
		defer engine.stop()
		return measureWorkflows(ctx, engine, callers, m)
	}
}

func measureWorkflows(ctx context.Context, engine workflowEngine, callers int, m *meter) error {
	one := func(ctx context.Context) error {
		steps, err := engine.runWorkflow(ctx)
		if err == nil && steps != jobs.StepsPerWorkflow {
			err = fmt.Errorf("a workflow returned %d, want %d", steps, jobs.StepsPerWorkflow)
		}
		return err
	}
	warmUps := 2 * callers // these open the connections
	if err := jobs.RunWithCallers(ctx, callers, warmUps, one); err != nil {
		return err
	}
	if err := m.Measure(ctx, func() error { return jobs.RunWithCallers(ctx, callers, m.jobs, one) }); err != nil {
		return err
	}
	workflows, checkpoints, err := engine.countStored(ctx)
	if want := int64(warmUps + m.jobs); err == nil && (workflows != want || checkpoints != want*jobs.StepsPerWorkflow) {
		err = fmt.Errorf("the database has %d successful workflows and %d checkpoints, want %d and %d", workflows, checkpoints, want, want*jobs.StepsPerWorkflow)
	}
	return err
}
