package main

import (
	"cmp"
	"context"
	"flag"
	"slices"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// This file pauses and resumes a kind of work: all runs of a workflow, or all deliveries of an outbox handler.

// kindFlags name that workflow or handler.
type kindFlags struct{ workflow, handler string }

func defineKindFlags(flags *flag.FlagSet, verb string) *kindFlags {
	f := new(kindFlags)
	flags.StringVar(&f.workflow, "definition", "", verb+" the workflow `NAME`; implies -flow")
	flags.StringVar(&f.handler, "handler", "", verb+" the handler `NAME`; implies -outbox")
	return f
}

// validate reports whether the command line names a kind of work instead of IDs.
func (f *kindFlags) validate(a *app) (isKind bool, _ error) {
	name := a.line.cmd.name
	isKind = f.workflow != "" || f.handler != ""
	switch {
	case isKind && len(a.line.args) > 0:
		return false, usageErrorf("%s takes either IDs, or -definition or -handler", name)
	case !isKind && a.useOutbox:
		return false, usageErrorf("in the outbox, %s requires -handler NAME, because a single delivery has no pause", name)
	case !isKind && len(a.line.args) == 0:
		return false, usageErrorf("%s requires ID..., -definition NAME or -handler NAME", name)
	}
	return isKind, nil
}

// selectedKind is the workflow or handler that the flags name.
type selectedKind struct {
	admin.Pausable
	name    string
	current *admin.Pause // nil if it is not paused
}

// open fails for a name that is neither known nor paused, so that a dry run reports a misspelling too.
func (f *kindFlags) open(ctx context.Context, a *app) (*selectedKind, error) {
	k := &selectedKind{name: cmp.Or(f.workflow, f.handler)}
	if a.useOutbox {
		store, err := a.openOutbox(ctx)
		if err != nil {
			return nil, err
		}
		k.Pausable = store.PausableHandlers()
	} else {
		x, err := a.openExecutions(ctx)
		if err != nil {
			return nil, err
		}
		k.Pausable = runquery.PausableWorkflows(x.engine)
	}
	pauses, err := k.Pauses(ctx)
	if err != nil {
		return nil, err
	}
	if i := slices.IndexFunc(pauses, func(p admin.Pause) bool { return p.Name == k.name }); i >= 0 {
		k.current = &pauses[i]
		return k, nil
	}
	names, err := k.Names(ctx)
	if err != nil || slices.Contains(names, k.name) {
		return k, err
	}
	for i, name := range names {
		names[i] = shellQuoteID(name)
	}
	return nil, &exitError{exitNotFound, k.String() + " not found", "the known " + k.Noun + "s are: " + cmp.Or(joinFirst(names), "none")}
}

func (k *selectedKind) String() string { return k.Noun + " " + shellQuoteID(k.name) }

// apply previews a change, and performs it with -yes.
func (k *selectedKind) apply(ctx context.Context, a *app, isNeeded bool, effect string, change func(context.Context) (bool, error)) error {
	planned := plannedChange{singularNoun: k.Noun, pluralNoun: k.Noun + "s", effectDescription: effect}
	if isNeeded {
		planned.affectedCount = 1
	}
	planned.perform = func(ctx context.Context) (int64, error) {
		isChanged, err := change(ctx)
		if isChanged {
			return 1, err
		}
		return 0, err
	}
	return a.applyChange(ctx, planned)
}

func (f *kindFlags) pause(ctx context.Context, a *app, reason string) error {
	k, err := f.open(ctx, a)
	if err != nil {
		return err
	}
	isPaused := k.current != nil && !k.current.IsEnding
	if isPaused {
		a.logf("%s", a.describePause(k.Noun, *k.current))
	}
	effect := "begin no further " + k.Work + " until `" + a.resumeKindCommand(k.Noun, k.name) + "`"
	return k.apply(ctx, a, !isPaused, effect, func(ctx context.Context) (bool, error) { return k.Pause(ctx, k.name, reason) })
}

func (f *kindFlags) resume(ctx context.Context, a *app) error {
	k, err := f.open(ctx, a)
	if err != nil {
		return err
	}
	if k.current == nil {
		a.logf("%s is not paused", k)
	} else {
		a.logf("%s", a.describePause(k.Noun, *k.current))
	}
	return k.apply(ctx, a, k.current != nil, "be resumed", func(ctx context.Context) (bool, error) { return k.Resume(ctx, k.name) })
}

func (a *app) describePause(noun string, p admin.Pause) string {
	subject := noun + " " + shellQuoteID(p.Name)
	if p.IsEnding {
		return subject + " is only partly resumed"
	}
	text := subject + " has been paused for " + a.formatAge(p.Since)
	if p.Reason != "" {
		text += "; the reason is: " + escapeLine(p.Reason)
	}
	return text
}

func (a *app) resumeKindCommand(noun, name string) string {
	if noun == "handler" {
		return a.outboxCommand("resume") + " -handler " + shellQuoteID(name) + " -yes"
	}
	return a.queueCommand("resume") + " -definition " + shellQuoteID(name) + " -yes"
}

// addPauseOfWorkflow gives the pause of an unfinished run's workflow as the reason why the run waits.
func (d *executionDetails) addPauseOfWorkflow(ctx context.Context, x *executionBackend) error {
	if x.engine == nil || !d.FinishedAt.IsZero() {
		return nil
	}
	pause, err := x.runQueries().PauseOf(ctx, d.Definition)
	if pause != nil {
		d.Why = x.app.describePause("workflow", *pause) + "; use `" + x.app.resumeKindCommand("workflow", pause.Name) + "`"
	}
	return err
}

func checkPausedWorkflows(ctx context.Context, x *checkup) error {
	if !x.useFlow || !x.hasExecutionsCollection() {
		return errNotApplicable
	}
	runs, err := x.newExecutionBackend(ctx)
	if err != nil {
		return err
	}
	return x.reportPauses(ctx, runquery.PausableWorkflows(runs.engine))
}

func checkPausedHandlers(ctx context.Context, x *checkup) error {
	store, err := x.newOutboxBackend()
	if err != nil {
		return err
	}
	return x.reportPauses(ctx, store.PausableHandlers())
}

// reportPauses adds a note for each pause, because an operator has chosen it. An unfinished resume is a problem.
func (x *checkup) reportPauses(ctx context.Context, kind admin.Pausable) error {
	pauses, err := kind.Pauses(ctx)
	if err == nil && len(pauses) == 0 {
		return errNotApplicable
	}
	for _, p := range pauses {
		level := severityNote
		if p.IsEnding {
			level = severityBad
		}
		x.addFinding(level, x.describePause(kind.Noun, p), "run `"+x.resumeKindCommand(kind.Noun, p.Name)+"` to end the pause")
	}
	return err
}
