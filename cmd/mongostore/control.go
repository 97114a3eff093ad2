package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// runChange is a change of workflow runs.
type runChange struct {
	effectDescription, successHint string // these two fields and preview are copied to plannedChange
	preview                        *runquery.Preview
	createsRun                     bool // if true, an unknown ID is not an error, and check gets an empty inspection
	stopsRuns                      bool // if true, the preview warns of the parents that can fail
	// check returns a skipError if the run needs no change or would reject it. It is also called without -yes, so that a dry run does not
	// promise a change that would fail.
	check   func(ctx context.Context, x *executionBackend, run *mongostore.Inspection) error
	perform func(ctx context.Context, e *flow.Engine, id string) error
	// describeEffect, if set, replaces effectDescription once all runs have been checked.
	describeEffect func() string
}

// changeRuns checks each run in ids, and then applies c to those that pass. Unlike changeExecutions, it does not accept the ID of an entry
// in place of the run's ID.
func (a *app) changeRuns(ctx context.Context, ids []string, c runChange) error {
	x, err := a.openExecutions(ctx)
	if err != nil {
		return err
	}
	set := &changeSet{app: a}
	for _, id := range uniqueIDs(ids) {
		if err := set.add(x.planRunChange(ctx, id, c)); err != nil {
			return err
		}
	}
	if c.stopsRuns {
		if err := x.warnOfParents(ctx, ids); err != nil {
			return err
		}
	}
	if c.describeEffect != nil {
		c.effectDescription = c.describeEffect()
	}
	if x.schedulesToStop > 0 { // repeat this in the summary, because the warning about each schedule may have scrolled away
		c.effectDescription += "; this stops " + pluralize(x.schedulesToStop, "schedule", "schedules")
	}
	return set.apply(ctx, plannedChange{effectDescription: c.effectDescription, successHint: c.successHint, preview: c.preview})
}

func (x *executionBackend) planRunChange(ctx context.Context, id string, c runChange) (itemChange, error) {
	a := x.app
	run, err := x.Inspect(ctx, id)
	if c.createsRun && errors.Is(err, mongostore.ErrNotFound) {
		run = &mongostore.Inspection{}
		err = nil
	}
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		return nil, a.executionNotFoundError(id)
	case err == nil && run.Summary.Err != nil:
		err = run.Summary.Err
	case err == nil:
		err = c.check(ctx, x, run)
	}
	if err != nil {
		return nil, a.skipIfRunRejects(id, err)
	}
	if !run.Summary.PausedAt.IsZero() {
		a.logf("%s is paused, so no engine continues it until %s", a.nameItem(id), a.suggest("resume", id))
	}
	return func(ctx context.Context) error { return a.skipIfRunRejects(id, c.perform(ctx, x.engine, id)) }, nil
}

// skipIfRunRejects turns an error that concerns only one run into a skipError.
func (a *app) skipIfRunRejects(id string, err error) error {
	switch {
	case errors.Is(err, flow.ErrTooManySignals):
		return cannotChange(a.nameItem(id)+" has too many unread signals", "check the signal's name, and that an engine runs this queue")
	case errors.Is(err, flow.ErrFinished), errors.Is(err, mongostore.ErrDamaged), errors.Is(err, mongostore.ErrNotFound):
		return &skipError{*a.toExitError(err)}
	}
	return err
}

func checkUnfinished(_ context.Context, x *executionBackend, run *mongostore.Inspection) error {
	if s := run.Summary; !s.FinishedAt.IsZero() {
		return cannotChange(x.app.nameItem(s.ID)+" has finished as "+s.Status, "")
	}
	return nil
}

// decodeState decodes as much of a run's snapshot as it can. The methods of flow.Engine report any damage.
func decodeState(run *mongostore.Inspection) *runformat.State {
	state := new(runformat.State)
	_ = json.Unmarshal(run.Data, state)
	return state
}

// explainWait names the delay or the limit that keeps a run waiting. It returns "" for any other run or execution.
func (x *executionBackend) explainWait(in *mongostore.Inspection) string {
	switch {
	case x.engine == nil || in.Summary.Status != runformat.Waiting:
		return ""
	case runformat.IsDelayed(in.Summary.Status, in.Summary.ActivePath) && len(in.Timers) > 0:
		return "it is delayed until " + formatTime(in.Timers[0].FireAt)
	}
	return x.limitWait(in)
}

