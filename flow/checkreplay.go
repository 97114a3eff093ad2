package flow

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// CheckReplay reports whether this engine's code can continue a stored run. Call it with the new code before a deploy, for each unfinished
// run. It replays the function, and stops each branch at its first call without a checkpoint. So it executes no step, writes nothing and
// does not need Run. The function's code outside steps does run.
//
// Returns ErrConflict, which names the calls or the field and the remedies, in these cases:
//   - A bug would block the run, or a stored value would lose a field, or an action would get another input.
//   - The replay misses a checkpoint, a step that has begun, or a call at which the run waits. That happens after such a call was renamed
//     or removed, or another was added before it.
//   - An unread signal would hold a wait that the run has come to, because it cannot be read or has an unexpected name.
//
// For further conflicts and the limits of the check, see docs/flow/deploys.md#checking-before-a-deploy.
//
// Returns ErrNotFound if the run does not exist, ErrDamaged if it cannot be read, and ErrInvalid if id is invalid.
func (e *Engine) CheckReplay(ctx context.Context, id string) error {
	if err := validateName("id", id); err != nil {
		return err
	}
	ctx = mongox.WithoutSession(ctx)
	// While the run executes, a read can miss one checkpoint and yet find a later one. So confirm a conflict with a second read.
	first, err := e.dryRunStoredRun(ctx, id)
	if err != nil || first.conflictError() == nil {
		return err
	}
	second, err := e.dryRunStoredRun(ctx, id)
	if err != nil {
		return err
	}
	if second.failure == nil && len(second.added) == 0 && second.id == first.id && !slices.ContainsFunc(second.unreached, first.isUnreached) {
		return nil
	}
	return second.conflictError()
}

// replayReport is the result of a dry run.
type replayReport struct {
	id        generationID
	failure   error
	unreached []string
	added     []string // the waits of the replay that the run has not stored
	end       string   // the result of dryRun.describeEnd
	remedy    string   // the advice for the oldest call in unreached, or for added if unreached is empty
}

func (r replayReport) isUnreached(name string) bool { return slices.Contains(r.unreached, name) }

func (e *Engine) dryRunStoredRun(ctx context.Context, id string) (replayReport, error) {
	a := e.newActivation(ctx)
	if err := a.loadForReplayCheck(id); err != nil {
		return replayReport{}, err
	}
	return a.checkLoadedRun(), ctx.Err()
}

// checkLoadedRun compares the function with the activation's run and history. It reads nothing from the server.
func (a *activation) checkLoadedRun() replayReport {
	if a.initial.IsUndoing() {
		a.failOnPanic(func() { a.Fail(cmp.Or(a.checkRegistrations(), a.checkOpenActions())) })
		return replayReport{id: a.generationID(), failure: a.failure}
	}
	d := a.runDry(dryRunOptions{})
	report := replayReport{id: a.generationID(), failure: d.bug, end: d.describeEnd(), remedy: addedWaitRemedy}
	// The calls of a schedule's own run are not compared. The name of its sleep contains the next scheduled time, which jitter or a deploy
	// may change. That is no conflict, because engines wake the schedule to apply such a change.
	if report.failure != nil || runformat.IsSchedule(a.initial.ID, a.initial.DefinitionID) {
		return report
	}
	calls := a.storedCalls()
	for name, call := range a.initial.Calls { // the replay must reach each pending call, or the run would not wake for a renamed signal
		if call.Pending && a.history.Get(cmp.Or(call.Select, name)) == nil {
			calls = append(calls, name)
		}
	}
	var missing []string
	if a.hasStoredAllWaits() {
		missing, report.added = a.compareWaits()
	}
	report.unreached = a.missedCalls(d, append(calls, missing...))
	if len(report.unreached) > 0 {
		report.remedy = a.remedyForMissedCalls(d, report.unreached)
	} else {
		report.failure = d.heldWaitBug
	}
	return report
}

// loadForReplayCheck reads a run and its checkpoints, and writes nothing. It then reads the run again, and starts over in two cases. If the
// run has a new generation, the old one's checkpoints may have been deleted during the read. If the run has changed and is now suspended,
// it may wait at a call that follows checkpoints which the read has missed. Either case would cause a false conflict.
func (a *activation) loadForReplayCheck(id string) error {
	for {
		before := a.initial
		a.initial = new(run)
		if err := a.runs.Load(a.ctx, id, a.initial); err != nil {
			return err
		}
		if before != nil && before.Generation == a.initial.Generation && (before.Version == a.initial.Version || !a.initial.isSuspended()) {
			a.restoreStateFromRun()
			return nil
		}
		checkpoints, err := a.checkpoints.Read(a.ctx, id, &a.initial.GenerationState)
		if err != nil {
			return err
		}
		a.history = runlog.NewHistory(a.generationID(), checkpoints)
	}
}

