package main

import (
	"context"
	"time"

	"github.com/dbos-inc/dbos-transact-golang/dbos"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

func sleepingWorkflow(ctx dbos.Context, stepTimes []time.Duration) (done int, err error) {
	for _, stepTime := range stepTimes {
		if _, err := dbos.RunAsStep(ctx, jobs.SleepingStep(stepTime)); err != nil {
			return done, err
		}
		done++
	}
	return done, nil
}

func (d *dbosWorkflows) RunSleeping(_ context.Context, stepTimes []time.Duration) (int, error) {
	return runAndWait(d.running, sleepingWorkflow, stepTimes)
}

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