var signalCmd = subcommand{
	name:         "signal",
	argsSynopsis: "RUN NAME [JSON]",
	minArgs:      2,
	maxArgs:      3,
	defineFlags:  signalCommand,
	changesData:  true,
	impliesFlow:  true,
	summary:      "send a signal to a workflow run",
	help: `  JSON is the payload, by default null. Put -- before a negative number.
  With - as RUN, it signals each run on standard input, one ID per line.
  With - as JSON instead, it reads the payload from standard input.
  A payload that does not fit its type blocks the run. If such a signal or a
  misspelt one holds a wait, supply the right signal with -timely.
  Example: mongostore signal order-42 approval '{"approved":true}' -yes
`,
}

func signalCommand(flags *flag.FlagSet) commandFunc {
	key := flags.String("key", "", "ignore the signal if the run has had one with this NAME and `KEY`")
	isTimely := flags.Bool("timely", false, "make a held wait read the signal, even after its deadline")
	addVerbatimFlag(flags)
	return func(ctx context.Context, a *app, args []string) error {
		ids := args[:1]
		name := args[1]
		readsIDs := slices.Contains(a.line.stdinIndex, 0)
		switch err := cmp.Or(validateName("NAME", name), validateText("-key", *key)); {
		case err != nil:
			return err
		case readsIDs && slices.Contains(args[2:], "-"):
			return usageErrorf("RUN and JSON cannot both be -, because standard input can be read only once")
		}
		payload, err := a.parseOptionalJSON(ctx, args[2:])
		if err == nil && readsIDs {
			ids, err = a.readStdinIDs(ctx)
		}
		if err != nil {
			return err
		}
		if *isTimely {
			return a.changeRuns(ctx, ids, a.timelySignalChange(name, *key, payload))
		}
		return a.changeRuns(ctx, ids, a.signalChange(name, *key, payload))
	}
}

func (a *app) signalChange(name, key string, payload json.RawMessage) runChange {
	return runChange{
		effectDescription: "get the signal " + shellQuoteID(name),
		check: func(ctx context.Context, x *executionBackend, run *mongostore.Inspection) error {
			id := run.Summary.ID
			isRepeat, err := x.runQueries().HasHadSignal(ctx, id, name, key)
			switch {
			case err != nil:
				return err
			case isRepeat: // not an error even if the run has finished since, so that a script can repeat the command
				return needsNoChange(a.nameItem(id)+" has already had a signal with the key "+shellQuoteID(key), "")
			}
			if err := a.checkNamesOfSignal(run, name, key); err != nil {
				return err
			}
			err = cmp.Or(checkUnfinished(ctx, x, run), a.checkNotUndoing(run), a.checkNotLate(run, name))
			if err != nil {
				return err
			}
			a.noteOtherAwaitedSignals(run, name)
			a.noteUnreadableSignal(run, name)
			if runformat.IsDelayed(run.Summary.Status, run.Summary.ActivePath) {
				a.logf("%s reads no signal yet: %s", a.nameItem(run.Summary.ID), x.explainWait(run))
			}
			return nil
		},
		perform: func(ctx context.Context, e *flow.Engine, id string) error {
			err := e.Signal(ctx, id, name, payload, key)
			if key == "" && errors.Is(err, mongostore.ErrUnknownOutcome) {
				return &exitError{exitServerError, "the server's reply was lost, so the signal may or may not have been sent to " + a.nameItem(id),
					"check with " + a.suggest("show", id) + " before you send it again; it had no -key, so any repeat may deliver it twice"}
			}
			return err
		},
	}
}

// checkNotUndoing returns a skipError for a run that will never read another signal. A signal of SignalWithStart may make the run start
// over, so Engine.Signal decides for a run that has one.
func (a *app) checkNotUndoing(run *mongostore.Inspection) error {
	state := decodeState(run)
	if state.IsUndoing() && !slices.ContainsFunc(state.Signals, func(s runformat.Signal) bool { return s.Starts }) {
		return cannotChange(a.nameItem(run.Summary.ID)+" is undoing its actions, so it reads no more signals", "")
	}
	return nil
}

