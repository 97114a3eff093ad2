package main

import (
	"context"
	"errors"
	"flag"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

var pauseCmd = subcommand{
	name:         "pause",
	argsSynopsis: "[ID...]",
	maxArgs:      -1,
	defineFlags:  pauseCommand,
	changesData:  true,
	pausesKinds:  true,
	summary:      "pause executions, a whole workflow or an outbox handler",
	help: executionOrEntryHelp + `  Commits still succeed, and a running handler finishes.
  Example: mongostore pause -definition ship -reason 'carrier is down'
`,
}

func pauseCommand(flags *flag.FlagSet) commandFunc {
	kind := defineKindFlags(flags, "pause")
	reason := flags.String("reason", "", "with -definition or -handler, show `TEXT` as the reason")
	return func(ctx context.Context, a *app, ids []string) error {
		switch isKind, err := kind.validate(a); {
		case err != nil:
			return err
		case isKind:
			return kind.pause(ctx, a, *reason)
		case *reason != "":
			return usageErrorf("-reason requires -definition or -handler")
		}
		return a.changeExecutions(ctx, ids, "be paused until `"+a.queueCommand("resume")+"`", (*executionBackend).planPause)
	}
}

func (x *executionBackend) planPause(in *mongostore.Inspection) (itemChange, error) {
	a := x.app
	id := in.Summary.ID
	alreadyPaused := needsNoChange(a.nameItem(id)+" is already paused", "")
	if !in.Summary.PausedAt.IsZero() && !in.Summary.PausedAfterRestore {
		return nil, alreadyPaused
	}
	if in.LeasedUntil.After(a.now()) {
		a.logf("%s has a running handler, which a pause does not stop: if it hangs, use %s", a.nameItem(id), a.suggest("interrupt", id))
	}
	return a.changeByID(x.Pause, id, alreadyPaused), nil
}

var resumeCmd = subcommand{
	name:         "resume",
	argsSynopsis: "[ID...]",
	maxArgs:      -1,
	defineFlags:  resumeCommand,
	changesData:  true,
	pausesKinds:  true,
	summary:      "end a pause, or continue workflow runs",
	help: `  With -flow, it also retries a run that is failing, blocked or dead-lettered,
  or that has failed without undoing any work.
  IDs that only runs have imply -flow.
`,
}

func resumeCommand(flags *flag.FlagSet) commandFunc {
	kind := defineKindFlags(flags, "end the pause of")
	return func(ctx context.Context, a *app, ids []string) error {
		switch isKind, err := kind.validate(a); {
		case err != nil:
			return err
		case isKind:
			return kind.resume(ctx, a)
		}
		if err := a.selectQueueIfOnlyRuns(ctx, ids); err != nil {
			return err
		}
		return a.changeExecutions(ctx, ids, "be resumed", (*executionBackend).planResume)
	}
}

// selectQueueIfOnlyRuns lets the user omit -flow. It selects the queue if the first ID names a run of that queue, and no ID names an
// execution of the execution store.
func (a *app) selectQueueIfOnlyRuns(ctx context.Context, ids []string) error {
	if a.useFlow || a.mustNameExecutionStore || !validQueueName.MatchString(a.queueName) {
		return nil
	}
	if err := a.connectAndValidateNames(ctx); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	found, err := a.findAnyID(ctx, a.names.executions, ids)
	if mongox.HasCode(err, mongox.CodeUnauthorized) { // the user may have privileges only on the queue
		err = nil
	}
	if err == nil && found == "" && a.queueHasRun(ctx, a.queueName, ids[0]) {
		a.selectStore(true)
	}
	return err
}

func (x *executionBackend) planResume(in *mongostore.Inspection) (itemChange, error) {
	a := x.app
	id := in.Summary.ID
	notPaused := a.nameItem(id) + " is not paused"
	switch {
	case !in.Summary.PausedAt.IsZero():
		return a.changeByID(x.Resume, id, needsNoChange(notPaused, "")), nil
	case x.engine != nil:
		return x.planResumeRun(in)
	case len(in.Dead) > 0:
		return nil, needsNoChange(notPaused, "for its dead letters, use "+a.suggestForDeadLetters("requeue", id))
	case in.Stuck != nil && !in.Stuck.RetryAt.IsZero():
		return nil, needsNoChange(notPaused, "to end its backoff, use "+a.suggest("retry", id))
	}
	return nil, needsNoChange(notPaused, "")
}

func (x *executionBackend) planResumeRun(in *mongostore.Inspection) (itemChange, error) {
	s := in.Summary
	name := x.app.nameItem(in.Summary.ID)
	switch verdict := runquery.ResumeVerdict(runquery.ConditionOf(in)); {
	case s.Err != nil:
		return nil, s.Err
	case verdict.ChangesRun():
		if verdict == runquery.Unblock && decodeState(in).HasStepAwaitingResume() {
			x.app.logf("%s has a step that has succeeded, and a resume executes it again; to avoid that, see `mongostore help resolve`", name)
		}
		return x.planVerdict(verdict, s.ID), nil
	case verdict == runquery.SkipWaitingForSlot:
		return nil, needsNoChange(name+" is neither paused nor in a backoff", x.explainWait(in))
	case s.Status == runformat.Failed:
		return nil, cannotChange(name+" has finished as FAILED",
			"it cannot be resumed, because it may have undone work or was terminated; to begin it again, see `mongostore help redo`")
	case !s.FinishedAt.IsZero():
		// Test FinishedAt, not the status, which may be damaged. The command must fail, or a script would assume that the run was resumed.
		return nil, cannotChange(name+" has finished as "+s.Status, "")
	}
	return nil, needsNoChange(name+" is neither paused nor failing", x.explainWait(in))
}

// planVerdict returns the change that retries, requeues or reopens a run, as verdict says. The command fails if the run finishes before the
// change is applied, unless the change would only have ended a backoff.
func (x *executionBackend) planVerdict(verdict runquery.Verdict, id string) itemChange {
	ifFinished := cannotChange
	if verdict == runquery.EndBackoff || verdict == runquery.Unblock {
		ifFinished = needsNoChange
	}
	return x.app.changeByID(func(ctx context.Context, id string) (bool, error) {
		err := verdict.Apply(ctx, runquery.ControlOf(x.engine), id)
		if errors.Is(err, flow.ErrFinished) {
			return false, nil
		}
		return true, err
	}, id, ifFinished(x.app.nameItem(id)+" has finished meanwhile", ""))
}
