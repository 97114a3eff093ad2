package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"slices"
	"strings"
	"sync/atomic"
	"unicode/utf8"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// runChange is a change of one workflow run.
type runChange struct {
	commandName, effectDescription string // as in plannedChange
	// check reports whether the run needs the change. It lets a dry run fail as the change would.
	check   func(ctx context.Context, e *flow.Engine, run *mongostore.Inspection) (needed bool, err error)
	perform func(ctx context.Context, e *flow.Engine) error
}

func (a *app) changeRun(ctx context.Context, id string, c runChange) error {
	x, err := a.openExecutions(ctx)
	if err != nil {
		return err
	}
	run, err := x.Inspect(ctx, id)
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		return a.executionNotFoundError(ctx, id)
	case err != nil:
		return err
	case run.Summary.Err != nil:
		return run.Summary.Err
	}
	needed, err := c.check(ctx, x.engine, run)
	if err != nil {
		return err
	}
	if !run.Summary.PausedAt.IsZero() {
		a.logf("the run is paused, so no engine continues it until %s", a.suggest("resume", id))
	}
	change := plannedChange{
		commandName: c.commandName, singularNoun: "run", pluralNoun: "runs", effectDescription: c.effectDescription, doneCount: new(atomic.Int64),
		perform: func(ctx context.Context) (int64, error) {
			if err := c.perform(ctx, x.engine); err != nil {
				return 0, err
			}
			return 1, nil
		},
	}
	if needed {
		change.affectedCount = 1
	}
	return a.applyChange(ctx, change)
}

func checkUnfinished(_ context.Context, _ *flow.Engine, run *mongostore.Inspection) (needed bool, err error) {
	if s := run.Summary; !s.FinishedAt.IsZero() {
		return false, &exitError{exitProblemFound, "run " + shellQuoteID(s.ID) + " has finished as " + s.Status, ""}
	}
	return true, nil
}

func signalCommand(flags *flag.FlagSet) commandFunc {
	key := flags.String("key", "", "ignore the signal if the run has had one with this `KEY`")
	return func(ctx context.Context, a *app, args []string) error {
		id, name, payload := args[0], args[1], json.RawMessage("null")
		if len(args) > 2 {
			payload = json.RawMessage(args[2])
		}
		if err := validateSignal(name, *key, payload); err != nil {
			return err
		}
		return a.changeRun(ctx, id, runChange{
			commandName: "signal", effectDescription: "get the signal " + shellQuoteID(name),
			check: func(ctx context.Context, e *flow.Engine, run *mongostore.Inspection) (bool, error) {
				if *key != "" {
					switch isRepeat, err := e.Store().IsProcessed(ctx, id, *key); {
					case err != nil:
						return false, err
					case isRepeat: // succeeds even if the run has finished since
						a.logf("the run has already had a signal with the key %s", shellQuoteID(*key))
						return false, nil
					}
				}
				a.noteOtherAwaitedSignals(run, name)
				return checkUnfinished(ctx, e, run)
			},
			perform: func(ctx context.Context, e *flow.Engine) error {
				err := e.Signal(ctx, id, name, payload, *key)
				if *key == "" && errors.Is(err, mongostore.ErrUnknownOutcome) {
					return &exitError{exitServerError, "the server's reply was lost, so the signal may or may not have been sent",
						"check with `mongostore " + a.withQueue("show") + "` before you send it again; with -key, a repeat is safe"}
				}
				return err
			},
		})
	}
}

// noteOtherAwaitedSignals points out a name that may be misspelled. That is no error, because a signal may come early.
func (a *app) noteOtherAwaitedSignals(run *mongostore.Inspection, name string) {
	var awaited []string
	for _, call := range parseRunSnapshot(run.Data).Calls {
		if call.Pending && call.Signal != "" {
			awaited = append(awaited, shellQuoteID(call.Signal))
		}
	}
	isSuspended := run.Summary.Status == statusWaiting || run.Summary.Status == statusRetrying
	if isSuspended && len(awaited) > 0 && !slices.Contains(awaited, shellQuoteID(name)) {
		slices.Sort(awaited)
		a.logf("the run is waiting for the signal %s, not for %s", strings.Join(awaited, " or "), shellQuoteID(name))
	}
}

// validateSignal rejects the arguments that Engine.Signal would, so that a dry run does too.
func validateSignal(name, key string, payload []byte) error {
	const maxBytes = 1024
	switch {
	case name == "" || len(name) > maxBytes || !utf8.ValidString(name):
		return usageErrorf("NAME must be 1 to %d bytes of UTF-8", maxBytes)
	case len(key) > maxBytes || !utf8.ValidString(key):
		return usageErrorf("-key must be at most %d bytes of UTF-8", maxBytes)
	case !json.Valid(payload) || !utf8.Valid(payload):
		return usageErrorf(`JSON must be one JSON value in UTF-8, such as '{"approved":true}' or '"text"'`)
	}
	return nil
}

func cancelCommand(*flag.FlagSet) commandFunc {
	return func(ctx context.Context, a *app, args []string) error {
		return a.changeRun(ctx, args[0], runChange{
			commandName: "cancel", effectDescription: "be asked to stop, and may undo its effects first", check: checkUnfinished,
			perform: func(ctx context.Context, e *flow.Engine) error { return e.Cancel(ctx, args[0]) },
		})
	}
}

func terminateCommand(flags *flag.FlagSet) commandFunc {
	reason := flags.String("reason", "terminated by hand", "record `TEXT` as the run's error")
	return func(ctx context.Context, a *app, args []string) error {
		return a.changeRun(ctx, args[0], runChange{
			commandName: "terminate", effectDescription: "fail at once, without undoing its effects", check: checkUnfinished,
			perform: func(ctx context.Context, e *flow.Engine) error { return e.Terminate(ctx, args[0], *reason) },
		})
	}
}
