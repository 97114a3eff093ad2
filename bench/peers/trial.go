package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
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
	uri, err := p.server.recreateDatabase(ctx, "peers_slow_"+strings.ToLower(p.name))
	if err != nil {
		return score{}, err
	}
	q, err := queueOpeners[p.name](ctx, uri)
	if err != nil {
		return score{}, err
	}
	defer q.close()
	if err := q.fill(ctx, sleepJobs(s.jobs)); err != nil {
		return score{}, err
	}
	if err := expectUnfinished(ctx, q, len(s.jobs)); err != nil {
		return score{}, err
	}
	worked, err := workBacklog(ctx, p.name, uri, s)
	got, incomplete := worked.score(s.jobs, workersPerProcess)
	if err := errors.Join(err, incomplete); err != nil {
		return score{}, err
	}
	return got, expectUnfinished(ctx, q, 0)
}

func expectUnfinished(ctx context.Context, q queue, want int) error {
	n, err := q.countUnfinished(ctx)
	if err == nil && n != want {
		return fmt.Errorf("the database has %d unfinished jobs, want %d", n, want)
	}
	return err
}

// workBacklog runs the worker processes until every job has run or one of them fails.
func workBacklog(ctx context.Context, engine, uri string, s scenario) (schedule, error) {
	group, ctx := errgroup.WithContext(ctx)
	log := newRunLog(len(s.jobs))
	var joins []time.Time
	group.Go(func() (err error) {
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
		if joins, err = startProcesses(all, s.joinAfter); err != nil {
			return err
		}
		return jobs.ReceiveN(ctx, 1, log.complete)
	})
	err := group.Wait()
	return log.schedule(joins), err
}

// startProcesses starts the first process at once and the others after a delay.
func startProcesses(all []*workerProcess, delay time.Duration) (joins []time.Time, err error) {
	for i, p := range all {
		if i == 1 {
			time.Sleep(delay)
		}
		joins = append(joins, time.Now())
		if err := p.start(); err != nil {
			return nil, err
		}
	}
	return joins, nil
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

// schedule makes all times relative to the first join. Call it after the processes have exited.
func (l *runLog) schedule(joins []time.Time) (s schedule) {
	if len(joins) == 0 {
		return s
	}
	for _, join := range joins {
		s.joins = append(s.joins, join.Sub(joins[0]))
	}
	for _, run := range l.runs {
		s.spans = append(s.spans, handlerSpan{run.Job, run.Start.Sub(joins[0]), run.End.Sub(joins[0])})
	}
	return s
}
