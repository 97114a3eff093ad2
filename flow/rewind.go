package flow

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Rewind drops the checkpoint named from, such as "step tax", and all later ones, also in other branches. It reopens a finished run.
// Nothing is undone, and every step that then executes has a new IdempotencyKey, so effects are repeated. Dropped signals become unread
// again, except from itself, and dropped children are deleted. except names checkpoints to keep, and pending waits that keep their
// deadlines.
//
// First pause the run through Engine.Store, even if it has finished. It stays paused, so that ResolveStep can follow. After a database
// error, repeat the call. That is safe until from has a new checkpoint. See docs/repair.md.
//
// Returns ErrConflict, with the remedy, in these cases:
//   - The run is not paused, is leased, is a finished child or has an unfinished descendant.
//   - An action might be repeated or left open.
//   - The run has received ErrCancelled, and would repeat more than its last step.
//
// Returns ErrNotFound if the run does not exist, ErrTooManySignals if it cannot hold the dropped signals, and ErrTooLarge if its document
// is full. Returns ErrInvalid if an argument is invalid, id belongs to a schedule, or ctx has an open transaction.
func (e *Engine) Rewind(ctx context.Context, id, from string, except ...string) error {
	return engineControl{e}.Repair(ctx, runquery.Repair{Run: id, Call: from, Except: except}, "")
}

// rewind copies the kept checkpoints into a new generation, and switches to that with one commit. Deleting the others in place would not
// be atomic, and would keep the idempotency keys, for which a service would return the same wrong result.
//
// The commit requires the same version, a pause and no lease, so a former lease holder can write only to the old generation. Unfinished
// children prevent a rewind, because no single commit could move them to the new generation.
type rewind struct {
	*repair
	from       *checkpoint
	isExcepted map[string]bool // the calls that except names, keyed by the result of run.currentCall
	kept       *runlog.History
	dropped    []*checkpoint // oldest first
	signals    []signal      // the unread signals after the rewind
	deleted    []*descendant // the descendants to delete, parents before their children
}

func (w *rewind) plan(ctx context.Context) error {
	w.args.Except = slices.Compact(slices.Sorted(slices.Values(w.args.Except)))
	if w.from = w.history.Get(w.args.Call); w.from == nil && isStepName(w.args.Call) { // after Resume, the step has another name
		w.from = w.history.Get(w.run.currentCall(w.args.Call))
	}
	if last := w.run.CurrentRewind(); w.from == nil && last.From != "" && last.From == w.args.Call {
		return w.planRepeat(ctx, last)
	}
	if err := cmp.Or(w.checkActionStates(), w.selectCheckpoints()); err != nil {
		return err
	}
	if err := w.planDescendants(ctx); err != nil {
		return err
	}
	w.apply = w.copyAndSwitch
	w.describe() // fill the preview before the checks below, so that the operator can choose an exception if one of them fails
	return cmp.Or(w.checkCancellation(), w.checkDroppedActions(), w.checkMaps(), w.checkChildren(), w.selectSignals())
}

// planRepeat handles a repetition of the latest rewind, which only has to finish deleting the dropped children and checkpoints. It makes no
// commit that would detect a stale read, so it first checks that the generation has not ended since the checkpoints were read.
func (w *rewind) planRepeat(ctx context.Context, last runformat.Rewind) error {
	if hasEnded, err := w.checkpoints.HasEnded(ctx, w.history.ID, false); err != nil || hasEnded || !slices.Equal(last.Except, w.args.Except) {
		return cmp.Or(err, refuse("an earlier rewind of run %q has dropped %q; rewind to one of its current checkpoints", w.run.ID, last.From))
	}
	w.preview.IsRepeat, w.kept = true, w.history
	w.apply = func(ctx context.Context) error { return w.deleteDropped(ctx, w.run) }
	return w.planDescendants(ctx)
}

