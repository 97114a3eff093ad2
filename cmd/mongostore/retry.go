package main

import (
	"context"
	"flag"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

const retryEffect = "be retried now"

var retryCmd = subcommand{
	name:         "retry",
	argsSynopsis: "[ID...]",
	maxArgs:      -1,
	defineFlags:  retryCommand,
	changesData:  true,
	summary:      "retry failing work now instead of after its backoff",
	help: executionOrEntryHelp + "  Timers keep their times. For dead letters, use requeue. But -all and -cause\n" +
		"  also requeue a run that was dead-lettered during a backoff.\n",
}

func retryCommand(flags *flag.FlagSet) commandFunc {
	cause := flags.String("cause", "", "only work whose last error contains `TEXT`")
	all := flags.Bool("all", false, "retry all work that is waiting for a retry")
	return func(ctx context.Context, a *app, ids []string) error {
		switch {
		case (len(ids) > 0) == (*cause != "" || *all):
			return usageErrorf("retry requires exactly one of: IDs, or a selection such as -cause TEXT or -all; "+
				"run `%s` to list failing work", a.storeCommand("stuck"))
		case len(ids) == 0:
			return a.retryByCause(ctx, *cause)
		case a.useOutbox:
			return a.changeDeliveries(ctx, ids, retryEffect, (*outboxBackend).planRetry)
		}
		return a.changeExecutions(ctx, ids, retryEffect, (*executionBackend).planRetry)
	}
}

// retryByCause retries the stuck entries and runs whose error matches cause. An empty cause matches all of them.
func (a *app) retryByCause(ctx context.Context, cause string) error {
	store, err := a.openBackend(ctx)
	if err != nil {
		return err
	}
	set := &changeSet{app: a}
	seen := map[string]bool{}
	var paused, dead, active, interrupted int
	var runs []pendingOrDeadEntry
	for e, err := range filterByCause(labelRunningEntries(store.stuckEntries(ctx)), cause) {
		switch verdict := e.bulkRetryVerdict(); {
		case err != nil:
			return err
		case verdict == runquery.SkipPaused:
			paused++
		case verdict == runquery.SkipDeadLettered:
			dead++
		case verdict.ChangesRun():
			runs = append(runs, e)
		case e.LeasedUntil.After(a.now()) || !e.DueAt.After(a.now()):
			active++
		case e.Error == texts.Interrupted: // keep the backoff, or the retry could overlap the interrupted handler
			seen[e.Execution] = true
			interrupted++
		case e.Execution == "" || !seen[e.Execution]:
			seen[e.Execution] = true
			set.changes = append(set.changes, store.retryNow(e))
		}
	}
	for _, run := range runs {
		if !seen[run.ID] { // if the run also has a stuck entry, that entry blocks it, and the loop above has handled the entry
			set.changes = append(set.changes, store.retryNow(run))
		}
	}
	if cause != "" && len(set.changes)+paused+dead+active+interrupted == 0 {
		return &exitError{exitNotFound, "no failing work matches", "run `" + a.storeCommand("stuck -causes") + "` to list the causes"}
	}
	singular, plural := a.itemNouns()
	if paused > 0 {
		a.logf("skipping %s: see `%s`", pluralize(paused, "paused "+singular, "paused "+plural), a.queueCommand("list -paused"))
	}
	if dead > 0 {
		a.logf("skipping %s: see `%s`", pluralize(dead, "dead-lettered run", "dead-lettered runs"), a.queueCommand("dead"))
	}
	if active > 0 {
		a.logf("skipping %s already due or in progress", pluralize(active, singular+" that is", plural+" that are"))
	}
	if interrupted > 0 {
		a.logf("skipping %s, whose old handler may still be running; a retry by ID does not wait for it", pluralize(interrupted, "interrupted "+singular, "interrupted "+plural))
	}
	return set.apply(ctx, plannedChange{effectDescription: retryEffect})
}

// bulkRetryVerdict decides what `retry -all` or `retry -cause` does with a run. If e is not a run, the only meaningful result is
// SkipPaused, for a paused execution.
func (e pendingOrDeadEntry) bulkRetryVerdict() runquery.Verdict {
	e.runCondition.IsPaused = !e.PausedAt.IsZero()
	return runquery.RetryVerdict(e.runCondition, runquery.RetryOptions{SkipPaused: true, RequeueBackoff: true})
}

func (a *app) warnIfInterrupted(id, lastError string) {
	if lastError == texts.Interrupted {
		a.logf("%s was interrupted, so a retry now may overlap the old handler", a.nameItem(id))
	}
}

func (a *app) notBackingOff(id string) error {
	return needsNoChange(a.nameItem(id)+" is not waiting for a retry", "")
}

func (a *app) alreadyInProgress(id string) error {
	return needsNoChange(a.nameItem(id)+" is in progress", "if its handler hangs, use "+a.suggest("interrupt", id))
}

func (x *executionBackend) retryNow(e pendingOrDeadEntry) itemChange {
	if e.Kind == "run" {
		return x.planVerdict(e.bulkRetryVerdict(), e.ID)
	}
	return x.app.changeByID(x.RetryNow, e.Execution, x.app.notBackingOff(e.Execution))
}

func (x *executionBackend) planRetry(in *mongostore.Inspection) (itemChange, error) {
	a := x.app
	id := in.Summary.ID
	now := x.app.now()
	hasDueEntry := slices.ContainsFunc(pendingEntries(in), func(e pendingOrDeadEntry) bool { return e.Attempts > 0 || !e.DueAt.After(now) })
	condition := runquery.ConditionOf(in)
	if x.engine == nil { // this is not a queue, so ignore snapshot fields that happen to look like those of a run
		condition.IsRetrying = false
		condition.MayReopen = false
	}
	switch verdict := runquery.RetryVerdict(condition, runquery.RetryOptions{SkipPaused: true, IsLeased: in.LeasedUntil.After(now)}); {
	case verdict == runquery.SkipPaused:
		return nil, cannotChange(a.nameItem(id)+" is paused", "use "+a.suggest("resume", id))
	case verdict == runquery.EndBackoff && decodeState(in).HasStepAwaitingResume():
		return nil, cannotChange(a.nameItem(id)+" is blocked by a step that has succeeded, which a retry does not repeat",
			"to execute it again, use "+a.suggest("resume", id)+"; to supply its result, see `mongostore help resolve`")
	case in.LeasedUntil.After(now) && verdict.ChangesRun():
		return x.planVerdict(verdict, id), nil
	case in.LeasedUntil.After(now):
		return nil, a.alreadyInProgress(id)
	case hasDueEntry: // the inspection does not always show a backoff, so let Store.RetryNow decide
		if in.Stuck != nil && in.Stuck.RetryAt.After(now) {
			a.warnIfInterrupted(id, in.Stuck.LastError)
		}
		return x.retryNow(pendingOrDeadEntry{Execution: id}), nil
	case verdict == runquery.SkipDeadLettered:
		return nil, cannotChange(a.nameItem(id)+" has dead letters, which are not retried", "use "+a.suggestForDeadLetters("requeue", id))
	case verdict.ChangesRun():
		return x.planVerdict(verdict, id), nil
	case verdict == runquery.SkipFailed:
		return nil, cannotChange(a.nameItem(id)+" has finished as FAILED", "to reopen it, use "+a.suggest("resume", id))
	}
	return nil, needsNoChange(a.nameItem(id)+" is not waiting for a retry", x.explainWait(in))
}

func (d *outboxBackend) retryNow(e pendingOrDeadEntry) itemChange {
	return d.app.changeByID(forOneDelivery(d.RetryNow), e.ID, d.app.notBackingOff(e.ID))
}

func (d *outboxBackend) planRetry(e pendingOrDeadEntry) (itemChange, error) {
	a := d.app
	switch {
	case e.Status == "dead":
		return nil, cannotChange(a.nameItem(e.ID)+" is a dead letter", "use "+a.suggest("requeue", e.ID))
	case e.LeasedUntil.After(a.now()):
		return nil, a.alreadyInProgress(e.ID)
	case e.Status == "pending" && e.Attempts > 0 && e.DueAt.After(a.now()):
		a.warnIfInterrupted(e.ID, e.Error)
		return d.retryNow(e), nil
	}
	return nil, a.notBackingOff(e.ID)
}

var interruptCmd = subcommand{
	name:         "interrupt",
	argsSynopsis: "ID...",
	minArgs:      1,
	maxArgs:      -1,
	defineFlags:  interruptCommand,
	changesData:  true,
	summary:      "revoke the lease of a hung handler, so that its entry is retried",
	help: executionOrEntryHelp + `  The handler's context is cancelled when its lease is next renewed, and the
  attempt counts as failed. The retry begins when the lease would have expired.
  Only a restart of its process stops a handler that ignores its context.
`,
}

func interruptCommand(*flag.FlagSet) commandFunc {
	const effect = "be interrupted, and retried when the lease would have expired"
	return func(ctx context.Context, a *app, ids []string) error {
		if a.useOutbox {
			return a.changeDeliveries(ctx, ids, effect, (*outboxBackend).planInterrupt)
		}
		return a.changeExecutions(ctx, ids, effect, (*executionBackend).planInterrupt)
	}
}

func (a *app) notInProgress(id string) error {
	return needsNoChange(a.nameItem(id)+" is not in progress", "")
}

func (x *executionBackend) planInterrupt(in *mongostore.Inspection) (itemChange, error) {
	a := x.app
	id := in.Summary.ID
	if !in.LeasedUntil.After(a.now()) {
		return nil, a.notInProgress(id)
	}
	return a.changeByID(x.Interrupt, id, a.notInProgress(id)), nil
}

func (d *outboxBackend) planInterrupt(e pendingOrDeadEntry) (itemChange, error) {
	a := d.app
	if !e.LeasedUntil.After(a.now()) {
		return nil, a.notInProgress(e.ID)
	}
	return a.changeByID(forOneDelivery(d.Interrupt), e.ID, a.notInProgress(e.ID)), nil
}
