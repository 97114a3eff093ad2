package main

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// backlogTrial counts the jobs of a service, and measures the delay of single jobs.
type backlogTrial struct {
	service  jobs.Service
	stored   int64
	finished atomic.Int64
	starts   chan time.Time // receives the start of each job after the backlog
}

// startWorker starts a worker on a database that holds backlog jobs.
func (t *backlogTrial) startWorker(ctx context.Context, backlog int64) (stop func(), err error) {
	t.stored = backlog
	t.starts = make(chan time.Time, 1)
	var started atomic.Int64
	return t.service.StartWorker(ctx, func() {
		if started.Add(1) > backlog {
			select {
			case t.starts <- time.Now():
			default: // a repeated job, which verifyFinished reports
			}
		}
	}, func() { t.finished.Add(1) })
}

// measureDelay stores single jobs until end, but at least one, and returns their median delay in µs.
func (t *backlogTrial) measureDelay(ctx context.Context, end time.Time) (float64, error) {
	var delays []float64
	for len(delays) == 0 || time.Now().Before(end) {
		idlePause()
		begin := time.Now()
		if err := t.service.Submit(ctx); err != nil {
			return 0, err
		}
		t.stored++
		select {
		case at := <-t.starts:
			delays = append(delays, harness.Micros(at.Sub(begin)))
		case <-ctx.Done():
			return 0, ctx.Err()
		}
	}
	return harness.Median(delays), nil
}

func (s sustainedPlan) measureNormalDelay(ctx context.Context, service jobs.Service) (float64, error) {
	t := &backlogTrial{service: service}
	stop, err := t.startWorker(ctx, 0)
	if err != nil {
		return 0, err
	}
	defer stop()
	delay, err := t.measureDelay(ctx, time.Now().Add(s.delayPeriod))
	if err != nil {
		return 0, err
	}
	return delay, verifyFinished(ctx, service, &t.finished, t.stored)
}

// measureBacklog measures a worker while it drains a backlog, and then the delay of single jobs on the same worker.
func (s sustainedPlan) measureBacklog(ctx context.Context, service jobs.Service, m *meter) error {
	normal, err := s.measureNormalDelay(ctx, service)
	if err != nil {
		return err
	}
	if err := service.Fill(ctx, s.backlog); err != nil {
		return err
	}
	t := &backlogTrial{service: service}
	var stop func()
	err = m.measureSustained(ctx, s.firstPeriod, &t.finished, func() (err error) {
		if stop, err = t.startWorker(ctx, int64(s.backlog)); err != nil {
			return err
		}
		return awaitFinished(ctx, &t.finished, t.stored)
	})
	if stop != nil {
		defer stop()
	}
	if err != nil {
		return err
	}
	m.result.NormalDelay = normal
	m.result.DelayAfter, err = t.measureDelay(ctx, time.Now().Add(s.delayPeriod))
	if err != nil {
		return err
	}
	return verifyFinished(ctx, service, &t.finished, t.stored)
}