// checkNamesOfSignal rejects a signal name or a key that looks like a typing mistake; see checkNewName. A name that the run is waiting for
// is always accepted. Any key is new here, because the caller has already skipped a run that has had a signal with that key.
func (a *app) checkNamesOfSignal(run *mongostore.Inspection, name, key string) error {
	switch {
	case !run.Summary.FinishedAt.IsZero(): // a finished run is skipped; a usage error here would also stop the signals to the other runs
		return nil
	case slices.Contains(runformat.Parse(run.Data).AwaitedSignals(), name):
		return a.checkNewSignalKey(key)
	}
	return cmp.Or(a.checkNewName("NAME", name), a.checkNewSignalKey(key))
}

// noteOtherAwaitedSignals prints a note if the run is waiting only for signals with other names, which suggests a misspelled name. This is
// not an error, because a signal may be sent before the run waits for it.
func (a *app) noteOtherAwaitedSignals(run *mongostore.Inspection, name string) {
	var awaited []string
	for _, signal := range runformat.Parse(run.Data).AwaitedSignals() {
		awaited = append(awaited, shellQuoteID(signal))
	}
	if runformat.IsSuspended(run.Summary.Status) && len(awaited) > 0 && !slices.Contains(awaited, shellQuoteID(name)) {
		slices.Sort(awaited)
		a.logf("%s is waiting for the signal %s, not for %s; a name that the workflow does not expect can block the run",
			a.nameItem(run.Summary.ID), strings.Join(awaited, " or "), shellQuoteID(name))
	}
}

// noteUnreadableSignal prints a note if an unreadable signal with this name hides the later ones.
func (a *app) noteUnreadableSignal(run *mongostore.Inspection, name string) {
	state := decodeState(run)
	if runquery.GroupSignals(state, state.Signals).Find(name).Unreadable > 0 {
		a.logf("%s reads no later signal %s until you drop the unreadable one, as the last step, with %s",
			a.nameItem(run.Summary.ID), shellQuoteID(name), a.suggest("discard-signals", run.Summary.ID, name))
	}
}

// maxTextBytes is package flow's limit for a name, a key or a reason.
const maxTextBytes = 1024

// validateText applies package flow's rules for a name, key or reason, so that a dry run rejects the same text as the real change would.
func validateText(argument, text string) error {
	if len(text) > maxTextBytes || mongox.TextProblem(text) != "" {
		return usageErrorf("%s must be at most %d bytes of UTF-8", argument, maxTextBytes)
	}
	return nil
}

func validateName(argument, name string) error {
	if name == "" || validateText(argument, name) != nil {
		return usageErrorf("%s must be 1 to %d bytes of UTF-8", argument, maxTextBytes)
	}
	return nil
}

var cancelCmd = subcommand{
	name:         "cancel",
	argsSynopsis: "RUN...",
	minArgs:      1,
	maxArgs:      -1,
	defineFlags:  cancelCommand,
	changesData:  true,
	impliesFlow:  true,
	summary:      "ask workflow runs to stop, which lets them undo their effects",
	help: `  Attached children, such as those from StartChild, are cancelled too.
  A running step is interrupted only if it is Interruptible.
`,
}

func cancelCommand(flags *flag.FlagSet) commandFunc {
	reason := flags.String("reason", "", "record `TEXT` as the reason, unless already cancelled")
	return func(ctx context.Context, a *app, args []string) error {
		if err := validateText("-reason", *reason); err != nil {
			return err
		}
		var hasQueued, hasDelayed, hasBegun bool
		repeats := map[string]error{} // the skipError of each run that is already cancelled
		return a.changeRuns(ctx, args, runChange{
			stopsRuns:      true,
			describeEffect: func() string { return describeCancellation(hasQueued, hasDelayed, hasBegun) },
			check: func(ctx context.Context, x *executionBackend, run *mongostore.Inspection) error {
				var stored runformat.State
				_ = json.Unmarshal(run.Data, &stored) // if the snapshot is damaged, CancelWith reports that
				if wait := x.explainWait(run); wait != "" {
					a.logf("%s: %s", a.nameItem(run.Summary.ID), wait)
				}
				id := run.Summary.ID
				if run.Summary.FinishedAt.IsZero() && stored.Cancel {
					repeats[id] = needsNoChange(a.nameItem(id)+" has already been asked to stop", "")
					if !a.changesConfirmed {
						a.logf("%s", repeats[id])
					}
				}
				if note := a.explainCancellation(run.Summary.ID, run.Summary.Status, &stored); note != "" {
					a.logf("%s: %s", a.nameItem(run.Summary.ID), note)
				}
				switch {
				case stored.WasNeverAdmitted(run.Summary.Status, run.Summary.ActivePath):
					hasQueued = true
				case runformat.IsDelayed(run.Summary.Status, run.Summary.ActivePath):
					hasDelayed = true
				case run.Summary.FinishedAt.IsZero():
					hasBegun = true
				}
				return checkStoppable(ctx, x, run)
			},
			// Call CancelWith even if the run is already cancelled. A signal that SignalWithStart has sent since the first cancellation would
			// otherwise start the run again when it ends.
			perform: func(ctx context.Context, e *flow.Engine, id string) error {
				return cmp.Or(e.CancelWith(ctx, id, *reason), repeats[id])
			},
		})
	}
}

