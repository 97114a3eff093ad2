package flow

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/runlog"
)

// CheckReplay reports whether this engine's code can continue a stored run. Call it with the new code before a deploy, for each
// unfinished run. It replays the function, and stops each branch at its first call without a checkpoint. So it executes no step,
// writes nothing and does not need Run. The function's code outside steps does run.
//
// Returns ErrConflict if a bug would block the run, or if the replay does not reach every checkpoint, every step that has begun
// and every signal that the run waits for. That is the case after such a call was renamed or removed, or another was added before it.
// The error names the calls.
// Returns ErrNotFound or ErrDamaged. Returns ErrInvalid if id is invalid.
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
	if second.failure == nil && second.id == first.id && !slices.ContainsFunc(second.unreached, first.isUnreached) {
		return nil
	}
	return second.conflictError()
}

// replayReport is the result of a dry run that guesses nothing.
type replayReport struct {
	id                   generationID
	failure              error
	unreached, stoppedAt []string
}

func (r replayReport) isUnreached(name string) bool { return slices.Contains(r.unreached, name) }

func (e *Engine) dryRunStoredRun(ctx context.Context, id string) (replayReport, error) {
	a := e.newActivation(ctx)
	if err := a.loadForReplayCheck(id); err != nil {
		return replayReport{}, err
	}
	d := a.dryRuns.runDry(dryRunOptions{abort: ctx.Done()})
	if err := ctx.Err(); err != nil {
		return replayReport{}, err
	}
	report := replayReport{id: a.generationID(), failure: d.activationFailure, stoppedAt: d.stoppedAt}
	for _, name := range a.callsToReach() {
		call := name
		if child := runformat.ParseCall(name); child.Kind == runformat.ChildKind && child.Resumes == 0 {
			call = runformat.ChildStartKind.Call(child.Name) // a child's result may be stored before its start, so accept a stop at the start
		}
		if !d.reached.has(name) && !d.selectSourceCalls[name] && !slices.Contains(d.stoppedAt, name) && !slices.Contains(d.stoppedAt, call) {
			report.unreached = append(report.unreached, name)
		}
	}
	return report, nil
}

// callsToReach returns the calls that new code must still make: those with checkpoints, begun steps, and pending waits for signals. The
// waits count because a suspended run is woken only by the signal that it has stored. It would sleep through a renamed signal.
func (a *activation) callsToReach() []string {
	names := slices.AppendSeq(slices.Collect(maps.Keys(a.history.All())), maps.Keys(a.position.unreachedBegunSteps))
	for name, call := range a.initial.Calls {
		if call.Pending && call.Signal != "" && a.history.Get(cmp.Or(call.Select, name)) == nil {
			names = append(names, name)
		}
	}
	return names
}

// loadForReplayCheck reads a run and its checkpoints, and writes nothing. It then reads the run again, and starts over if the run has
// continued as new, because some of the checkpoints may have been deleted during the read.
func (a *activation) loadForReplayCheck(id string) error {
	for {
		a.initial = new(run)
		if err := a.runs.Load(a.ctx, id, a.initial); err != nil {
			return err
		}
		if a.history != nil && a.history.ID == a.generationID() {
			a.restoreStateFromRun()
			return nil
		}
		checkpoints, err := a.checkpoints.Read(a.ctx, a.generationID())
		if err != nil {
			return err
		}
		a.history = &runlog.History{ID: a.generationID()}
		for _, cp := range checkpoints {
			a.history.Add(cp)
		}
	}
}

func (r replayReport) conflictError() error {
	switch {
	case r.failure != nil:
		return fmt.Errorf("%w: a bug would block run %q: %w", mongostore.ErrConflict, r.id.Run, r.failure)
	case len(r.unreached) == 0:
		return nil
	}
	end := "returns"
	if len(r.stoppedAt) > 0 {
		end = "stops at " + quoteNames(r.stoppedAt)
	}
	return fmt.Errorf("%w: the replay of run %q does not reach %s; it %s", mongostore.ErrConflict, r.id.Run, quoteNames(r.unreached), end)
}

const maxQuotedNames = 10

func quoteNames(names []string) string {
	names = slices.Sorted(slices.Values(names))
	var quoted []string
	for _, name := range names[:min(len(names), maxQuotedNames)] {
		quoted = append(quoted, fmt.Sprintf("%q", name))
	}
	if rest := len(names) - len(quoted); rest > 0 {
		quoted = append(quoted, fmt.Sprintf("and %d more", rest))
	}
	return strings.Join(quoted, ", ")
}
