package main

import (
	"context"

	"github.com/dbos-inc/dbos-transact-golang/dbos"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

func parentWorkflow(ctx dbos.Context, input jobs.Payload) (int, error) {
	return runAndWait(ctx, childWorkflow, input)
}

func childWorkflow(ctx dbos.Context, input jobs.Payload) (int, error) {
	_, err := dbos.RunAsStep(ctx, func(context.Context) (jobs.Payload, error) { return input, nil })
	return 1, err
}

func (d *dbosWorkflows) RunWithChild(context.Context) (int, error) {
	return runAndWait(d.running, parentWorkflow, jobs.SamplePayload)
}