func (r replayReport) conflictError() error {
	switch {
	case r.failure != nil:
		return fmt.Errorf("%w: a bug would block run %q: %w", mongostore.ErrConflict, r.id.Run, r.failure)
	case len(r.unreached)+len(r.added) == 0:
		return nil
	}
	text := r.end
	if len(r.unreached) > 0 {
		text = "does not reach " + quoteNames(r.unreached) + "; it " + text
	}
	if len(r.added) > 0 {
		text += "; the run does not wait for " + quoteNames(r.added)
	}
	return fmt.Errorf("%w: the replay of run %q %s\n%s", mongostore.ErrConflict, r.id.Run, text, r.remedy)
}

const maxQuotedNames = 10

func quoteNames(names []string) string {
	names = slices.Compact(slices.Sorted(slices.Values(names)))
	var quoted []string
	for _, name := range names[:min(len(names), maxQuotedNames)] {
		quoted = append(quoted, fmt.Sprintf("%q", name))
	}
	if rest := len(names) - len(quoted); rest > 0 {
		quoted = append(quoted, fmt.Sprintf("and %d more", rest))
	}
	return strings.Join(quoted, ", ")
}

// waits returns the calls at which the dry run has stopped, and the sources of each Select among them.
func (d dryRun) waits() map[string]bool {
	waits := maps.Clone(d.awaitedSources)
	for name := range d.stoppedAt {
		waits = withKey(waits, name, true)
	}
	return waits
}

// describeEnd says how the dry run ended, in words that follow "the replay" in an error.
func (d dryRun) describeEnd() string {
	if len(d.stoppedAt) == 0 {
		return "returns"
	}
	return "stops at " + quoteNames(slices.Collect(maps.Keys(d.stoppedAt)))
}

// hasStoredAllWaits reports whether a replay with unchanged code would stop exactly at the run's stored waits. That requires that a
// complete replay has suspended the run, and that none of the waits has got a checkpoint since then. A child or a former lease holder can
// store such a checkpoint, and the replay would then continue past that wait.
func (a *activation) hasStoredAllWaits() bool {
	r := a.initial
	if !r.isSuspended() || r.Blocked.Pending || r.isDelayed() || r.isQueued() {
		return false
	}
	return allKeysMatch(a.history.All(), func(name string) bool {
		_, isStored := r.Calls[name]
		return !isStored && !r.mayWaitForChild(name)
	})
}

// mayWaitForChild reports whether name is a wait for a child, and r may be suspended at that wait. Only the list in ActivePath records such
// waits. If the list was truncated, the run may be waiting for any child.
func (r *run) mayWaitForChild(name string) bool {
	return runformat.ParseCall(name).Kind == runformat.ChildKind &&
		(len(r.ActivePath) >= texts.MaxBytes || strings.Contains(asListItem(r.ActivePath), asListItem(name)))
}

func asListItem(name string) string { return ", " + name + ", " }

// compareWaits makes a dry run, and compares its waits with those of the stored run. missing lists the run's waits for slots and children
// that the dry run lacks. added lists the dry run's waits, of any kind, that the run lacks. hasStoredAllWaits must be true.
func (a *activation) compareWaits() (missing, added []string) {
	r := a.initial
	d := a.runDry(dryRunOptions{beginsClean: true})
	waits := d.waits()
	for _, t := range r.Tickets {
		if isStepTicket(t) && !waits[t.Call] && a.history.Get(t.Call) == nil {
			missing = append(missing, t.Call)
		} else if s := d.stepsByName[runformat.ParseCall(t.Call).Name]; s != nil && !ticketMatchesStep(t, s) {
			missing = append(missing, t.CallName())
		}
		delete(waits, t.Call)
	}
	unmatched := asListItem(r.ActivePath) // names may contain commas, so remove the known ones instead of splitting the list
	for _, name := range slices.Sorted(maps.Keys(waits)) {
		unmatched = strings.Replace(unmatched, asListItem(name), ", ", 1)
		if !r.Calls[name].Pending && !r.mayWaitForChild(name) {
			added = append(added, name)
		}
	}
	for _, child := range r.unfinishedChildren(slices.Collect(maps.Values(a.history.All()))) {
		if strings.Contains(unmatched, asListItem(child.Name)) {
			missing = append(missing, child.Name)
		}
	}
	return missing, added
}
