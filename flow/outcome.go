package flow

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore"
)

// outcome is how a run's function ended in one activation.
type outcome struct {
	returned        bool    // false if the function was stopped; the other fields are then meaningless
	status, message string  // status is empty for ContinueAsNew
	value           payload // the result, or the input of the next generation
	failedSteps     []string
	sawCancel       bool
}

// newOutcome calls the methods of the user's error, so it must run where a panic is recovered.
func (c *Context) newOutcome(value payload, err error) outcome {
	o := outcome{value: value, sawCancel: c.sawCancel}
	switch _, continues := err.(*continueAsNewError); {
	case continues:
	case err == nil:
		o.status = statusDone
	case errors.Is(err, ErrCancelled):
		o.status, o.message = statusCancelled, storable(err.Error())
	default:
		o.status, o.message = statusFailed, storable(err.Error())
		o.failedSteps = c.resumableSteps(err)
	}
	return o
}

// resumableSteps returns the steps that Resume may retry after the function returned err: none, unless each
// *StepError in err is a failure that no call has followed.
func (c *Context) resumableSteps(err error) (names []string) {
	for _, cause := range rootCauses(err) {
		failure, ok := cause.(*StepError)
		if !ok {
			continue
		}
		name, isLast := c.lastFailures[failure]
		if !isLast || c.activation.initial.ParentID != "" {
			return nil
		}
		names = append(names, name)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// rootCauses returns the errors in err's tree that wrap no other.
func rootCauses(err error) (all []error) {
	var wrapped []error
	if one := errors.Unwrap(err); one != nil {
		wrapped = []error{one}
	} else if joined, ok := err.(interface{ Unwrap() []error }); ok {
		wrapped = joined.Unwrap()
	}
	if len(wrapped) == 0 && err != nil {
		return []error{err}
	}
	for _, err := range wrapped {
		all = append(all, rootCauses(err)...)
	}
	return all
}

// commit ends the activation. After a conflict it applies the same outcome to the newer run.
func (a *activation) commit(o outcome) error {
	a.stateMu.Lock() // a goroutine that the function has leaked may still use its Context
	failure := a.failure
	a.stateMu.Unlock()
	bug, isBug := failure.(*bugError)
	if failure != nil && !isBug {
		return unlessRunEnded(failure)
	}
	if isBug {
		a.log.Error("flow: a bug blocks the run", "run", a.id.run, "workflow", a.initial.DefinitionID, "error", bug)
	}
	a.readMu.Lock()
	latest := *a.latest
	a.readMu.Unlock()
	for r, droppedCalls := &latest, false; ; {
		ch := mongostore.Changes{Acks: []mongostore.Entry{a.event}}
		a.applyOutcome(r, &ch, o, bug)
		err := a.commitShrinking(r, ch)
		switch {
		case err == nil:
			a.afterCommit(r)
			return nil
		case errors.Is(err, mongostore.ErrTooLarge) && r.Status == statusDone:
			o = outcome{returned: true, status: statusFailed, message: storable(err.Error())}
		case errors.Is(err, mongostore.ErrTooLarge) && !droppedCalls:
			droppedCalls = true
			bug = &bugError{"the state of the pending calls does not fit the run: " + err.Error(), maxBugBackoff}
			a.stateMu.Lock()
			a.calls = maps.Clone(a.initial.Calls)
			a.stateMu.Unlock()
		case !errors.Is(err, mongostore.ErrConflict):
			return err
		}
		if r, err = a.reload(); err != nil {
			return unlessRunEnded(err)
		}
	}
}

// unlessRunEnded returns nil if the run has ended. An activation need not commit then: Terminate has removed its event.
func unlessRunEnded(err error) error {
	if errors.Is(err, errRunEnded) {
		return nil
	}
	return err
}

// applyOutcome changes r, which may be newer than the run that the function saw. It replaces r's maps and slices
// instead of changing them.
func (a *activation) applyOutcome(r *run, ch *mongostore.Changes, o outcome, bug *bugError) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	r.Signals = slices.DeleteFunc(slices.Clone(r.Signals), func(s signal) bool { return a.consumedSignals[s.Number] })
	r.Calls = withShortErrors(a.calls)
	if r.RetryRequests != a.initial.RetryRequests {
		r.endBackoffs()
	}
	wasInterrupted := r.Wakeups != a.initial.Wakeups
	if bug != nil {
		r.Blocked = a.blockedState(bug)
	} else {
		r.Blocked, r.Labels = callState{}, maps.Clone(a.labels)
	}
	switch hasSignal := func(s signal) bool { return r.waitsForSignal(s.Name) }; {
	case bug == nil && o.returned && o.status == "":
		r.generationState = a.newGeneration(o.value)
		r.Calls = a.nextGenerationCalls
		r.Cancel = r.Cancel && !o.sawCancel
		r.InheritedCancel = r.Cancel
		r.activate(ch)
	case bug == nil && o.returned:
		r.Result, r.FailedSteps = o.value, o.failedSteps
		r.finish(ch, o.status, o.message)
	case wasInterrupted, bug == nil && (a.mustYield || slices.ContainsFunc(r.Signals, hasSignal)):
		r.activate(ch)
	default:
		r.suspend(ch, a.awaitedChildren)
	}
}

// withShortErrors returns a copy of calls whose error texts have at most about 1 MiB in total.
func withShortErrors(calls map[string]callState) map[string]callState {
	short := make(map[string]callState, len(calls))
	for name, call := range calls {
		if limit := (1 << 20) / len(calls); len(call.Error) > limit {
			call.Error = strings.ToValidUTF8(call.Error[:limit], "") + "..."
		}
		short[name] = call
	}
	return short
}

// blockedState returns the retry state after one more activation that met a bug.
func (a *activation) blockedState(bug *bugError) callState {
	now, before := a.now(), a.initial.Blocked
	backoff := min(time.Second<<min(before.Attempts, 10), bug.maxBackoff)
	return callState{Since: cmp.Or(before.Since, now), Until: roundUp(now.Add(backoff)), Attempts: before.Attempts + 1, Error: storable(bug.message), Pending: true}
}

func (a *activation) afterCommit(r *run) {
	if isFinished(r.Status) {
		a.waiters.notify(r)
	}
	if r.Generation == a.id.generation {
		return
	}
	if err := a.orphans.delete(a.ctx, a.id); err != nil {
		a.log.Warn("flow: failed to delete checkpoints after ContinueAsNew; they are kept until the retention ends", "run", r.ID, "error", err)
	}
}
