package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/wait"
)

// restoredRun is a run that after-restore pauses or resumes. Scripts depend on its JSON field names.
type restoredRun struct {
	Queue        string            `json:"queue"`
	ID           string            `json:"id"`
	PausedBefore bool              `json:"paused_before,omitempty"`
	OpenActions  map[string]string `json:"open_actions,omitempty"` // the idempotency keys, by the names of the calls
	Expired      []string          `json:"expired,omitempty"`      // the calls that time out as soon as the run is resumed
	Damage       string            `json:"damage,omitempty"`

	backend *executionBackend
}

// readRestoredRuns returns the runs of all queues that match opts and isWanted.
func (a *app) readRestoredRuns(
	ctx context.Context, stores []restoredStore, opts mongostore.ListOptions, isWanted func(mongostore.Summary) bool,
) (runs []*restoredRun, _ error) {
	opts.Limit = 10_000
	for _, store := range stores {
		if !store.isQueue {
			continue
		}
		x, err := a.forQueue(store.queueName).newExecutionBackend(ctx)
		if err != nil {
			return nil, err
		}
		for s, err := range x.All(ctx, opts) {
			if err != nil {
				return nil, err
			}
			if isWanted(s) {
				pausedBefore := !s.PausedAt.IsZero() && !s.PausedAfterRestore
				runs = append(runs, &restoredRun{Queue: store.queueName, ID: s.ID, PausedBefore: pausedBefore, backend: x})
			}
		}
	}
	return runs, nil
}

// pauseRestoredRuns pauses all unfinished runs, and then lists those that need a check. A schedule is such a run too.
func (a *app) pauseRestoredRuns(ctx context.Context, stores []restoredStore) error {
	unfinished := mongostore.ListOptions{Statuses: []string{runformat.Running, runformat.Waiting, runformat.Retrying}}
	runs, err := a.readRestoredRuns(ctx, stores, unfinished, func(mongostore.Summary) bool { return true })
	if err != nil {
		return err
	}
	count := pluralize(len(runs), "unfinished run or schedule", "unfinished runs and schedules")
	if !a.changesConfirmed {
		a.logf("%s would be paused", count)
		return a.printRunsToCheck(ctx, runs)
	}
	pause := func(r *restoredRun) (bool, error) { return r.backend.PauseAfterRestore(ctx, r.ID) }
	if _, err := changeRestoredRuns(runs, new(atomic.Int64), pause); err != nil {
		a.logf("some runs are not paused, so start no process until this command has succeeded")
		return err
	}
	a.logf("paused %s; after your checks, use `mongostore after-restore -resume%s`", count, a.givenFlags("db", "prefix"))
	return a.printRunsToCheck(ctx, runs)
}

// resumeRestoredRuns includes finished runs. A child that an operator has terminated notifies its parent only once its pause has ended.
func (a *app) resumeRestoredRuns(ctx context.Context, stores []restoredStore) error {
	runs, err := a.readRestoredRuns(ctx, stores, mongostore.ListOptions{Paused: true}, func(s mongostore.Summary) bool {
		return s.PausedAfterRestore
	})
	if err == nil && !a.changesConfirmed {
		err = a.printRunsToCheck(ctx, runs)
	}
	if err != nil {
		return err
	}
	var done atomic.Int64
	return a.applyChange(ctx, plannedChange{
		affectedCount: int64(len(runs)), singularNoun: "run", pluralNoun: "runs", effectDescription: "be resumed", doneCount: &done,
		perform: func(ctx context.Context) (int64, error) {
			return changeRestoredRuns(runs, &done, func(r *restoredRun) (bool, error) { return r.backend.ResumeAfterRestore(ctx, r.ID) })
		},
	})
}

// changeRestoredRuns calls change concurrently until a call fails, and counts the changed runs in done. It skips deleted runs.
func changeRestoredRuns(runs []*restoredRun, done *atomic.Int64, change func(*restoredRun) (bool, error)) (int64, error) {
	var failure atomic.Pointer[error]
	wait.RunConcurrently(len(runs), func(i int) {
		if failure.Load() != nil {
			return
		}
		if isChanged, err := change(runs[i]); isChanged {
			done.Add(1)
		} else if err != nil && !errors.Is(err, mongostore.ErrNotFound) {
			failure.CompareAndSwap(nil, &err)
		}
	})
	return done.Load(), *cmp.Or(failure.Load(), new(error))
}

