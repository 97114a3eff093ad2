package runner

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
)

// DefaultStuckAfter is the default of Config.StuckAfter.
const DefaultStuckAfter = 5 * time.Minute

// MarkFunc saves in the database when a slow handler call began, so that monitoring can show it as stuck.
type MarkFunc func(ctx context.Context, since time.Time) error

// handlerAttempt is one call of a handler. Only the watchLongRunningAttempts goroutine modifies it.
type handlerAttempt struct {
	entryID              string
	startedAt            time.Time
	persistStartTime     MarkFunc // saves startedAt in the database; nil if already saved or not supported
	elapsedAtLastWarning time.Duration
}

// BeginAttempt starts timing a handler call for the entry with the given ID. Call end when the handler
// returns. If the handler runs longer than Config.StuckAfter, the runner logs a warning. The runner also
// saves the start time with the MarkFunc, if one is given, and retries until the save succeeds.
func (j *Job) BeginAttempt(id string, mark MarkFunc) (end func()) {
	j.currentAttempt.Store(&handlerAttempt{entryID: id, startedAt: j.clock(), persistStartTime: mark})
	return func() { j.currentAttempt.Store(nil) }
}

// watchLongRunningAttempts periodically reports handler calls that run longer than StuckAfter. It has its own
// goroutine, so that its database writes cannot delay lease renewal.
func (st *activeRunner[T]) watchLongRunningAttempts(ctx context.Context) {
	for st.cfg.StuckAfter >= 0 && wait.For(ctx, st.renewInterval()) {
		jobs := st.runningJobs()
		wait.RunConcurrently(len(jobs), func(i int) { st.reportIfLongRunning(ctx, jobs[i]) })
	}
}

func (st *activeRunner[T]) runningJobs() (running []*Job) {
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, h := range st.heldLeases {
		if h.currentAttempt.Load() != nil {
			running = append(running, &h.Job)
		}
	}
	return running
}

// reportIfLongRunning logs a warning and stores the start time of a handler call that exceeds StuckAfter. It
// logs again each time the running time doubles.
func (st *activeRunner[T]) reportIfLongRunning(ctx context.Context, job *Job) {
	a := job.currentAttempt.Load()
	if a == nil {
		return
	}
	running := st.cfg.Now().Sub(a.startedAt)
	if running < st.cfg.StuckAfter {
		return
	}
	if running/2 >= a.elapsedAtLastWarning {
		a.elapsedAtLastWarning = running
		st.cfg.Logger.Warn("mongostore: a handler has been running for a long time", "entry", a.entryID, "since", a.startedAt, "running_for", running)
	}
	if a.persistStartTime != nil && job.ctx.Err() == nil && a.persistStartTime(ctx, a.startedAt) == nil {
		a.persistStartTime = nil
	}
}
