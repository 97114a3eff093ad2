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
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

var startCmd = subcommand{
	name:             "start",
	argsSynopsis:     "WORKFLOW ID [JSON]",
	minArgs:          2,
	maxArgs:          3,
	defineFlags:      startCommand,
	changesData:      true,
	impliesFlow:      true,
	assumesSoleStore: true,
	summary:          "start a workflow run",
	help: `  JSON is the input, by default null. Put -- before a negative number.
  With -yes, it fails if the ID already has a run with another input.
` + stdinJSONHelp,
}

func startCommand(flags *flag.FlagSet) commandFunc {
	opts := flow.StartOptions{Labels: labelFlags{}}
	flags.Var(labelFlags(opts.Labels), "label", "give the run the label `KEY=VALUE`; repeatable")
	flags.BoolVar(&opts.Rerun, "rerun", false, "replace a finished run with this ID; requires JSON")
	addVerbatimFlag(flags)
	return func(ctx context.Context, a *app, args []string) error {
		workflow := args[0]
		id := args[1]
		switch err := cmp.Or(validateName("WORKFLOW", workflow), validateName("ID", id)); {
		case err != nil:
			return err
		case opts.Rerun && len(args) < 3:
			return usageErrorf("-rerun requires JSON, because the new run does not get the old input")
		case strings.HasPrefix(workflow, runformat.SchedulePrefix), strings.HasPrefix(id, runformat.SchedulePrefix):
			return usageErrorf("WORKFLOW and ID must not name a schedule; see `mongostore help schedules restart`")
		}
		input, err := a.parseOptionalJSON(ctx, args[2:])
		if err != nil {
			return err
		}
		effect := "be started for the workflow " + shellQuoteID(workflow) + ", with the ID " + shellQuoteID(id)
		if len(args) < 3 {
			effect += " and the input null"
		}
		change := a.startChange(workflow, id, input, opts)
		change.effectDescription = effect
		return a.changeRuns(ctx, []string{id}, change)
	}
}

func (a *app) startChange(workflow, id string, input json.RawMessage, opts flow.StartOptions) runChange {
	start := func(ctx context.Context, e *flow.Engine, id string) error {
		_, err := flow.Register[json.RawMessage, json.RawMessage](e, workflow, nil).Start(ctx, id, input, opts)
		switch {
		case opts.Rerun && errors.Is(err, mongostore.ErrUnknownOutcome):
			return &exitError{exitServerError, "the server's reply was lost, so the new run may or may not have been started",
				"check with " + a.suggest("show", id) + ", because a repeat would replace the new run once that has finished"}
		case !opts.Rerun && errors.Is(err, mongostore.ErrExists):
			return cannotChange(a.nameItem(id)+" already exists with another input or workflow, so nothing is started",
				"use another ID, or add -rerun to replace a finished run")
		}
		return skipIfRefused(err, "")
	}
	return runChange{
		createsRun: true, perform: start,
		check: func(ctx context.Context, x *executionBackend, run *mongostore.Inspection) error {
			old := run.Summary
			if slices.Contains(runformat.Parse(run.Data).Workflows, workflow) { // the ID of a moved run belongs to each of its workflows
				old.DefinitionID = workflow
			}
			err := a.checkNamesOfStart(old, workflow, id, opts)
			if err != nil {
				return err
			}
			err = x.checkStart(old, workflow, opts)
			skip, isSkipped := errors.AsType[*skipError](err)
			if isSkipped && skip.exitCode == exitOK && a.changesConfirmed { // only Start can tell whether the input repeats the run's
				return cmp.Or(start(ctx, x.engine, id), err)
			}
			return err
		},
	}
}

// checkNamesOfStart rejects a workflow name, ID or label that looks like a typing mistake; see checkNewName. The argument old is the
// existing run with this ID, or zero if there is none. Names that the existing run already has are accepted.
func (a *app) checkNamesOfStart(old mongostore.Summary, workflow, id string, opts flow.StartOptions) error {
	switch {
	case old.ID == "":
		return cmp.Or(a.checkNewName("WORKFLOW", workflow), a.checkNewName("ID", id), a.checkNewLabels(opts.Labels, nil))
	case old.DefinitionID != workflow:
		return a.checkNewName("WORKFLOW", workflow)
	case opts.Rerun:
		return a.checkNewLabels(opts.Labels, old.Labels())
	}
	return nil
}

// checkStart returns a skipError if Start would not start a run, for example because the ID is in use. Start does not report a repetition,
// so the command would otherwise claim to have started the run. old is the existing run with this ID, or zero if there is none.
func (x *executionBackend) checkStart(old mongostore.Summary, workflow string, opts flow.StartOptions) error {
	a := x.app
	exists := a.nameItem(old.ID) + " already exists and is " + old.Status + ", so nothing is started"
	support := admin.FlowSupportOf(x.Store)
	switch err := support.ValidateLabels("-label", opts.Labels); {
	case err != nil:
		return err
	case old.ID == "":
	case old.DefinitionID != workflow:
		return cannotChange(exists, "it belongs to the workflow "+shellQuoteID(old.DefinitionID))
	case !opts.Rerun:
		return needsNoChange(exists, "to replace a finished run, add -rerun")
	case old.FinishedAt.IsZero(), old.ParentID != "":
		return cannotChange(exists, "-rerun replaces only a finished run that is not a child")
	default:
		a.logf("this replaces the finished %s (%s) with its labels, and every step runs again", a.nameItem(old.ID), old.Status)
	}
	a.logf("%s The run takes no ticket of a limit, and has no timeout.", runquery.UncheckedJSONWarning)
	return nil
}
