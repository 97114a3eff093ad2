package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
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
// error, repeat the call. That is safe until from has a new checkpoint. See docs/flow/redo-and-rewind.md.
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

// rewind copies the kept checkpoints into a new generation, and switches the run to that generation with one commit. Deleting the dropped
// checkpoints in place would not be atomic. It would also leave the idempotency keys unchanged, so a service would answer a repeated step
// with the same wrong result.
//
// The commit requires the same version, a pause and no lease, so a former lease holder can write only to the old generation. Unfinished
// children prevent a rewind, because no single commit could move them to the new generation.
type rewind struct {
	*repair
	from       *checkpoint
	isExcepted map[string]bool // the calls in args.Except, keyed by the result of run.currentCall
	kept       *runlog.History
	dropped    []*checkpoint // oldest first
	signals    []signal      // the unread signals after the rewind
	deleted    []*descendant // the descendants to delete, parents before their children
}

func (w *rewind) plan(ctx context.Context) error {
	w.args.Except = slices.Compact(slices.Sorted(slices.Values(w.args.Except)))
	w.from = w.history.Get(w.args.Call)
	if w.from == nil && isStepName(w.args.Call) { // after Resume, the step has another name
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
	w.preview.IsRepeat = true
	w.kept = w.history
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
		call := r.currentCall(cp.Name)
		decisive := cp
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

func isStepName(name string) bool { return runformat.ParseCall(name).Kind == runformat.StepKind }

func isChildResult(name string) bool { return runformat.ParseCall(name).Kind == runformat.ChildKind }

func isWaitName(name string) bool {
	kind := runformat.ParseCall(name).Kind
	return kind == runformat.SleepKind || kind == runformat.SignalKind || kind == runformat.SelectKind
}

// signalsAfterDrop returns the signals that the dropped checkpoints have read, in that order, and then the unread ones. Their numbers would
// not do as the order, because a supplied signal goes before older ones. It leaves out the signal of w.from. A signal without a send time
// stays without one, because the time of its checkpoint could make it late.
func (w *rewind) signalsAfterDrop() (signals []signal) {
	bySeq := func(a, b *checkpoint) int { return cmp.Or(cmp.Compare(a.Seq, b.Seq), cmp.Compare(a.Signal, b.Signal)) }
	for _, cp := range slices.SortedFunc(slices.Values(w.dropped), bySeq) { // w.dropped is in the order of the engines' clocks
		if cp.Kind == runlog.KindSignal && cp != w.from {
			signals = append(signals, signal{Number: cp.Signal, Name: runformat.ParseCall(cp.Name).Name, Payload: cp.Data, At: cp.SentAt})
		}
	}
	unread := slices.DeleteFunc(slices.Clone(w.run.Signals), func(s signal) bool { return w.history.HasConsumed(s.Number) })
	return append(signals, unread...)
}

func (w *rewind) selectSignals() error {
	w.signals = w.signalsAfterDrop()
	if !areWithinSignalLimits(w.signals, 2) {
		return fmt.Errorf("%w: run %q cannot hold the dropped ones; rewind to a later checkpoint", ErrTooManySignals, w.run.ID)
	}
	return nil
}

const maxCopiesPerInsert = 1000

func (w *rewind) copyAndSwitch(ctx context.Context) (err error) {
	r := *w.run
	ch := mongostore.Changes{}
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
	dropped := w.droppedCalls()
	r.endPeriod(runformat.EndedByRewind, next, len(w.stored), maxKeptPeriods, w.now())
	r.GenerationState = runformat.GenerationState{
		Generation: next, Input: old.Input, InheritedCancel: old.InheritedCancel, Resumes: old.Resumes, ResumedChildren: old.ResumedChildren,
		ChildQueues: old.ChildQueues, SignalsBefore: old.SignalsBefore, UnreadBefore: old.UnreadBefore, Maps: old.Maps, Calls: old.Calls,
	}
	maps.DeleteFunc(r.Maps, func(name string, _ runformat.MapState) bool { return w.kept.Get(name) == nil })
	maps.DeleteFunc(r.Calls, func(name string, call callState) bool { return !w.isExcepted[name] && !call.Cancelled })
	if from := w.from; isStepName(from.Name) {
		state := callState{Since: w.now(), Pending: true, Role: from.Role, Origin: from.Origin, MustResolve: isSuccessfulAction(from)}
		r.Calls = withKey(r.Calls, r.currentCall(from.Name), state)
	}
	r.Signals = w.signals
	r.Result = payload{}
	r.Published = nil
	r.Exceptions = w.exceptionsAfterRewind(next)
	r.Rewound = runformat.Rewind{
		ValidIn: next, At: w.now(), From: w.args.Call, Except: w.args.Except, Earlier: old.generations(), KeysIn: next,
		NextSeq: w.kept.LastSeq + 1, Dropped: dropped,
	}
	for _, validIn := range []*bson.ObjectID{&r.FirstOptions.ValidIn, &r.Cancelled.ValidIn, &r.Redone.ValidIn, &r.Stream.Generation} {
		if *validIn == old.Generation {
			*validIn = next
		}
	}
}

// droppedCalls returns the value of Rewind.Dropped, for HasCall. It includes the calls that earlier rewinds have dropped, which the run may
// not have reached since.
func (w *rewind) droppedCalls() map[string]int {
	r := w.run
	nextSeq := w.kept.LastSeq + 1
	dropped := map[string]int{}
	for hash, earlierSeq := range r.CurrentRewind().Dropped {
		dropped[hash] = min(earlierSeq, nextSeq)
	}
	names := slices.DeleteFunc(slices.Collect(maps.Keys(r.Calls)), func(name string) bool { return !r.hasUnfinishedCall(name) })
	for _, cp := range w.dropped {
		names = append(names, cp.Name)
	}
	for _, name := range names {
		dropped[shortHash(r.ID, []byte(r.currentCall(name)))] = nextSeq
	}
	return dropped
}

// reopenInDoubt makes a rewound run due, or queues it for its limit. It marks the run as not clean, because the next step may have had an
// effect before the rewind. A cancellation must therefore not skip that step.
func (r *run) reopenInDoubt(ch *mongostore.Changes, now time.Time) {
	r.cancelTimer(ch)
	r.Status = runformat.Running
	if !r.Cancel {
		r.Deadline = time.Time{}
	}
	r.activateOrEnqueue(ch, now)
	if r.isQueued() {
		r.Tickets[0].MayHaveBegun = true
	}
	r.setCleanVersion(false)
	r.packIfNearlyFull()
}

// deleteDropped deletes the dropped children and generations of the rewound run r. After a crash here, r's next activations delete them.
func (w *rewind) deleteDropped(ctx context.Context, r *run) error {
	if err := cmp.Or(w.deleteDescendants(ctx), w.orphanCleaner.DeleteOrphans(ctx, r.ID, &r.State)); err != nil {
		return fmt.Errorf("flow: run %q is rewound; repeat the rewind to delete its dropped children and checkpoints: %w", w.run.ID, err)
	}
	return nil
}

// checkActionStates refuses the rewind if an action has no outcome, or if the run may have begun to undo its actions. The rewound run would
// otherwise rely on an effect that may be gone, and for example ship an order that has been refunded.
func (w *rewind) checkActionStates() error {
	r := w.run
	for _, action := range w.history.Actions(runformat.Running, &r.GenerationState) {
		step := runformat.StepCall(action.Step, r.Resumes[action.Step])
		switch isOpen := action.State == runformat.ActionOpen; {
		case r.IsUndoing(), action.State == runformat.ActionUndone:
			remedy := "once the run has ended, begin it again with Engine.Redo or `mongostore redo`"
			if r.Cancel && !r.TimedOut { // Redo would refuse it too
				remedy = "start a new run"
			}
			return refuse("run %q has begun to undo its actions; resolve any undo that keeps failing, and %s", r.ID, remedy)
		case isOpen && runformat.IsFinished(r.Status) && (r.Status != runformat.Done || w.history.Get(step) == nil):
			return refuse("run %q has ended with the action %q open, and may have begun its undo; check that, and start a new run", r.ID, step)
		case w.history.Get(step) == nil:
			return refuse("the action %q has no outcome; resolve it first, or let it finish", step)
		}
	}
	return nil
}

// checkCancellation refuses to rewind a run that has received ErrCancelled, unless the rewind drops only the run's last step or one
// resolved step. The checkpoints do not show when a Map or Child.Wait returned ErrCancelled. A rewind to before that point could make the
// replay ship the cancelled order, or never reach its refund.
func (w *rewind) checkCancellation() error {
	hasReceived := slices.ContainsFunc(w.stored, func(cp *checkpoint) bool { return cp.Kind == runlog.KindCancelled })
	for _, state := range w.run.Maps {
		hasReceived = hasReceived || state.Cancelled
	}
	dropsOneStep := len(w.dropped) == 1 && isStepName(w.from.Name) && w.from.Kind != runlog.KindCancelled
	isLastCall := len(w.args.Except)+len(w.run.unfinishedCalls(w.history)) == 0
	if !hasReceived || dropsOneStep && (w.from.Resolved || isLastCall) {
		return nil
	}
	return refuse("run %q has received its cancellation; rewind only its last step while no call is pending, "+
		"or a resolved step with all later checkpoints as exceptions, or start a new run", w.run.ID)
}

// checkMaps refuses a rewind that keeps the checkpoint of a Map's item, but drops the checkpoint of that Map. Otherwise an enclosing Map
// would not know that it has begun the item to which the kept checkpoint belongs.
func (w *rewind) checkMaps() error {
	hasMap := slices.ContainsFunc(w.stored, func(cp *checkpoint) bool { return runformat.ParseCall(cp.Name).Kind == runformat.MapKind })
	for _, cp := range w.stored {
		if hasMap && w.isExcepted[cp.Name] && cp.Resolved && cp.Role == "" && cp.MapName == "" {
			return refuse("%q does not record its place in a Map; rewind to a later checkpoint, or start a new run", cp.Name)
		}
		if cp.MapName != "" && w.kept.Get(cp.Name) != nil && w.kept.Get(cp.MapName) == nil {
			return refuse("%q belongs to %q; keep that as an exception too, or rewind to a later checkpoint", cp.Name, cp.MapName)
		}
	}
	return nil
}

// checkDroppedActions refuses a rewind that drops a successful action or a Keep. The run would forget a charge and never refund it, or
// refund a charge that was final. The rewind may target an action that ResolveStep has resolved, so that a wrong result can be replaced.
func (w *rewind) checkDroppedActions() error {
	for _, cp := range w.dropped {
		if cp.Kind == runlog.KindKeep || isSuccessfulAction(cp) && (cp != w.from || !cp.Resolved) {
			return refuse("%q records an action's effect, and cannot be dropped; keep it as an exception, or rewind to a later checkpoint", cp.Name)
		}
	}
	return nil
}

func isSuccessfulAction(cp *checkpoint) bool {
	return cp.Role == runformat.ActionRole && cp.Kind == runlog.KindResult
}

// descendant is a finished run below the one that is rewound. A tree can have any number of large runs, so it holds only the payloads that
// the rewind has to store.
type descendant struct {
	run    // the result of run.outline, which must not be committed
	queue  *queue
	start  string        // the call with which the rewound run has started this run or its ancestor
	result *checkpoint   // the result of a kept child, if the rewound run has not received it
	stored []*checkpoint // the run's checkpoints without their payloads; loaded only if the rewind deletes the run
}

// outline returns the fields that identify r, its parent and its children, and those that decide the state of its steps and actions.
func (r *run) outline() run {
	generation := runformat.GenerationState{
		Generation: r.Generation, Resumes: r.Resumes, ResumedChildren: r.ResumedChildren, Undoing: r.Undoing, FailedIn: r.FailedIn,
		LastCheckpoint: r.LastCheckpoint,
	}
	return run{
		Header: mongostore.Header{ID: r.ID, ParentID: r.ParentID, Status: r.Status, Version: r.Version},
		State:  runformat.State{GenerationState: generation, Parent: r.Parent, Restarts: r.Restarts, Rewound: r.Rewound},
	}
}

// planDescendants lists the descendants to delete in w.deleted. It adds the results of the kept children to w.kept, because a child
// notifies only the generation that has started it, so the new generation would wait forever.
func (w *rewind) planDescendants(ctx context.Context) error {
	queues, err := w.queries.QueueNames(ctx) // RunChild does not record its child's queue
	if err != nil {
		return err
	}
	for level := []*descendant{{run: *w.run, queue: w.queue}}; len(level) > 0; {
		children := make([][]*descendant, len(level))
		errs := make([]error, len(level))
		wait.RunConcurrently(len(level), func(i int) { children[i], errs[i] = w.readChildren(ctx, level[i], queues) })
		if err := cmp.Or(errs...); err != nil {
			return err
		}
		level = slices.Concat(children...)
		for _, d := range level {
			if err := w.planDescendant(ctx, d); err != nil {
				return err
			}
		}
	}
	return nil
}

func (w *rewind) readChildren(ctx context.Context, parent *descendant, queues []string) (children []*descendant, _ error) {
	for _, name := range queues {
		q, err := w.queueNamed(name)
		if err != nil {
			return nil, err
		}
		rows, err := q.queries.Children(ctx, []string{parent.ID}, 0)
		// Skip a queue that this client lacks the privileges to read. checkChildren refuses the rewind if a needed child is missing.
		if err != nil && !mongox.IsAccessDenied(err) {
			return nil, err
		}
		for _, row := range rows {
			r := new(run)
			switch err := q.leases.LoadCurrent(ctx, row.ID, r); { // a stale read could show a failed action that has since been resumed
			case errors.Is(err, mongostore.ErrNotFound):
			case err != nil:
				return nil, err
			// A repeated rewind must not delete the children that the run has started since the first rewind.
			case parent.hasStarted(r) && (!w.preview.IsRepeat || r.Parent.Generation != w.run.Generation):
				children = append(children, w.newDescendant(parent, q, r))
			}
		}
	}
	return children, nil
}

func (w *rewind) newDescendant(parent *descendant, q *queue, r *run) *descendant {
	d := &descendant{run: r.outline(), queue: q, start: cmp.Or(parent.start, runformat.ChildStartKind.Call(r.ID))}
	name := runformat.ChildCall(r.ID, r.Parent.Resumes)
	if w.run.hasStarted(r) && w.kept.Get(d.start) != nil && w.kept.Get(name) == nil {
		d.result = r.resultForParent(name, w.now())
	}
	return d
}

func (w *rewind) planDescendant(ctx context.Context, d *descendant) error {
	isLeased, err := d.queue.mayStillExecute(ctx, &d.run)
	switch {
	case err != nil:
	case !runformat.IsFinished(d.Status) || isLeased:
		return refuse("the descendant %q has not finished; wait for it, or cancel it", d.ID)
	case w.kept.Get(d.start) == nil:
		w.deleted = append(w.deleted, d)
		d.stored, err = d.queue.checkpoints.Read(ctx, d.ID, &d.GenerationState)
		for _, cp := range d.stored {
			cp.Data = payload{}
			cp.Read = payload{}
			cp.Message = ""
		}
	case d.result != nil:
		w.kept.Add(d.result)
	}
	return err
}

// mayStillExecute reports whether r was terminated while an engine still holds its lease, and so may still be executing a step. A run whose
// own function has failed has FailedIn set, and needs no read of the lease. Resume does not clear FailedIn, however, so a resumed run may
// have been terminated since.
func (q *queue) mayStillExecute(ctx context.Context, r *run) (isLeased bool, err error) {
	if r.Status == runformat.Failed && (r.FailedIn != r.Generation || r.WasResumed()) {
		_, isLeased, err = q.leases.CheckPause(ctx, r.ID)
	}
	return isLeased, err
}

// checkChildren refuses to repeat a child that has had a successful action, or whose history is incomplete and may hide one. It also
// refuses to keep a child whose result is lost, because the run would wait for it forever.
func (w *rewind) checkChildren() error {
	const refusal = "the descendant %q %s; keep %q as an exception, rewind to a later checkpoint, or start a new run"
	for _, d := range w.deleted {
		actions := runlog.NewHistory(d.generationID(), d.stored).Actions(d.Status, &d.GenerationState)
		if slices.ContainsFunc(actions, func(a runlog.Action) bool { return a.State != runformat.ActionFailed }) {
			return refuse(refusal, d.ID, "has an action that may have succeeded", d.start)
		} else if d.Restarts > 0 {
			return refuse(refusal, d.ID, "has continued as new, so its earlier effects are unknown", d.start)
		}
	}
	if id, start := w.findMissingDescendant(); id != "" {
		return refuse(refusal, id, "was deleted or may not be read, so its effects are unknown", start)
	}
	if lost := w.run.unfinishedChildren(slices.Collect(maps.Values(w.kept.All()))); len(lost) > 0 {
		return refuse("%q has no result, and the child was deleted, may not be read or is being resumed; resume the run, or start a new one",
			lost[0].Name)
	}
	return nil
}

// findMissingDescendant returns the ID of a descendant whose start is dropped, but that planDescendants has not found, or else "". start is
// as in descendant.
func (w *rewind) findMissingDescendant() (id, start string) {
	exists := map[[2]string]bool{} // by the IDs of the parent and the child
	for _, d := range w.deleted {
		exists[[2]string{d.ParentID, d.ID}] = true
	}
	for _, parent := range append([]*descendant{{run: *w.run, stored: w.dropped}}, w.deleted...) {
		for _, cp := range parent.stored {
			if id, ok := cp.StartedChild(); ok && !exists[[2]string{parent.ID, id}] {
				return id, cmp.Or(parent.start, cp.Name)
			}
		}
	}
	return "", ""
}

// deleteDescendants deletes children before their parents, so that a repeated call still finds the rest.
func (w *rewind) deleteDescendants(ctx context.Context) error {
	for _, d := range slices.Backward(w.deleted) {
		if err := d.deleteIfUnchanged(ctx); err != nil && !errors.Is(err, mongostore.ErrNotFound) {
			return err
		}
	}
	return nil
}

// deleteIfUnchanged deletes the run and its checkpoints, unless the run has changed or been replaced since the rewind was planned.
func (d *descendant) deleteIfUnchanged(ctx context.Context) error {
	r := new(run)
	if err := d.queue.runs.Load(ctx, d.ID, r); err != nil || r.Version != d.Version || r.Generation != d.Generation {
		return err
	}
	if isDeleted, err := d.queue.leases.DeleteIfUnchanged(ctx, r); !isDeleted {
		return err
	}
	return d.queue.orphanCleaner.DeleteRun(ctx, r.ID, &r.State)
}

// An exception is a checkpoint that Rewind has kept because the caller listed it in the argument except. The rewind has dropped earlier
// calls, so the dry run stops before it reaches the exception, which must not block the run. Once a replay has reached the exception, it
// is checked again. Otherwise a later deploy could rename that step, and the run would repeat it.

// exceptionsAfterRewind returns the exceptions for the new generation, whose ID is next. They include those of earlier rewinds, whose
// checkpoints this rewind may keep although it drops the calls before them. An earlier exception stays listed even if this rewind drops its
// checkpoint, because ResolveStep may store it again while an earlier call has no checkpoint.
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

// applyReachedExceptionsLocked records in r which exceptions this replay has reached, so that they are checked again.
func (a *activation) applyReachedExceptionsLocked(r *run) {
	if exceptions := r.CurrentExceptions(); len(exceptions.Unreached) > 0 {
		exceptions.Unreached = slices.DeleteFunc(slices.Clone(exceptions.Unreached), func(name string) bool {
			return a.usedNames[r.currentCall(name)]
		})
		r.Exceptions = exceptions
	}
}

// blockIfExceptionIsUnreached returns o, unless the run would fail or be cancelled before its function has reached an excepted step or
// child that has succeeded. Only the function could undo that call, so an operator must decide. The open actions have been undone by now.
func (a *activation) blockIfExceptionIsUnreached(o outcome) outcome {
	if !o.returned || o.status != runformat.Failed && o.status != runformat.Cancelled {
		return o
	}
	var missed []string
	a.locked(func() {
		for name := range a.initial.unreachedExceptions() {
			if !a.usedNames[name] && a.isSuccessfulStepOrChild(name) {
				missed = append(missed, name)
			}
		}
	})
	if len(missed) == 0 {
		return o
	}
	a.Fail(bugf("the run would end %s without reaching %s, which a rewind has kept\n"+
		"Undo those calls by hand if necessary, and then run: mongostore terminate RUN\n"+
		"The run's actions are already undone. Its error is: %s", o.status, quoteNames(missed), shorten(o.message, maxDecodeErrorBytes)))
	return outcome{}
}

func (a *activation) isSuccessfulStepOrChild(name string) bool {
	call := runformat.ParseCall(name)
	if call.Kind == runformat.ChildStartKind {
		name = runformat.ChildCall(call.Name, a.initial.ResumedChildren[call.Name])
	}
	cp := a.history.Get(name)
	return cp != nil && cp.Kind == runlog.KindResult && cp.Role != runformat.ActionRole && (isStepName(name) || isChildResult(name))
}

// The titles of a preview's sections.
const (
	repeatedSteps    = "Steps that run again"
	begunSteps       = "Steps that had begun, and start over"
	discardedSignals = "Signals that are discarded"
	returnedSignals  = "Signals that become unread again"
	deletedChildren  = "Children that are deleted, and run again"
	failedChildren   = "Children that have not succeeded, and do not run again"
	restartedCalls   = "Waits and other calls that start afresh"
	exceptedCalls    = "Exceptions, which are kept"
)

var sectionOrder = []string{
	repeatedSteps, begunSteps, discardedSignals, returnedSignals, deletedChildren, failedChildren, restartedCalls, exceptedCalls,
}

// describe sets the sections and the notes of the preview.
func (w *rewind) describe() {
	r := w.run
	byTitle := map[string][]runquery.PreviewCall{}
	add := func(title, name string, mayExcept bool, marks ...string) {
		byTitle[title] = append(byTitle[title], runquery.PreviewCall{Name: name, Marks: marks, MayExcept: mayExcept})
	}
	for _, cp := range w.dropped {
		if call := r.currentCall(cp.Name); call == cp.Name {
			add(w.sectionOf(cp), call, call != r.currentCall(w.from.Name), w.marksOf(cp)...)
		}
	}
	for _, name := range r.unfinishedCalls(w.history) {
		if call := r.Calls[name]; isStepName(name) && !call.Cancelled {
			marks := w.marksOf(&checkpoint{Name: name, Role: call.Role, Origin: call.Origin})
			if call.MustResolve {
				marks = append(marks, "has succeeded")
			}
			add(begunSteps, name, false, marks...)
		} else if isWaitName(name) && call.Select == "" && !w.isExcepted[name] {
			add(restartedCalls, name, true)
		}
	}
	for _, d := range w.deleted {
		if start := runformat.ChildStartKind.Call(d.ID); start != d.start || w.history.Get(start) == nil {
			add(deletedChildren, start, false, "in run "+d.ParentID)
		}
		for _, cp := range d.stored {
			cp.Branch = "" // a branch of the child cannot be compared with one of the run
			if isStepName(cp.Name) && d.currentCall(cp.Name) == cp.Name {
				add(repeatedSteps, cp.Name, false, append(w.marksOf(cp), "in run "+d.ID)...)
			} else if cp.Kind == runlog.KindSignal {
				add(discardedSignals, cp.Name, false, "in run "+d.ID)
			}
		}
	}
	for _, cp := range w.stored {
		id, isStart := cp.StartedChild()
		if result := w.kept.Get(runformat.ChildCall(id, r.ResumedChildren[id])); isStart && result != nil && result.Kind != runlog.KindResult {
			add(failedChildren, result.Name, false)
		}
	}
	for _, name := range w.args.Except {
		add(exceptedCalls, name, true)
	}
	for _, title := range sectionOrder {
		if calls := byTitle[title]; calls != nil {
			w.preview.Sections = append(w.preview.Sections, runquery.Section{Title: title, Calls: calls})
		}
	}
	w.addNotes()
}

// unfinishedCalls returns the sorted names of the known calls without a checkpoint. r.Calls alone would miss some: Terminate erases it, and
// Resume does not add the steps that it will retry. So FailedAttempts and Resumes are searched too.
func (r *run) unfinishedCalls(h *runlog.History) []string {
	names := slices.Collect(maps.Keys(r.Calls))
	for _, attempt := range r.FailedAttempts {
		names = append(names, attempt.Name)
	}
	for step, resumes := range r.Resumes {
		if step != runformat.NoStep {
			names = append(names, runformat.StepCall(step, resumes))
		}
	}
	slices.Sort(names)
	return slices.DeleteFunc(slices.Compact(names), func(name string) bool { return h.Get(name) != nil })
}

func (w *rewind) sectionOf(cp *checkpoint) string {
	switch _, isChild := cp.StartedChild(); {
	case isStepName(cp.Name):
		return repeatedSteps
	case isChild:
		return deletedChildren
	case cp.Kind != runlog.KindSignal:
		return restartedCalls
	case cp == w.from:
		return discardedSignals
	}
	return returnedSignals
}

// marksOf returns the warnings that the preview shows beside a call, for example that a step has its own IgnoreCancel or is in another
// branch. Both facts are absent in older checkpoints, so such a step gets a mark that says that either may apply.
func (w *rewind) marksOf(cp *checkpoint) (marks []string) {
	byRole := map[runformat.StepRole]string{
		runformat.PaymentRole: "IgnoreCancel", runformat.ActionRole: "action", "": "may have IgnoreCancel or be in another branch",
	}
	if isStepName(cp.Name) && byRole[cp.Role] != "" {
		marks = append(marks, byRole[cp.Role])
	}
	if cp.Kind == runlog.KindError {
		marks = append(marks, "had failed")
	}
	if cp.Resolved {
		marks = append(marks, "was resolved by hand")
	}
	if branchPath(cp.Branch).isConcurrentWith(branchPath(w.from.Branch)) {
		marks = append(marks, "in another branch")
	}
	return marks
}

func (w *rewind) addNotes() {
	r := w.run
	w.noteIf(true, "Nothing is undone, and each step gets a new idempotency key, so effects can be repeated. "+
		"That includes a step that a crash or a termination has interrupted, which may not be listed.")
	w.noteIf(true, "The run forgets the dropped steps, so it never refunds a dropped charge, even if it fails or is cancelled.")
	w.noteIf(r.Cancel, "The run stays cancelled. Each branch may execute its next step, and the cancellation may skip later ones.")
	w.noteIf(r.Status == runformat.Done && w.history.HasActions(), "If the run now fails, it undoes the actions that no Keep has kept.")
	w.noteIf(w.from.Kind == runlog.KindSignal, "The run needs another such signal, with a new key, even if a Select has chosen this one.")
	w.noteIf(len(r.Requests) > 0, "A request keeps its first reply, even if the run now decides otherwise.")
	w.noteIf(w.from.Role == runformat.ActionRole, "The action keeps its stored input, and a cancellation does not stop it.")
	w.noteIf(w.from.Resolved && isSuccessfulAction(w.from), "Resolve the action again before you end the pause, or it blocks the run.")
}