// selectCheckpoints checks the arguments, and splits the history into w.kept and w.dropped.
func (w *rewind) selectCheckpoints() error {
	r := w.run
	switch {
	case w.from == nil:
		return invalid("from", `must name a checkpoint of the run with its kind, as in "step NAME"`)
	case isChildResult(w.from.Name):
		return invalid("from", fmt.Sprintf("must not be a child's result; to run the child again, rewind to %q", r.currentCall(w.from.Name)))
	case w.from.Name == runformat.VersionCall && len(w.args.Except) > 0: // Version would find a checkpoint but no version, and return 0
		return invalid("except", "must be empty if the version is dropped")
	}
	for _, name := range w.args.Except {
		call := r.currentCall(name)
		_, isPending := r.Calls[call]
		if w.history.Get(call) == nil && (!isPending || !isWaitName(call)) || call == r.currentCall(w.from.Name) {
			return invalid("except", fmt.Sprintf("must name another checkpoint or a pending wait, got %q", shorten(name, maxNameBytes)))
		}
		w.isExcepted = withKey(w.isExcepted, call, true)
	}
	w.kept = new(runlog.History)
	for _, cp := range w.stored {
		call, decisive := r.currentCall(cp.Name), cp
		// Keep a child's result if its start is kept, because the child will not report it again. Keep an action's input only together with its
		// outcome, because an input without an outcome would make the action count as open.
		if isChildResult(cp.Name) || cp.Kind == runlog.KindAction && call != r.currentCall(w.from.Name) {
			decisive = w.history.Get(call)
		}
		if decisive != nil && (decisive.Seq < w.from.Seq || w.isExcepted[call]) {
			w.kept.Add(cp)
		} else {
			w.dropped = append(w.dropped, cp)
		}
	}
	return nil
}

func isChildResult(name string) bool { return runformat.ParseCall(name).Kind == runformat.ChildKind }

func isWaitName(name string) bool {
	kind := runformat.ParseCall(name).Kind
	return kind == runformat.SleepKind || kind == runformat.SignalKind || kind == runformat.SelectKind
}

func (w *rewind) selectSignals() error {
	w.signals = slices.DeleteFunc(slices.Clone(w.run.Signals), func(s signal) bool { return w.history.HasConsumed(s.Number) })
	isReadDropped := map[string]bool{} // by the name of a signal
	for _, cp := range w.dropped {
		if cp.Kind != runlog.KindSignal {
			continue
		}
		name := runformat.ParseCall(cp.Name).Name
		isReadDropped[name] = true
		if cp != w.from {
			w.signals = append(w.signals, signal{Number: cp.Signal, Name: name, Payload: cp.Data, At: cmp.Or(cp.SentAt, cp.At)})
		}
	}
	for i, s := range w.signals { // a rejected signal counts again if the run may not have read its correction any more
		w.signals[i].Superseded = s.Superseded && !isReadDropped[s.Name]
	}
	slices.SortFunc(w.signals, func(a, b signal) int { return cmp.Compare(a.Number, b.Number) })
	if !areWithinSignalLimits(w.signals) {
		return fmt.Errorf("%w: run %q cannot hold the dropped ones; rewind to a later checkpoint", ErrTooManySignals, w.run.ID)
	}
	return nil
}

const maxCopiesPerInsert = 1000

func (w *rewind) copyAndSwitch(ctx context.Context) (err error) {
	r, ch := *w.run, mongostore.Changes{}
	// Give the new generation a timestamp an hour ahead. No run refers to the copies until the commit, so the scan for orphaned checkpoints
	// could otherwise delete them.
	next := generationID{Generation: bson.NewObjectIDFromTimestamp(w.now().Add(time.Hour)), Run: r.ID}
	for series := range slices.Chunk(w.copyKept(), maxCopiesPerInsert) {
		if err := w.checkpoints.InsertInOrder(ctx, next, series); err != nil {
			return err
		}
	}
	if r.Stream, err = w.streams.AfterRewind(ctx, w.history.ID, r.Stream, w.dropped); err != nil {
		return err
	}
	if err := w.ackAllEntries(ctx, r.ID, &ch); err != nil { // replace the wake event too, because a former lease holder may still ack it
		return err
	}
	w.resetState(&r, next.Generation)
	r.reopenInDoubt(&ch, w.now())
	if err := new(inputKeeper).keep(ctx, w.queue, w.run, &r); err != nil {
		return err
	}
	if err := w.commit(ctx, &r, ch); err != nil {
		return err
	}
	return w.deleteDropped(ctx, &r)
}

