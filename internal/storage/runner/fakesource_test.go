package runner_test

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/storage/runner"
)

var errLost = errors.New("lost")

// fakeJob is one unit of work in a simulated store.
type fakeJob struct {
	runner.Item
	duration    time.Duration
	due         time.Duration // offset from the start of the simulation, like the times below
	leased      bool
	claimed     time.Duration
	started     time.Duration
	ended       time.Duration
	runs        int
	releases    int
	unreachable bool  // renewals hang, as for a job on an unavailable shard
	cause       error // cancellation cause of the job's context
}

// fakeSource is an in-memory Source that several runners share. It must be created inside a synctest bubble.
type fakeSource struct {
	leavesNoWork bool // jobs end with DoneAndEmpty

	start      time.Time
	latency    time.Duration // added to every command
	claimDelay time.Duration // extra latency of a claim
	extendErr  error
	down       bool // simulates an outage: commands block until their context ends

	election       func(ctx context.Context) error // if not nil, is called before each renewal and probe, and may fail it
	renewals       atomic.Int64
	droppedRenewal int64         // the number of a renewal that gets no reply
	outage         time.Duration // how long after droppedRenewal other renewals and probes wait
	outageEnd      atomic.Int64
	connections    chan struct{} // if not nil, limits the renewals in flight
	isRouter       bool
	timePerLease   time.Duration // extra latency of a renewal for each of its leases
	unreachableErr error         // makes the renewal of an unreachable job fail instead of hang

	mu      sync.Mutex
	jobs    []*fakeJob
	runners []*runner.Runner[*fakeJob]
	claims  []runner.Demand
	running []*fakeJob
	onStart func(j *fakeJob, running []*fakeJob)
}

func newFakeSource(latency time.Duration) *fakeSource {
	return &fakeSource{start: time.Now(), latency: latency}
}

func (src *fakeSource) now() time.Duration { return time.Since(src.start) }

// add creates n copies of template that are due immediately.
func (src *fakeSource) add(n int, template fakeJob) (added []*fakeJob) {
	src.mu.Lock()
	defer src.mu.Unlock()
	for range n {
		j := template
		j.ID, j.due = strconv.Itoa(len(src.jobs)), src.now()
		src.jobs, added = append(src.jobs, &j), append(added, &j)
	}
	return added
}

func (src *fakeSource) newRunner(cfg runner.Config) *runner.Runner[*fakeJob] {
	cfg.Workers, cfg.LeaseFor = cmp.Or(cfg.Workers, 4), cmp.Or(cfg.LeaseFor, 30*time.Second)
	cfg.PollEvery, cfg.StopTimeout, cfg.StuckAfter = 5*time.Second, 10*time.Second, runner.DefaultStuckAfter
	cfg.Now, cfg.ErrLost = time.Now, errLost
	cfg.Suspects, cfg.Logger = cmp.Or(cfg.Suspects, new(runner.Suspects)), cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	r := runner.New[*fakeJob](src, cfg)
	src.mu.Lock()
	defer src.mu.Unlock()
	src.runners = append(src.runners, r)
	return r
}

// run starts a runner. stop shuts it down and returns how long the shutdown took.
func (src *fakeSource) run(t *testing.T, cfg runner.Config) (stop func() time.Duration) {
	ctx, cancel := context.WithCancel(t.Context())
	r, ended := src.newRunner(cfg), make(chan error)
	go func() { ended <- r.Run(ctx) }()
	stop = sync.OnceValue(func() time.Duration {
		start := time.Now()
		cancel()
		require.NoError(t, <-ended)
		return time.Since(start)
	})
	t.Cleanup(func() { stop() })
	return stop
}

// await waits for jobs to finish and returns the latest finish time.
func (src *fakeSource) await(jobs []*fakeJob) (end time.Duration) {
	for _, j := range jobs {
		for src.copyOf(j).ended == 0 {
			time.Sleep(100 * time.Millisecond)
		}
		end = max(end, src.copyOf(j).ended)
	}
	return end
}

func (src *fakeSource) copyOf(j *fakeJob) fakeJob {
	src.mu.Lock()
	defer src.mu.Unlock()
	return *j
}

// command simulates a round trip: it sleeps for the latency and then applies change.
func (src *fakeSource) command(ctx context.Context, change func()) error {
	time.Sleep(src.latency)
	src.mu.Lock()
	if src.down {
		src.mu.Unlock()
		<-ctx.Done()
		return ctx.Err()
	}
	defer src.mu.Unlock()
	change()
	return nil
}