// printRunsToCheck lists the runs that may undo an effect once they are resumed: those with open actions, and those that will time out.
func (a *app) printRunsToCheck(ctx context.Context, runs []*restoredRun) error {
	_, err := changeRestoredRuns(runs, new(atomic.Int64), func(r *restoredRun) (bool, error) { return false, r.describe(ctx, a.now()) })
	for _, r := range runs {
		switch {
		case err != nil:
			return err
		case len(r.OpenActions)+len(r.Expired)+len(r.Damage) == 0:
		case a.jsonOutput:
			err = a.printJSON(r)
		default:
			r.print(a)
		}
	}
	return err
}

func (r *restoredRun) describe(ctx context.Context, now time.Time) error {
	d, err := r.backend.engine.Describe(ctx, r.ID)
	if errors.Is(err, mongostore.ErrDamaged) || errors.Is(err, mongostore.ErrInvalid) {
		r.Damage, err = err.Error(), nil
	}
	if d == nil || !d.Summary.FinishedAt.IsZero() {
		return err
	}
	r.OpenActions = map[string]string{}
	for _, call := range openActionCalls(d) {
		r.OpenActions[call] = d.IdempotencyKey(call)
	}
	for _, call := range d.Pending {
		kind := runformat.ParseCall(call.Name).Kind
		canTimeOut := kind == runformat.SignalKind || kind == runformat.SelectKind || call.Name == runformat.DeadlineCall
		if canTimeOut && !call.Until.IsZero() && !call.Until.After(now) {
			r.Expired = append(r.Expired, call.Name)
		}
	}
	if len(r.Expired) == 0 {
		return nil
	}
	return r.removeHarmlessExpiries(ctx)
}

// removeHarmlessExpiries removes the waits whose signal counts as sent in time, and the wait of an editable schedule for its next time.
func (r *restoredRun) removeHarmlessExpiries(ctx context.Context) error {
	run, err := r.backend.Inspect(ctx, r.ID)
	if err != nil {
		return err
	}
	var state runformat.State
	_ = json.Unmarshal(run.Data, &state) // Describe has decoded it
	if runformat.IsCron(r.ID, run.Summary.DefinitionID, state.Input) {
		r.Expired = nil
	}
	for name, call := range state.Calls {
		isInTime := func(s runformat.Signal) bool {
			return s.Name == call.Signal && s.Error == "" && s.At.Before(signalDeadline(&state, call))
		}
		if slices.ContainsFunc(state.Signals, isInTime) {
			r.Expired = slices.DeleteFunc(r.Expired, func(expired string) bool { return expired == cmp.Or(call.Select, name) })
		}
	}
	return nil
}

// openActionCalls returns the actions that the run may still undo, each followed by its undo, which may have run after the backup.
func openActionCalls(d *flow.Description) (calls []string) {
	for _, action := range d.Actions {
		if action.State == runformat.ActionOpen || action.State == runformat.ActionUndoing {
			calls = append(calls, runformat.ActionKind.Call(action.Step), runformat.UndoKind.Call(action.Step))
		}
	}
	return calls
}

func (r *restoredRun) print(a *app) {
	line := fmt.Sprintf("%s %s", a.queueFlag(r.Queue), shellQuoteID(r.ID))
	if r.PausedBefore {
		line += "  (paused before the restore)"
	}
	a.printf("%s\n", line)
	for _, call := range slices.Sorted(maps.Keys(r.OpenActions)) {
		a.printf("    %s, key %s\n", escapeLine(formatCallName(call)), cmp.Or(r.OpenActions[call], "unknown"))
	}
	if len(r.Expired) > 0 {
		a.printf("    expired: %s\n", escapeLine(strings.Join(r.Expired, ", ")))
	}
	if r.Damage != "" {
		a.printf("    %s\n", escapeLine(r.Damage))
	}
}
