package runner

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/wait"
)

// DefaultStuckAfter is the default of Config.StuckAfter.
const DefaultStuckAfter = 5 * time.Minute

// MarkFunc stores the start time of a long-running attempt, so that other processes can report it.
type MarkFunc func(ctx context.Context, since time.Time) error

// attempt is one call of a handler. Only the watchAttempts goroutine modifies it.
type attempt struct {
	id              string
	since           time.Time
	mark            MarkFunc      // nil once the start time is stored, or if it cannot be stored
	lastLoggedAfter time.Duration // running time at the last warning
}

// BeginAttempt records that a handler is running until end is called. After Config.StuckAfter, the runner
// logs a warning and calls mark, if not nil, repeatedly until it succeeds.
func (j *Job) BeginAttempt(id string, mark MarkFunc) (end func()) {
	j.attempt.Store(&attempt{id: id, since: j.now(), mark: mark})
	return func() { j.attempt.Store(nil) }
}

// watchAttempts reports long-running attempts. It has its own goroutine, so that its writes cannot
// delay a renewal.
func (st *runState[T]) watchAttempts(ctx context.Context) {
	for st.cfg.StuckAfter >= 0 && wait.For(ctx, st.renewInterval()) {
		jobs := st.runningJobs()
		RunConcurrently(len(jobs), func(i int) { st.reportIfLongRunning(ctx, jobs[i]) })
	}
}

func (st *runState[T]) runningJobs() (running []*Job) {
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, h := range st.held {
		if h.attempt.Load() != nil {
			running = append(running, &h.Job)
		}
	}
	return running
}

// reportIfLongRunning logs and marks an attempt that exceeds StuckAfter. It logs again each time the running
// time doubles.
func (st *runState[T]) reportIfLongRunning(ctx context.Context, job *Job) {
	a := job.attempt.Load()
	if a == nil {
		return
	}
	running := st.cfg.Now().Sub(a.since)
	if running < st.cfg.StuckAfter {
		return
	}
	if running/2 >= a.lastLoggedAfter {
		a.lastLoggedAfter = running
		st.cfg.Logger.Warn("mongostore: a handler has been running for a long time", "entry", a.id, "since", a.since, "running_for", running)
	}
	if a.mark != nil && job.ctx.Err() == nil && a.mark(ctx, a.since) == nil {
		a.mark = nil
	}
}
