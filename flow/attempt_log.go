package flow

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// attemptLog records running and failed attempts, for Describe, Stats and the monitor. The status alone cannot show that a step keeps
// failing, because a run is RUNNING during each retry. activation.stateMu guards the fields.
type attemptLog struct {
	activation   *activation
	failingSteps map[string]bool        // the steps that this replay has reached and that have failed before, by checkpoint name
	failed       []runformat.Attempt    // the latest failures; copies of the run share the slice, so never change it in place
	running      map[*attempt]time.Time // the start time of each attempt in progress; nil until the first attempt
}

const (
	maxFailedAttempts    = 10
	maxAttemptErrorBytes = 1000
)

func (l *attemptLog) noteFailingStep(s *step) {
	l.activation.locked(func() { l.failingSteps = withKey(l.failingSteps, s.checkpointName, true) })
}

// noteFailure adds the step's latest attempt to the list of failures. It takes the number and the error from s.state.
func (l *attemptLog) noteFailure(s *step) {
	failed := runformat.Attempt{
		Name: s.checkpointName, Number: s.state.Attempts, At: l.activation.now(), Error: shorten(s.state.Error, maxAttemptErrorBytes),
	}
	if failed.Number == 1 {
		s.state.FailedAt = failed.At
	}
	l.noteFailingStep(s)
	l.activation.locked(func() {
		kept := l.failed[max(len(l.failed)+1-maxFailedAttempts, 0):]
		l.failed = append(slices.Clip(kept), failed)
	})
}

// noteRunning lists the attempt as in progress, until the returned function is called.
func (l *attemptLog) noteRunning(try *attempt) (end func()) {
	now := l.activation.now()
	l.activation.locked(func() {
		l.running = withKey(l.running, try, now)
		l.activation.publisher.syncRepliesLocked()
	})
	return func() { l.activation.locked(func() { delete(l.running, try) }) }
}

// slowAttempts returns up to maxPublishedAttempts attempts that have been running for at least minPublishedAttemptAge, oldest first.
func (l *attemptLog) slowAttempts(now time.Time) (slow []runformat.Attempt) {
	l.activation.locked(func() {
		for try, began := range l.running {
			if now.Sub(began) >= minPublishedAttemptAge {
				slow = append(slow, runformat.Attempt{Name: try.checkpointName, Number: try.number, At: began})
			}
		}
	})
	slices.SortFunc(slow, func(a, b runformat.Attempt) int { return cmp.Or(a.At.Compare(b.At), cmp.Compare(a.Name, b.Name)) })
	return slow[:min(len(slow), maxPublishedAttempts)]
}

func (l *attemptLog) dropFailuresLocked() { l.failed = nil }

// applyLocked writes the failures into r. mayReachMore means that the replay may have yet to reach a step that failed earlier.
func (l *attemptLog) applyLocked(r *run, mayReachMore bool) {
	r.FailedAttempts = l.failed
	r.Failing = l.longestFailingLocked(r, mayReachMore)
}

// longestFailingLocked returns the call that has been failing longest. It ignores steps that this replay has not reached, so that a step
// removed by a deploy does not raise alarms forever. If mayReachMore is set, the call in initial.Failing counts even if it is unreached.
func (l *attemptLog) longestFailingLocked(r *run, mayReachMore bool) (f runformat.Failing) {
	if stored := l.activation.initial.Failing; mayReachMore && r.RetriedCall(stored.Call).Attempts > 0 {
		f = stored
	}
	if f.Call == runformat.BlockedCall {
		// A bug has blocked the run. Keep reporting it, as it may recur. The exception is a run that only needed an engine with newer code (see
		// toFailing): it has recovered once this activation has begun any attempt (l.running != nil).
		if neededNewerCode := f.StuckAt.After(f.Since); !neededNewerCode || l.running == nil {
			return f
		}
		f = runformat.Failing{}
	}
	for name := range l.failingSteps {
		call := r.RetriedCall(name)
		since := cmp.Or(call.FailedAt, call.Since)
		if call.Attempts == 0 || f.Call != "" && cmp.Or(since.Compare(f.Since), cmp.Compare(name, f.Call)) > 0 {
			continue
		}
		f = runformat.Failing{Call: name, Since: since}
		if stuckAfter := cmp.Or(l.activation.opts.StuckAfter, runner.DefaultStuckAfter); stuckAfter > 0 {
			f.StuckAt = since.Add(stuckAfter)
		}
	}
	return f
}

// toFailing returns the value of run.Failing for a run that e has blocked since the given time. The run counts as stuck at once, or after a
// grace period if it only needs an engine with newer code.
func (e *bugError) toFailing(since time.Time) runformat.Failing {
	f := runformat.Failing{Call: runformat.BlockedCall, Since: since, StuckAt: since}
	if e.needsNewerCode {
		f.StuckAt = since.Add(newerCodeGracePeriod)
	}
	return f
}

func (r *run) startedAt() time.Time { return cmp.Or(r.StartedAt, r.generations()[0].Timestamp()) }

// RunField implements document.Run.
func (r *run) RunField(queue string) document.RunField {
	f := runquery.Field{Kind: runquery.KindTop, StartedAt: r.startedAt(), Version: r.Version + 1}
	switch {
	case r.ParentID != "" && r.Parent.Queue == queue:
		f.Kind = runquery.KindChild
	case r.holdsSchedule():
		f.Kind = runquery.KindSchedule
	}
	if call := r.RetriedCall(r.Failing.Call); call.Attempts > 0 {
		f.Failure = &runquery.Failure{Failing: r.Failing, Attempts: call.Attempts, Error: call.Error, RetryAt: call.Until}
	}
	return f.Encode()
}

// The watcher (see startWatcher) stores a list of the attempts in progress, so that Describe can show slow steps. The list is kept in the
// lease, and vanishes with it. Storing the list by a commit instead would rewrite the whole run, and conflict with concurrent signals and
// cancellations.

const (
	minPublishedAttemptAge = time.Second
	attemptPublishInterval = 2 * time.Second
	maxPublishedAttempts   = 20
)

// publishAttempts writes the list of slow attempts into the lease, if that list has changed. It makes no write just to remove a step that
// now has a checkpoint, because Describe leaves such steps out anyway.
func (w *watcher) publishAttempts() error {
	now := w.now()
	if now.Sub(w.publishedAt) < attemptPublishInterval {
		return nil
	}
	w.publishedAttempts = slices.DeleteFunc(w.publishedAttempts, func(p runformat.Attempt) bool { return w.history.Get(p.Name) != nil })
	slow := w.attempts.slowAttempts(now)
	if slices.Equal(slow, w.publishedAttempts) {
		return nil
	}
	w.publishedAt = now
	err := w.queries.PublishAttempts(w.ctx, w.event, slow)
	if err == nil {
		w.publishedAttempts = slow
	}
	return err
}

// readAttempts returns the attempts that publishAttempts has stored for a run. ended holds the run's checkpoints, whose steps are omitted.
func (q *queue) readAttempts(ctx context.Context, stored *mongostore.Inspection, ended []*checkpoint) (all []Attempt, _ error) {
	if stored.Summary.Status != runformat.Running || !stored.LeasedUntil.After(q.clock.Now()) {
		return nil, nil
	}
	published, err := q.queries.ReadAttempts(ctx, stored.Summary.ID)
	for _, attempt := range published {
		if !slices.ContainsFunc(ended, func(cp *checkpoint) bool { return cp.Name == attempt.Name }) {
			all = append(all, Attempt(attempt))
		}
	}
	return all, err
}
