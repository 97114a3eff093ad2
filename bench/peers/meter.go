package main

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/execstore/mongostore/bench/internal/harness"
)

// meter measures one row for one peer in one round.
type meter struct {
	jobs   int
	server server
	result sample

	workerCPU func() (time.Duration, error) // returns the CPU time of the flow worker; nil without one
}

// sample holds the cost per job in one round.
type sample struct {
	Time      float64 // elapsed µs per job, or the median for a latency row
	CPU       float64 // µs of client and server CPU time
	ClientCPU float64 // µs of CPU time of this process and its flow worker
	LogBytes  float64 // bytes written to the journal or write-ahead log
	Commands  float64 // requests that MongoDB received; 0 for PostgreSQL
	Documents float64 // examined by MongoDB

	// Only the sustained rows have these values.
	FirstRate, FirstCPU     float64 // jobs per second and µs of CPU per job, in the first period
	NormalDelay, DelayAfter float64 // median µs before a backlog, and just after it
}

func (m *meter) Jobs() int { return m.jobs }

// Measure calls run and records its time, CPU, log volume and commands per job.
func (m *meter) Measure(ctx context.Context, run func() error) error {
	before, err := m.usage(ctx)
	if err != nil {
		return err
	}
	start := time.Now()
	if err := run(); err != nil {
		return err
	}
	took := time.Since(start)
	after, err := m.usage(ctx)
	m.result = sample{
		Time: m.microsPerJob(took), CPU: m.microsPerJob(after.cpu - before.cpu),
		ClientCPU: m.microsPerJob(after.clientCPU - before.clientCPU),
		LogBytes:  float64(after.logBytes-before.logBytes) / float64(m.jobs),
		Commands:  float64(after.commands-before.commands) / float64(m.jobs),
		Documents: float64(after.documents-before.documents) / float64(m.jobs),
	}
	return err
}

// measureOne is like Measure for a single job, which follows the unmeasured ones.
func (m *meter) measureOne(ctx context.Context, call func(context.Context) error) error {
	idlePause() // the earlier jobs' last commands must not count
	m.jobs = 1
	return m.Measure(ctx, func() error { return call(ctx) })
}

// measureSustained is like Measure for a run that counts its jobs in finished. It also records the first period, which
// ends early if run does. That period pays for the jobs that are stored but not yet finished, so it can look slower than it is.
func (m *meter) measureSustained(ctx context.Context, firstPeriod time.Duration, finished *atomic.Int64, run func() error) error {
	first := &meter{server: m.server}
	before := finished.Load()
	err := m.Measure(ctx, func() error {
		var running errgroup.Group
		err := first.Measure(ctx, func() error {
			period, end := context.WithTimeout(ctx, firstPeriod)
			defer end()
			running.Go(func() error { defer end(); return run() })
			<-period.Done()
			first.jobs = int(finished.Load() - before)
			return nil
		})
		err = errors.Join(err, running.Wait())
		m.jobs = int(finished.Load() - before)
		return err
	})
	if first.jobs > 0 {
		m.result.FirstRate = 1e6 / first.result.Time
		m.result.FirstCPU = first.result.CPU
	}
	return err
}

func (m *meter) microsPerJob(d time.Duration) float64 { return harness.Micros(d) / float64(m.jobs) }

// usage returns the server's usage plus the CPU time of this process and its flow worker.
func (m *meter) usage(ctx context.Context) (usage, error) {
	u, err := m.server.usage(ctx)
	if err != nil {
		return u, err
	}
	u.clientCPU, err = ownCPU()
	if err != nil {
		return u, err
	}
	if m.workerCPU != nil {
		cpu, err := m.workerCPU()
		if err != nil {
			return u, err
		}
		u.clientCPU += cpu
	}
	u.cpu += u.clientCPU
	return u, nil
}
