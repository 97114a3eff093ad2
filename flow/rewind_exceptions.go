package flow

import (
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// An exception is a checkpoint that Rewind has kept because its argument except names it. The rewind has dropped earlier calls, so the dry
// run of Options.Strict stops before the exception, and must not block the run for missing it. Once a replay has reached the exception,
// Strict checks it again. Otherwise a later deploy could rename that step, and the run would repeat it.

// exceptionsAfterRewind returns the exceptions for the generation next. They include those of earlier rewinds, whose checkpoints this
// rewind may keep although it drops the calls before them. An earlier exception stays listed even if this rewind drops its checkpoint,
// because ResolveStep may store it again while an earlier call has no checkpoint.
func (w *rewind) exceptionsAfterRewind(next bson.ObjectID) runformat.Exceptions {
	all := slices.Compact(slices.Sorted(slices.Values(slices.Concat(w.run.CurrentExceptions().All, w.args.Except))))
	return runformat.Exceptions{ValidIn: next, All: all, Unreached: all}
}

// unreachedExceptions returns the exceptions that no replay has reached since the latest rewind, keyed by the result of currentCall.
func (r *run) unreachedExceptions() (isExcepted map[string]bool) {
	for _, name := range r.CurrentExceptions().Unreached {
		isExcepted = withKey(isExcepted, r.currentCall(name), true)
	}
	return isExcepted
}

// applyReachedExceptionsLocked ends the exemption of the exceptions that this replay has reached.
func (a *activation) applyReachedExceptionsLocked(r *run) {
	if exceptions := r.CurrentExceptions(); len(exceptions.Unreached) > 0 {
		exceptions.Unreached = slices.DeleteFunc(slices.Clone(exceptions.Unreached), func(name string) bool {
			return a.position.usedNames[r.currentCall(name)]
		})
		r.Exceptions = exceptions
	}
}
