package runquery

import "github.com/execstore/mongostore/internal/storage/runformat"

// LacksOutcome reports whether r resolves a step with neither a result nor a failure. The command and the monitor reject that, because the
// step would return a zero value that the operator has not stated. An undo has no result, and so needs neither.
func (r Repair) LacksOutcome() bool {
	return r.Resolves && r.Result == nil && r.Failure == nil && runformat.ParseCall(r.Call).Kind != runformat.UndoKind
}
