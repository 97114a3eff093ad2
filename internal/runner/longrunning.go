package runner

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/wait"
)

// DefaultStuckAfter is the default of Config.StuckAfter.
const DefaultStuckAfter = 5 * time.Minute

// Mark stores since when an attempt has been running, so that other processes can report it.
type Mark func(ctx context.Context, since time.Time) error

// attempt is one call of a handler. Only watchAttempts changes it.
type attempt struct {
	id     string
	since  time.Time
	mark   Mark          // nil: it is stored, or cannot be
	logged time.Duration // how long it had run when it was last logged
}

// Attempt notes that a handler runs until end is called. Once that has taken Config.StuckAfter, the
// runner logs a warning and calls mark, if not nil, until it succeeds.
func (j *Job) Attempt(id string, mark Mark) (end func()) {
	j.attempt.Store(&attempt{id: id, since: j.now(), mark: mark})
	return func() { j.attempt.Store(nil) }
}

// watchAttempts reports long-running attempts. It has its own goroutine, so that its writes cannot
// delay a renewal.
func (st *stage[T]) watchAttempts(ctx context.Context) {
	for st.cfg.StuckAfter >= 0 && wait.For(ctx, st.renewEvery()) {
		jobs := st.jobs()
		SideBySide(len(jobs), func(i int) { st.report(ctx, jobs[i]) })
	}
}

// jobs returns those whose handlers are running.
func (st *stage[T]) jobs() (running []*Job) {
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, h := range st.held {
		if h.attempt.Load() != nil {
			running = append(running, &h.Job)
		}
	}
	return running
}

// report logs a long-running attempt again each time its duration has doubled.
func (st *stage[T]) report(ctx context.Context, job *Job) {
	a := job.attempt.Load()
	if a == nil {
		return
	}
	running := st.cfg.Now().Sub(a.since)
	if running < st.cfg.StuckAfter {
		return
	}
	if running/2 >= a.logged {
		a.logged = running
		st.cfg.Logger.Warn("mongostore: a handler has been running for a long time", "entry", a.id, "since", a.since, "running_for", running)
	}
	if a.mark != nil && job.ctx.Err() == nil && a.mark(ctx, a.since) == nil {
		a.mark = nil
	}
}