// copyKept returns copies of the kept checkpoints for the new generation. Each step's copy records the idempotency key with which the step
// executed. Otherwise Describe would derive a key from the new generation, which the service has never seen.
func (w *rewind) copyKept() (copies []*checkpoint) {
	for _, cp := range w.kept.All() {
		copied := *cp
		if isStepName(cp.Name) {
			copied.EarlierKey = cmp.Or(keyOfCheckpoint(w.history.ID, cp, w.run.LacksKeys()), unknownKey)
		}
		copies = append(copies, &copied)
	}
	return copies
}

// resetState moves r to the next generation, without the state that depends on the dropped checkpoints.
func (w *rewind) resetState(r *run, next bson.ObjectID) {
	old := w.run
	w.raiseKeepPeriods(r)
	r.endPeriod(runformat.EndedByRewind, next, len(w.stored), w.now())
	r.GenerationState = runformat.GenerationState{
		Generation: next, Input: old.Input, InheritedCancel: old.InheritedCancel, Resumes: old.Resumes, ResumedChildren: old.ResumedChildren,
		ChildQueues: old.ChildQueues, SignalsBefore: old.SignalsBefore, UnreadBefore: old.UnreadBefore, Maps: old.Maps, Calls: old.Calls,
	}
	maps.DeleteFunc(r.Maps, func(name string, _ runformat.MapState) bool { return w.kept.Get(name) == nil })
	maps.DeleteFunc(r.Calls, func(name string, call callState) bool { return !w.isExcepted[name] && !call.Cancelled })
	if from := w.from; isStepName(from.Name) {
		state := callState{Since: w.now(), Pending: true, Role: from.Role, Origin: from.Origin, MustResolve: isSuccessfulAction(from)}
		state.Added = len(w.isExcepted) > 0 // a cancelled replay must look for the excepted checkpoints beyond this step
		r.Calls = withKey(r.Calls, r.currentCall(from.Name), state)
	}
	r.Signals, r.Result, r.Published, r.PublishedAfter = w.signals, payload{}, nil, 0
	r.Exceptions = w.exceptionsAfterRewind(next)
	r.Rewound = runformat.Rewind{
		ValidIn: next, At: w.now(), From: w.args.Call, Except: w.args.Except, Earlier: old.generations(), KeysIn: next,
		NextSeq: w.kept.LastSeq + 1,
	}
	for _, validIn := range []*bson.ObjectID{&r.FirstOptions.ValidIn, &r.Cancelled.ValidIn, &r.ExtraCallIn, &r.Stream.Generation} {
		if *validIn == old.Generation {
			*validIn = next
		}
	}
}

// reopenInDoubt makes a rewound run due, or queues it for its limit. It marks the run as not clean, because the next step may have had an
// effect before the rewind. A cancellation must therefore not skip that step.
func (r *run) reopenInDoubt(ch *mongostore.Changes, now time.Time) {
	r.cancelTimer(ch)
	if r.Status = runformat.Running; !r.Cancel {
		r.Deadline = time.Time{}
	}
	if r.activateOrEnqueue(ch, now); r.isQueued() {
		r.Tickets[0].MayHaveBegun = true
	}
	r.setCleanVersion(false)
	r.packIfNearlyFull()
}

// deleteDropped deletes the dropped children and generations of the rewound run r. After a crash here, r's next activations do so.
func (w *rewind) deleteDropped(ctx context.Context, r *run) error {
	if err := cmp.Or(w.deleteDescendants(ctx), w.orphanCleaner.DeleteOrphans(ctx, r.ID, &r.State)); err != nil {
		return fmt.Errorf("flow: run %q is rewound; repeat the rewind to delete its dropped children and checkpoints: %w", w.run.ID, err)
	}
	return nil
}
