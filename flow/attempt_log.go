package flow

import (
	"cmp"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/runner"
	"github.com/execstore/mongostore/internal/runquery"
)

// This file records that a run is failing. The status cannot show that, because a run is RUNNING during each retry.

// attemptLog is what an activation records of its attempts for operators. It is guarded by activation.stateMu.
type attemptLog struct {
	activation   *activation
	failingSteps map[string]bool        // by checkpoint name: those that the replay has reached
	failed       []runformat.Attempt    // replaced, never changed
	running      map[*attempt]time.Time // when each began; nil until the first attempt
}

const (
	maxFailedAttempts    = 10
	maxAttemptErrorBytes = 1000
)

func (l *attemptLog) noteFailingStep(s *step) {
	l.activation.locked(func() { l.failingSteps = withKey(l.failingSteps, s.checkpointName, true) })
}

// noteResumableFailure records the failure that s.state describes.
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

// noteRunning notes that try runs until end is called.
func (l *attemptLog) noteRunning(try *attempt) (end func()) {
	now := l.activation.now()
	l.activation.locked(func() { l.running = withKey(l.running, try, now) })
	return func() { l.activation.locked(func() { delete(l.running, try) }) }
}

// slowAttempts returns the oldest attempts that are running.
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

// applyLocked writes the failures into r. mayReachMore means that the replay has not yet come as far as earlier ones.
func (l *attemptLog) applyLocked(r *run, mayReachMore bool) {
	r.FailedAttempts, r.Failing = l.failed, l.longestFailingLocked(r, mayReachMore)
}

// longestFailingLocked returns the next value of r.Failing. A step counts only if the replay has reached it, because a deploy may have
// removed it. While the replay may yet reach the stored failure, that counts too. stateMu must be held.
func (l *attemptLog) longestFailingLocked(r *run, mayReachMore bool) (f runformat.Failing) {
	if stored := l.activation.initial.Failing; mayReachMore && r.RetriedCall(stored.Call).Attempts > 0 {
		f = stored
	}
	if f.Call == runformat.BlockedCall {
		// An attempt shows that this engine has the newer code. Any other bug may be inside the attempt.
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

// toFailing describes the bug. It is stuck at once, unless a deploy in progress explains it.
func (e *bugError) toFailing(since time.Time) runformat.Failing {
	f := runformat.Failing{Call: runformat.BlockedCall, Since: since, StuckAt: since}
	if e.needsNewerCode {
		f.StuckAt = since.Add(unknownWorkflowGrace)
	}
	return f
}

func (r *run) startedAt() time.Time { return cmp.Or(r.StartedAt, r.Generation.Timestamp()) }

// RunField implements document.Run.
func (r *run) RunField(queue string) document.RunField {
	f := runquery.Field{Kind: runquery.KindTop, StartedAt: r.startedAt(), Version: r.Version + 1}
	switch {
	case r.ParentID != "" && r.Parent.Queue == queue:
		f.Kind = runquery.KindChild
	case runformat.IsSchedule(r.ID, r.DefinitionID):
		f.Kind = runquery.KindSchedule
	}
	if call := r.RetriedCall(r.Failing.Call); call.Attempts > 0 {
		f.Failure = &runquery.Failure{Failing: r.Failing, Attempts: call.Attempts, Error: call.Error, RetryAt: call.Until}
	}
	return f.Encode()
}