// explainCancellation says which call of an unfinished run has returned flow.ErrCancelled, and what to do if the run does not end. It
// returns "" if there is no such call, or if the run is already undoing its actions.
func (a *app) explainCancellation(id, status string, run *runformat.State) string {
	if reason := run.ExplainCancellation(status); reason != "" {
		return reason + "; if a step keeps failing, see `mongostore help resolve`; to stop the run without undoing its effects, use " +
			a.suggest("terminate", id)
	}
	return ""
}

func describeCancellation(hasQueued, hasDelayed, hasBegun bool) string {
	var states, effects []string
	if hasQueued {
		states = append(states, "queued")
	}
	if hasDelayed {
		states = append(states, "delayed")
	}
	if len(states) > 0 {
		effects = append(effects, "be cancelled at once if still "+strings.Join(states, " or "))
	}
	if hasBegun || len(effects) == 0 {
		effects = append(effects, "be asked to stop, and may undo any effects first")
	}
	return strings.Join(effects, ", or else ")
}

// checkStoppable returns a skipError if a run cannot be cancelled or terminated because it has finished. Otherwise it warns of effects that
// the user may not expect: a stopped schedule starts no more runs, and a stopped parent cancels its children.
func checkStoppable(ctx context.Context, x *executionBackend, run *mongostore.Inspection) error {
	err := checkUnfinished(ctx, x, run)
	if s := run.Summary; err == nil && runformat.IsSchedule(s.ID, s.DefinitionID) {
		restart := x.app.suggest("schedules restart", strings.TrimPrefix(s.ID, runformat.SchedulePrefix))
		x.app.logf("%s is a schedule: once stopped, it starts no runs until %s", x.app.nameItem(s.ID), restart)
		x.schedulesToStop++
	} else if err == nil && runformat.IsCron(s.ID, s.DefinitionID, runformat.Parse(run.Data).Input) {
		x.app.logf("%s is a schedule: stopping it deletes it, and only the application can set it again", x.app.nameItem(s.ID))
		x.schedulesToStop++
	}
	if err == nil && len(runformat.Parse(run.Data).ChildQueues) > 0 {
		name := x.app.nameItem(run.Summary.ID)
		x.app.logf("stopping %s also cancels its attached children, such as those from StartChild, which may undo their effects", name)
	}
	return err
}

var terminateCmd = subcommand{
	name:         "terminate",
	argsSynopsis: "RUN...",
	minArgs:      1,
	maxArgs:      -1,
	defineFlags:  terminateCommand,
	changesData:  true,
	impliesFlow:  true,
	summary:      "make workflow runs fail at once, without undoing their effects",
	help: `  Attached children, such as those from StartChild, are cancelled, and may undo
  their effects.
  A running step is interrupted only if it is Interruptible.
`,
}

func terminateCommand(flags *flag.FlagSet) commandFunc {
	reason := flags.String("reason", "terminated by hand", "record `TEXT` as the run's error")
	return func(ctx context.Context, a *app, args []string) error {
		return a.changeRuns(ctx, args, runChange{
			effectDescription: "fail at once, without undoing any effects", check: checkStoppable, stopsRuns: true,
			perform: func(ctx context.Context, e *flow.Engine, id string) error { return e.Terminate(ctx, id, *reason) },
		})
	}
}
