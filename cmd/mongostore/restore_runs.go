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
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// restoredRun is a run that after-restore pauses or resumes. Scripts depend on its JSON field names.
type restoredRun struct {
	Queue        string            `json:"queue"`
	ID           string            `json:"id"`
	PausedBefore bool              `json:"paused_before,omitempty"`
	OpenActions  map[string]string `json:"open_actions,omitempty"` // the idempotency keys, by the names of the calls
	Expired      []string          `json:"expired,omitempty"`      // the calls that time out as soon as the run is resumed
	Cancelled    bool              `json:"cancelled,omitempty"`
	Damage       string            `json:"damage,omitempty"`

	backend *executionBackend
}

// readRestoredRuns returns the runs, in all queues among stores, that match opts and for which isWanted returns true.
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
		for page, err := range x.listPages(ctx, opts) {
			if err != nil {
				return nil, err
			}
			for _, s := range page {
				if isWanted(s) {
					pausedBefore := !s.PausedAt.IsZero() && !s.PausedAfterRestore
					runs = append(runs, &restoredRun{Queue: store.queueName, ID: s.ID, PausedBefore: pausedBefore, backend: x})
				}
			}
		}
	}
	return runs, nil
}

// pauseRestoredRuns pauses all unfinished runs, and then lists those that the operator must check. That also pauses the schedules, because
// each is stored as a run.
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
	err = forEachRestoredRun(runs, func(r *restoredRun) error {
		_, err := r.backend.PauseAfterRestore(ctx, r.ID)
		return err
	})
	if err != nil {
		a.logf("some runs are not paused, so start no process until this command has succeeded")
		return err
	}
	a.logf("paused %s; after your checks, use `%s`", count, a.databaseCommand("after-restore -resume"))
	return a.printRunsToCheck(ctx, runs)
}

// resumeRestoredRuns ends the pauses that `after-restore -pause` has begun. It includes runs that have finished since. Otherwise a child
// that an operator has terminated would stay paused and never notify its parent.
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
			err := forEachRestoredRun(runs, func(r *restoredRun) error {
				isResumed, err := r.backend.ResumeAfterRestore(ctx, r.ID)
				if isResumed {
					done.Add(1)
				}
				return err
			})
			return done.Load(), err
		},
	})
}

// forEachRestoredRun calls a function for each run, concurrently, and begins no more calls after one has failed. It ignores ErrNotFound,
// which means that the run has been deleted.
func forEachRestoredRun(runs []*restoredRun, do func(*restoredRun) error) error {
	var failure atomic.Pointer[error]
	wait.RunConcurrently(len(runs), func(i int) {
		if failure.Load() != nil {
			return
		}
		if err := do(runs[i]); err != nil && !errors.Is(err, mongostore.ErrNotFound) {
			failure.CompareAndSwap(nil, &err)
		}
	})
	return *cmp.Or(failure.Load(), new(error))
}

// printRunsToCheck lists the runs that may undo an effect once they are resumed.
func (a *app) printRunsToCheck(ctx context.Context, runs []*restoredRun) error {
	err := forEachRestoredRun(runs, func(r *restoredRun) error { return r.describe(ctx, a.now()) })
	for _, r := range runs {
		switch {
		case err != nil:
			return err
		case len(r.OpenActions)+len(r.Expired)+len(r.Damage) == 0 && !r.Cancelled:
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
		r.Damage = err.Error()
		err = nil
	}
	if d == nil || !d.Summary.FinishedAt.IsZero() {
		return err
	}
	r.OpenActions = map[string]string{}
	for _, call := range openActionCalls(d) {
		r.OpenActions[call] = d.IdempotencyKey(call)
	}
	run, err := r.backend.Inspect(ctx, r.ID)
	if err != nil {
		return err
	}
	var state runformat.State
	_ = json.Unmarshal(run.Data, &state) // Describe has decoded it
	// An editable schedule waits for its next time in a Select, whose expiry is normal and needs no check.
	if !runformat.IsCron(r.ID, d.Summary.DefinitionID, state.Input) {
		r.Expired = expiredWaits(d.Pending, &state, now)
		r.Cancelled = state.Cancel
	}
	return nil
}

// expiredWaits returns the pending calls whose deadline has passed, and that therefore time out as soon as the run is resumed. It leaves
// out a wait that has an unread signal from before its deadline, such as a backdated signal, because that wait succeeds.
func expiredWaits(pending []flow.Pending, state *runformat.State, now time.Time) (expired []string) {
	hasSignal := map[string]bool{}
	for name, call := range state.Calls {
		for _, s := range state.Signals {
			if s.Name == call.Signal && s.Error == "" && s.At.Before(signalDeadline(state, call)) {
				hasSignal[cmp.Or(call.Select, name)] = true
			}
		}
	}
	for _, call := range pending {
		kind := runformat.ParseCall(call.Name).Kind
		canTimeOut := kind == runformat.SignalKind || kind == runformat.SelectKind || call.Name == runformat.DeadlineCall
		if canTimeOut && !call.Until.IsZero() && !call.Until.After(now) && !hasSignal[call.Name] {
			expired = append(expired, call.Name)
		}
	}
	return expired
}

// openActionCalls returns the call names of the actions that the run may still undo, each followed by the name of its undo. An operator
// needs the undo's idempotency key too, because after a restore the undo may already have run.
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
	if r.Cancelled {
		line += "  (cancelled)"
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
