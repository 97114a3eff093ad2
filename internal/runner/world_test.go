package runner_test

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/runner"
)

var errLost = errors.New("lost")

// job is one unit of work in a simulated store.
type job struct {
	runner.Item
	takes    time.Duration
	due      time.Duration // since the world began, as are the times below
	leased   bool
	claimed  time.Duration
	started  time.Duration
	ended    time.Duration
	runs     int
	releases int
	cause    error // that its context ended with
}

// world is a store that runners share. It must be made inside a synctest bubble, whose time is simulated.
type world struct {
	began      time.Time
	latency    time.Duration // of every command
	claimDelay time.Duration // that a claim takes beyond that
	extendErr  error
	down       bool // commands wait until their context ends

	mu      sync.Mutex
	jobs    []*job
	runners []*runner.Runner[*job]
	claims  []runner.Demand
	running []*job
	onStart func(j *job, running []*job)
}

func newWorld(latency time.Duration) *world { return &world{began: time.Now(), latency: latency} }

func (w *world) now() time.Duration { return time.Since(w.began) }

// add makes n jobs like one that are due from now on.
func (w *world) add(n int, like job) (added []*job) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for range n {
		j := like
		j.ID, j.due = strconv.Itoa(len(w.jobs)), w.now()
		w.jobs, added = append(w.jobs, &j), append(added, &j)
	}
	return added
}

func (w *world) runner(cfg runner.Config) *runner.Runner[*job] {
	cfg.Workers, cfg.LeaseFor = cmp.Or(cfg.Workers, 4), cmp.Or(cfg.LeaseFor, 30*time.Second)
	cfg.PollEvery, cfg.StopTimeout, cfg.StuckAfter = 5*time.Second, 10*time.Second, runner.DefaultStuckAfter
	cfg.Now, cfg.Lost = time.Now, errLost
	cfg.Suspects, cfg.Logger = cmp.Or(cfg.Suspects, new(runner.Suspects)), cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	r := runner.New[*job](w, cfg)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.runners = append(w.runners, r)
	return r
}

// run starts a runner. stop ends it, and returns how long that took.
func (w *world) run(t *testing.T, cfg runner.Config) (stop func() time.Duration) {
	ctx, cancel := context.WithCancel(t.Context())
	r, ended := w.runner(cfg), make(chan error)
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

// await waits until some jobs have ended, and returns when the last one did.
func (w *world) await(jobs []*job) (end time.Duration) {
	for _, j := range jobs {
		for w.read(j).ended == 0 {
			time.Sleep(100 * time.Millisecond)
		}
		end = max(end, w.read(j).ended)
	}
	return end
}

func (w *world) read(j *job) job {
	w.mu.Lock()
	defer w.mu.Unlock()
	return *j
}

// command takes the latency of the server, and then applies a change.
func (w *world) command(ctx context.Context, change func()) error {
	time.Sleep(w.latency)
	w.mu.Lock()
	if w.down {
		w.mu.Unlock()
		<-ctx.Done()
		return ctx.Err()
	}
	defer w.mu.Unlock()
	change()
	return nil
}

func (w *world) Claim(ctx context.Context, d runner.Demand) (taken []*job, more bool, err error) {
	time.Sleep(w.claimDelay)
	err = w.command(ctx, func() {
		w.claims = append(w.claims, d)
		for _, j := range w.jobs {
			if len(taken) < d.Limit && !j.leased && j.ended == 0 && (!d.FirstAttempts || !j.Retry) {
				j.leased, j.claimed, taken = true, w.now(), append(taken, j)
			}
		}
	})
	return taken, len(taken) == d.Limit, err
}

func (w *world) ClaimOne(context.Context, string, runner.Demand) ([]*job, error) { return nil, nil }

func (w *world) Extend(ctx context.Context, _ []*job) ([]*job, error) {
	return nil, cmp.Or(w.command(ctx, func() {}), w.extendErr)
}

func (w *world) Release(ctx context.Context, jobs []*job, done func(*job)) {
	_ = w.command(ctx, func() {
		for _, j := range jobs {
			j.leased, j.releases = false, j.releases+1
		}
	})
	for _, j := range jobs {
		done(j)
	}
}

func (w *world) Work(run *runner.Job, j *job) {
	if run.MayStart() {
		w.handle(run, j)
	}
	ctx, done := run.Cleanup(), run.Done
	if run.Context().Err() != nil {
		done = run.DoneButDue
	}
	go func() {
		defer done()
		_ = w.command(ctx, func() {})
	}()
}

func (w *world) handle(run *runner.Job, j *job) {
	w.mu.Lock()
	j.started, j.runs, w.running = w.now(), j.runs+1, append(w.running, j)
	if w.onStart != nil {
		w.onStart(j, w.running)
	}
	w.mu.Unlock()
	end := run.Attempt(j.ID, nil)
	select {
	case <-time.After(j.takes):
	case <-run.Context().Done():
	}
	end()
	w.mu.Lock()
	defer w.mu.Unlock()
	j.ended, j.cause = w.now(), context.Cause(run.Context())
	w.running = slices.DeleteFunc(w.running, func(other *job) bool { return other == j })
}

func (w *world) Describe(j *job) runner.Item { return j.Item }

// Notify calls Wake directly, as a listener may that holds the notifier's lock.
func (w *world) Notify() {
	w.mu.Lock()
	runners := slices.Clone(w.runners)
	w.mu.Unlock()
	for _, r := range runners {
		r.Wake("")
	}
}

// ideal is when the last job ends if each goes to the first free worker at no cost.
func ideal(jobs []*job, free []time.Duration) time.Duration {
	for _, j := range jobs {
		free[slices.Index(free, slices.Min(free))] += j.takes
	}
	return slices.Max(free)
}
