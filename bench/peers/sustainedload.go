package main

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

type (
	serviceOpener   = func(jobs.Services, context.Context) (jobs.Service, error)
	serviceWorkload = func(context.Context, jobs.Service, *meter) error
)

var (
	openJobService    serviceOpener = jobs.Services.OpenJobService
	openOutboxService serviceOpener = jobs.Services.OpenOutboxService
)

// serviceRow returns a workload on a fresh database. The service's worker has its own client, so that it gets every job
// from the database.
func serviceRow(open serviceOpener, measure serviceWorkload) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error {
		uri, err := p.recreateDatabase(ctx, "jobs")
		if err != nil {
			return err
		}
		settings := jobs.Settings{IsTuned: p.name == riverName} // river's defaults allow only 1,000 jobs per second
		var callers, worker jobs.Service
		for _, service := range []*jobs.Service{&callers, &worker} {
			engine, err := engineOpeners[p.name](ctx, uri, settings)
			if err != nil {
				return err
			}
			defer engine.Close()
			if *service, err = open(engine.(jobs.Services), ctx); err != nil {
				return err
			}
		}
		callers.StartWorker = worker.StartWorker
		return measure(ctx, callers, m)
	}
}

// measureLoad stores jobs for the plan's duration, and ends when the worker has finished them.
func (s sustainedPlan) measureLoad(ctx context.Context, service jobs.Service, m *meter) error {
	var stored, finished atomic.Int64
	unfinished := make(chan struct{}, s.maxUnfinished)
	stop, err := service.StartWorker(ctx, func() {}, func() {
		finished.Add(1)
		select {
		case <-unfinished:
		default: // a repeated job, which verifyFinished reports
		}
	})
	if err != nil {
		return err
	}
	defer stop()
	submit := func(ctx context.Context) error {
		select {
		case unfinished <- struct{}{}:
			stored.Add(1)
			return service.Submit(ctx)
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	load := func(d time.Duration) error {
		if err := callFor(ctx, d, submit); err != nil {
			return err
		}
		return awaitFinished(ctx, &finished, stored.Load())
	}
	if err := load(s.warmUp); err != nil {
		return err
	}
	if err := m.measureSustained(ctx, s.firstPeriod, &finished, func() error { return load(s.duration) }); err != nil {
		return err
	}
	return verifyFinished(ctx, service, &finished, stored.Load())
}

func (s sustainedPlan) runWorkflows(ctx context.Context, p openPeer, m *meter) error {
	measure := func(engine jobs.LocalWorkflows) error {
		var finished atomic.Int64
		one := func(ctx context.Context) error {
			defer finished.Add(1)
			return runCheckedWorkflow(ctx, engine)
		}
		if err := callFor(ctx, s.warmUp, one); err != nil {
			return err
		}
		if err := m.measureSustained(ctx, s.firstPeriod, &finished, func() error { return callFor(ctx, s.duration, one) }); err != nil {
			return err
		}
		return expectStoredWorkflows(ctx, engine, finished.Load())
	}
	if p.name == dbosName {
		return withDBOSWorkflows(ctx, p.peer, measure)
	}
	return withFlow(ctx, p.peer, jobs.FlowSettings{}, func(f jobs.Flow) error { return measure(f) })
}

// callFor has each caller repeat op until d has passed. It cancels no call, because the outcome would be unknown.
func callFor(ctx context.Context, d time.Duration, op func(context.Context) error) error {
	end := time.Now().Add(d)
	return jobs.RunConcurrently(ctx, jobs.Concurrency, func(ctx context.Context) error {
		for {
			if err := op(ctx); err != nil || !time.Now().Before(end) {
				return err
			}
		}
	})
}

func awaitFinished(ctx context.Context, finished *atomic.Int64, want int64) error {
	for finished.Load() < want {
		if err := ctx.Err(); err != nil {
			return fmt.Errorf("%d of %d jobs finished: %w", finished.Load(), want, err)
		}
		time.Sleep(10 * time.Millisecond)
	}
	return nil
}

// verifyFinished waits until the database records every job as complete, and checks that no job ran twice.
func verifyFinished(ctx context.Context, service jobs.Service, finished *atomic.Int64, stored int64) error {
	if err := awaitFinished(ctx, finished, stored); err != nil {
		return err
	}
	for end := time.Now().Add(time.Minute); ; time.Sleep(100 * time.Millisecond) {
		switch n, err := service.CountUnfinished(ctx); {
		case err != nil:
			return err
		case finished.Load() != stored:
			return fmt.Errorf("the worker finished %d jobs, want %d", finished.Load(), stored)
		case n == 0:
			return nil
		case time.Now().After(end):
			return fmt.Errorf("the database has %d unfinished jobs", n)
		}
	}
}