func (src *fakeSource) ClaimLeases(ctx context.Context, d runner.Demand) (taken []*fakeJob, more bool, err error) {
	time.Sleep(src.claimDelay)
	err = src.command(ctx, func() {
		src.claims = append(src.claims, d)
		for _, j := range src.jobs {
			if len(taken) < d.Limit && !j.leased && j.ended == 0 && (!d.FirstAttempts || !j.Retry) {
				j.leased, j.claimed, taken = true, src.now(), append(taken, j)
			}
		}
	})
	return taken, len(taken) == d.Limit, err
}

func (src *fakeSource) ClaimOne(context.Context, string, runner.Demand) ([]*fakeJob, error) {
	return nil, nil
}

func (src *fakeSource) Extend(ctx context.Context, held []*fakeJob) ([]*fakeJob, error) {
	isDropped := src.renewals.Add(1) == src.droppedRenewal
	if isDropped {
		src.outageEnd.Store(int64(src.now() + src.outage))
	}
	if err := src.awaitOutageEnd(ctx); err != nil {
		return nil, err
	}
	if src.connections != nil {
		select {
		case src.connections <- struct{}{}:
			defer func() { <-src.connections }()
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	if isDropped || slices.ContainsFunc(held, func(j *fakeJob) bool { return j.unreachable }) {
		if src.unreachableErr == nil {
			<-ctx.Done()
		}
		return nil, cmp.Or(src.unreachableErr, ctx.Err())
	}
	time.Sleep(time.Duration(len(held)) * src.timePerLease)
	return nil, cmp.Or(src.command(ctx, func() {}), src.extendErr, ctx.Err())
}

func (src *fakeSource) ProbeServer(ctx context.Context) error {
	if src.isRouter {
		return nil
	}
	if err := src.awaitOutageEnd(ctx); err != nil {
		return err
	}
	return src.command(ctx, func() {})
}

func (src *fakeSource) IsSharded() bool { return src.isRouter }

func (src *fakeSource) awaitOutageEnd(ctx context.Context) error {
	if src.election != nil {
		return src.election(ctx)
	}
	time.Sleep(time.Duration(src.outageEnd.Load()) - src.now())
	return nil
}

func (src *fakeSource) Release(ctx context.Context, jobs []*fakeJob, done func(*fakeJob)) {
	_ = src.command(ctx, func() {
		for _, j := range jobs {
			j.leased, j.releases = false, j.releases+1
		}
	})
	for _, j := range jobs {
		done(j)
	}
}

func (src *fakeSource) Work(run *runner.Job, j *fakeJob) {
	if run.MayStart() {
		src.handle(run, j)
	}
	ctx, done := run.CleanupContext(), run.Done
	if src.leavesNoWork {
		done = run.DoneAndEmpty
	}
	if run.Context().Err() != nil {
		done = run.DoneButDue
	}
	go func() {
		defer done()
		_ = src.command(ctx, func() {})
	}()
}

func (src *fakeSource) handle(run *runner.Job, j *fakeJob) {
	src.mu.Lock()
	j.started, j.runs, src.running = src.now(), j.runs+1, append(src.running, j)
	if src.onStart != nil {
		src.onStart(j, src.running)
	}
	src.mu.Unlock()
	end := run.BeginAttempt(j.ID, nil)
	select {
	case <-time.After(j.duration):
	case <-run.Context().Done():
	}
	end()
	src.mu.Lock()
	defer src.mu.Unlock()
	j.ended, j.cause = src.now(), context.Cause(run.Context())
	src.running = slices.DeleteFunc(src.running, func(other *fakeJob) bool { return other == j })
}

func (src *fakeSource) Describe(j *fakeJob) runner.Item { return j.Item }

// Notify calls Wake synchronously, like a listener that holds the notifier's lock.
func (src *fakeSource) Notify() {
	src.mu.Lock()
	runners := slices.Clone(src.runners)
	src.mu.Unlock()
	for _, r := range runners {
		r.Wake("")
	}
}

// idealDuration returns the total time if each job went to the first free worker with no overhead.
func idealDuration(jobs []*fakeJob, free []time.Duration) time.Duration {
	for _, j := range jobs {
		free[slices.Index(free, slices.Min(free))] += j.duration
	}
	return slices.Max(free)
}
