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
	failingSteps    map[string]bool        // by checkpoint name: those that the replay has reached
	failedAttempts  []runformat.Attempt    // replaced, never changed
	runningAttempts map[*attempt]time.Time // when each began; nil until the first attempt
}

const (
	maxFailedAttempts    = 10
	maxAttemptErrorBytes = 1000
)

func (a *activation) noteFailingStep(s *step) {
	a.locked(func() { a.failingSteps = withKey(a.failingSteps, s.checkpointName, true) })
}

// noteFailedAttempt records the failure that s.state describes.
func (a *activation) noteFailedAttempt(s *step) {
	failed := runformat.Attempt{
		Name: s.checkpointName, Number: s.state.Attempts, At: a.now(), Error: shorten(s.state.Error, maxAttemptErrorBytes),
	}
	if failed.Number == 1 {
		s.state.FailedAt = failed.At
	}
	a.noteFailingStep(s)
	a.locked(func() {
		kept := a.failedAttempts[max(len(a.failedAttempts)+1-maxFailedAttempts, 0):]
		a.failedAttempts = append(slices.Clip(kept), failed)
	})
}

// longestFailing returns the next value of r.Failing. A step counts only if the replay has reached it, because a deploy may have
// removed it. While the replay may yet reach the stored failure, that counts too. stateMu must be held.
func (a *activation) longestFailing(r *run, mayReachMore bool) (f runformat.Failing) {
	if stored := a.initial.Failing; mayReachMore && r.RetriedCall(stored.Call).Attempts > 0 {
		f = stored
	}
	if f.Call == runformat.BlockedCall {
		// An attempt shows that this engine has the newer code. Any other bug may be inside the attempt.
		if neededNewerCode := f.StuckAt.After(f.Since); !neededNewerCode || a.runningAttempts == nil {
			return f
		}
		f = runformat.Failing{}
	}
	for name := range a.failingSteps {
		call := r.RetriedCall(name)
		since := cmp.Or(call.FailedAt, call.Since)
		if call.Attempts == 0 || f.Call != "" && cmp.Or(since.Compare(f.Since), cmp.Compare(name, f.Call)) > 0 {
			continue
		}
		f = runformat.Failing{Call: name, Since: since}
		if stuckAfter := cmp.Or(a.opts.StuckAfter, runner.DefaultStuckAfter); stuckAfter > 0 {
			f.StuckAt = since.Add(stuckAfter)
		}
	}
	return f
}

// failingSince describes the bug. It is stuck at once, unless a deploy in progress explains it.
func (e *bugError) failingSince(since time.Time) runformat.Failing {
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
