package flow

import (
	"context"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Difference is a stored call that the deployed code misses, or a member of a stored value that the code would lose.
type Difference struct {
	// Call is as in Checkpoint.Name or Pending.Name. It is "input" for the run's input, "version" if the code's Version is older than the
	// run's, and "Child.Wait" if the code waits for fewer children.
	Call string
	// Member is the path of the lost member, such as "Lines[].Coupon". It is empty for a missed call.
	Member string
}

// AcceptDifferences lets a blocked run continue with the deployed code, as after a rollback. differences must be the run's
// Description.Differences. The run then goes on without those calls and members, and any other difference blocks it again. The acceptance
// lasts until the run continues as new, is rewound or begins again. It needs no registered workflow, and does not end a pause.
//
// Nothing is undone. If the code makes a missed call under another name, the effect is repeated. A missed action is undone if the run fails
// or is cancelled, and is kept otherwise. See docs/flow/deploys.md#after-a-rollback.
//
// A repeated call changes nothing and returns nil, so repeat it after a database error.
//
// Returns ErrConflict if the run is not blocked by exactly these differences. Returns ErrNotFound if the run does not exist, and
// ErrFinished if it has finished. Returns ErrInvalid if id is invalid, differences is empty or ctx has an open transaction.
func (e *Engine) AcceptDifferences(ctx context.Context, id string, differences []Difference) error {
	ctx, err := validateIDAndContext(ctx, id)
	if err != nil {
		return err
	}
	if len(differences) == 0 {
		return invalid("differences", "must not be empty")
	}
	seen := make([]difference, len(differences))
	for i, d := range differences {
		seen[i] = difference(d)
	}
	seen = runformat.MergeDifferences(seen)
	return ignoreErrUnchanged(e.update(ctx, id, func(r *run, ch *mongostore.Changes) error {
		switch {
		case slices.Equal(seen, r.CurrentDifferences()):
		case !slices.ContainsFunc(seen, func(d difference) bool { return !r.HasAccepted(d) }):
			return errUnchanged
		case runformat.IsFinished(r.Status):
			return r.finishedError()
		default:
			return refuse("run %q is not blocked by exactly these differences; read them again", id)
		}
		r.Accepted = runformat.Accepted{ValidIn: r.Generation, At: e.now(), All: runformat.MergeDifferences(r.CurrentAccepted().All, seen)}
		if slices.Contains(seen, difference{Call: childWaitCall}) { // the next replay stores its count, so that a still lower one blocks the run
			r.ChildWaits.Count = 0
		}
		r.endBlock(ch)
		return nil
	}))
}

// endBlock makes a blocked run due after an operator has removed the cause. An activation in progress then asks for another.
func (r *run) endBlock(ch *mongostore.Changes) {
	r.Blocked = callState{}
	r.Differences = runformat.Differences{}
	r.Failing = runformat.Failing{}
	r.forceWake(ch)
}

func exportDifferences(stored []difference) (all []Difference) {
	for _, d := range stored {
		all = append(all, Difference(d))
	}
	return all
}
