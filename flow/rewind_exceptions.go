package flow

import (
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// An exception of Rewind is a stored call that follows a call without a checkpoint, so Options.Strict cannot require a replay to reach it.
// Once a replay has reached it, it is an ordinary stored call again. Otherwise a later deploy could rename and repeat it.

// exceptionsAfterRewind includes those of earlier rewinds, because their checkpoints count as older than the steps that were repeated. It
// also includes one that this rewind drops, because ResolveStep may store it again behind a call without a checkpoint.
func (w *rewind) exceptionsAfterRewind(next bson.ObjectID) runformat.Exceptions {
	all := slices.Compact(slices.Sorted(slices.Values(slices.Concat(w.run.CurrentExceptions().All, w.args.Except))))
	return runformat.Exceptions{ValidIn: next, All: all, Unreached: all}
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
