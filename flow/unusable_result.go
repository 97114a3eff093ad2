package flow

import (
	"errors"
	"maps"
	"slices"
	"time"
)

// A result is unusable if it cannot be encoded and decoded again, or is too large. Its step has had its effect all the same. Failing the
// step would refund an order that has shipped, and retrying it would ship again. So the step gets MustResolve, which blocks the run.

// unusableResultError is the error of a step whose function has succeeded. It wraps nothing, so that an error of a Codec can never be
// taken for Permanent, or for a transient error of a transaction.
type unusableResultError struct{ error }

func encodeStepResult[T any](e *Engine, v T) (payload, error) {
	result, err := encodeAs[T](e, "result", v, maxStepResultBytes)
	if err != nil {
		return payload{}, unusableResultError{err}
	}
	return result, nil
}

// hasUnusableResult checks the step's own error, because Options.Interceptor may have replaced it.
func (t *attempt) hasUnusableResult() bool { return errors.As(t.err, new(unusableResultError)) }

func (t *attempt) describeUnusableResult() string {
	if t.isTransaction {
		return "its result cannot be stored, so its writes were rolled back: " + t.err.Error()
	}
	return "its result cannot be stored: " + t.err.Error()
}

// blockForOperator blocks the run until an operator resolves the step or resumes the run. It does not return. cause follows the words
// "has succeeded, but" in the run's error.
func (c *Context) blockForOperator(try *attempt, cause string) {
	a := c.activation
	state := &try.state
	state.MustResolve = true
	state.MayRepeat = false
	state.Interrupted = true
	state.Attempts = try.number
	state.Until = time.Time{}
	state.Error = shorten(toStorableText(cause), maxAttemptErrorBytes)
	a.calls.setPending(try.checkpointName, *state)
	a.Fail(unresolvedStepBug(try.checkpointName, *state))
	// Commit now, because a slow branch may delay the final commit, and a crash before it would repeat the step. After an error, the final
	// commit stores the same state.
	_ = a.saveProgressUnless(func(r *run) bool { return r.Calls[try.checkpointName].AwaitsOperator() })
	c.stop()
}

// checkUnresolvedSteps returns a bugError if a step awaits an operator. The workflow function must then not be called at all: after a
// deploy it might never reach the step, and undo the earlier work or repeat the step under a new name. A dry run has no callTable, and
// so passes, which lets CheckReplay accept the deploy that fixes the result.
func (a *activation) checkUnresolvedSteps() error {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	unresolved := maps.Clone(a.calls.byName)
	maps.DeleteFunc(unresolved, func(_ string, call callState) bool { return !call.AwaitsOperator() })
	if len(unresolved) == 0 {
		return nil
	}
	for name, call := range unresolved { // no replay reaches these steps, but Describe must list them
		call.Pending = true
		a.calls.setLocked(name, call)
	}
	first := slices.Min(slices.Collect(maps.Keys(unresolved)))
	return unresolvedStepBug(first, unresolved[first])
}

// unresolvedStepBug returns the error for a step that awaits an operator. causes.ParseDifference parses that of an unusable result.
func unresolvedStepBug(name string, call callState) error {
	if !call.AwaitsResume() {
		return bugf("a rewind has dropped the resolved result of the action %q; pause the run, and resolve it again", name)
	}
	return bugf("the call %q has succeeded, but %s\nIf the step may execute again with the same idempotency key, deploy a fix and then "+
		"resume the run. Otherwise pause the run, and resolve the step with a result.", name, call.Error)
}

// unusableRunResultBug returns the error for a workflow's own result. A replay computes that result again without any effect, so the run
// needs no operator. causes.ParseDifference parses the error's text.
func unusableRunResultBug(workflow string, cause error) error {
	return bugf("workflow %q has succeeded, but its result cannot be stored: %s\nIf you deploy a fix for the result, the run finishes "+
		"without repeating a step.", workflow, shorten(cause.Error(), maxAttemptErrorBytes))
}

// allowRepeatingSteps lets the steps with unusable results execute again. They keep MustResolve, because they have had their effects.
func (r *run) allowRepeatingSteps() {
	for name, call := range r.Calls {
		if call.AwaitsResume() {
			call.MayRepeat = true
			r.Calls[name] = call
		}
	}
}
