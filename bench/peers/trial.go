package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// trialTimeout ends a trial in which a job never runs.
const trialTimeout = 2 * time.Minute

// runTrial runs one scenario on one engine, in a fresh database.
func runTrial(ctx context.Context, p peer, s scenario) (score, error) {
	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
	defer cancel()
	uri, err := p.recreateDatabase(ctx, "slow")
	if err != nil {
		return score{}, err
	}
	q, err := openQueue(ctx, p.name, uri)
	if err != nil {
		return score{}, err
	}
	defer q.Close()
	if err := q.Fill(ctx, jobs.SleepJobs(s.jobs)); err != nil {
		return score{}, err
	}
	if err := expectUnfinished(ctx, q, len(s.jobs)); err != nil {
		return score{}, err
	}
	worked, err := workBacklog(ctx, p.name, uri, s)
	got, incomplete := worked.score(s.jobs, processes*workersPerProcess)
	if err := errors.Join(err, incomplete); err != nil {
		return score{}, err
	}
	return got, expectUnfinished(ctx, q, 0)
}

// openQueue opens mongostore, its base revision or river.
func openQueue(ctx context.Context, name, uri string) (jobs.Queue, error) {
	engine, err := engineOpeners[name](ctx, uri, jobs.Settings{Workers: workersPerProcess})
	if err != nil {
		return nil, err
	}
	return engine.(jobs.Queue), nil
}

func expectUnfinished(ctx context.Context, q jobs.Queue, want int) error {
	n, err := q.CountUnfinished(ctx)
	if err == nil && n != want {
		return fmt.Errorf("the database has %d unfinished jobs, want %d", n, want)
	}
	return err
}

// workBacklog runs the worker processes until every job has run or one of them fails.
func workBacklog(ctx context.Context, engine, uri string, s scenario) (schedule, error) {
	group, ctx := errgroup.WithContext(ctx)
	log := newRunLog(len(s.jobs))
	var start time.Time
	group.Go(func() error {
		var all []*workerProcess
		for range processes {
			p, err := spawnWorkerProcess(ctx, engine, uri)
			if err != nil {
				return err
			}
			defer p.stop()
			group.Go(func() error { return p.collect(log.record) })
			all = append(all, p)
		}
		start = time.Now()
		for _, p := range all {
			if err := p.start(); err != nil {
				return err
			}
		}
		return jobs.ReceiveN(ctx, 1, log.complete)
	})
	err := group.Wait()
	return log.schedule(start), err
}

// runLog collects the handler runs of all processes.
type runLog struct {
	complete chan struct{} // closed when every job has run

	mu      sync.Mutex
	runs    []handlerRun
	missing map[int]bool
}

func newRunLog(jobs int) *runLog {
	l := &runLog{complete: make(chan struct{}), missing: map[int]bool{}}
	for job := range jobs {
		l.missing[job] = true
	}
	return l
}

func (l *runLog) record(run handlerRun) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.runs = append(l.runs, run)
	if l.missing[run.Job] {
		delete(l.missing, run.Job)
		if len(l.missing) == 0 {
			close(l.complete)
		}
	}
}

// schedule makes all times relative to the start signal. Call it after the processes have exited.
func (l *runLog) schedule(start time.Time) (s schedule) {
	for _, run := range l.runs {
		s = append(s, handlerSpan{run.Job, run.Start.Sub(start), run.End.Sub(start)})
	}
	return s
}
