package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

var discardSignalsCmd = subcommand{
	name:         "discard-signals",
	argsSynopsis: "RUN NAME",
	minArgs:      2,
	maxArgs:      2,
	defineFlags:  discardSignalsCommand,
	changesData:  true,
	impliesFlow:  true,
	summary:      "drop a run's unread signals with one name",
	help: `  If a wait could not read some of them, it drops only those, so a corrected
  signal stays. Without one, a wait that they hold can time out or be cancelled,
  and the run may undo its actions. For the names of unread signals, see show.
  With - as RUN, it changes each run on standard input, one ID per line.
  Example: mongostore discard-signals order-42 shippd -yes
`,
}

func discardSignalsCommand(*flag.FlagSet) commandFunc {
	return func(ctx context.Context, a *app, args []string) error {
		ids := args[:1]
		name := args[1]
		err := validateName("NAME", name)
		if err == nil && slices.Contains(a.line.stdinIndex, 0) {
			ids, err = a.readStdinIDs(ctx)
		}
		if err != nil {
			return err
		}
		return a.changeRuns(ctx, ids, a.discardSignalsChange(name))
	}
}

func (a *app) discardSignalsChange(name string) runChange {
	groupsByRun := map[string]runquery.SignalGroup{}
	return runChange{
		check: func(ctx context.Context, x *executionBackend, run *mongostore.Inspection) error {
			group, err := x.findDiscardable(ctx, run, name)
			if err == nil {
				groupsByRun[run.Summary.ID] = group
			}
			return err
		},
		describeEffect: func() string { return describeDiscard(name, groupsByRun) },
		perform: func(ctx context.Context, e *flow.Engine, id string) error {
			_, err := runquery.SignalsOf(e).Discard(ctx, id, name, groupsByRun[id].Token)
			if errors.Is(err, mongostore.ErrUnknownOutcome) && groupsByRun[id].Unreadable > 0 {
				return &exitError{exitServerError, "the server's reply was lost, so the signals may or may not have been dropped",
					"check with " + a.suggest("show", id) + ", because a repeat could drop a corrected signal"}
			}
			return skipIfRefused(err, "repeat the command for the run "+shellQuoteID(id))
		},
	}
}

// describeDiscard says how many signals a discard drops, and how many with the same name stay.
func describeDiscard(name string, groupsByRun map[string]runquery.SignalGroup) string {
	var dropped, unreadable, kept int
	for _, group := range groupsByRun {
		count := cmp.Or(group.Unreadable, group.Count)
		dropped += count
		unreadable += group.Unreadable
		kept += group.Count - count
	}
	noun := "unread signal"
	if unreadable == dropped {
		noun = "unreadable signal"
	}
	effect := "lose " + pluralize(dropped, noun, noun+"s") + " " + shellQuoteID(name)
	if kept > 0 {
		effect += ", and keep " + pluralize(kept, "other", "others") + " with that name, such as a corrected one"
	}
	return effect + "; unless it has a timely signal left, a held wait can then time out or be cancelled, so its run may undo its actions"
}

// findDiscardable returns a run's unread signals with this name. It returns a skipError if there is none, because the name is then probably
// mistyped.
func (x *executionBackend) findDiscardable(ctx context.Context, run *mongostore.Inspection, name string) (runquery.SignalGroup, error) {
	err := checkUnfinished(ctx, x, run)
	if err != nil {
		return runquery.SignalGroup{}, err
	}
	groups, err := runquery.SignalsOf(x.engine).ReadUnread(ctx, run.Summary.ID)
	group := groups.Find(name)
	if err != nil || group.Count > 0 {
		return group, err
	}
	problem := x.app.nameItem(run.Summary.ID) + " has no unread signal " + shellQuoteID(name)
	if slices.ContainsFunc(decodeState(run).UnansweredRequests(), func(q runformat.Request) bool { return q.Name == name }) {
		return group, cannotChange(problem, "a request cannot be discarded, because its caller expects a reply")
	}
	if len(groups) == 0 {
		return group, cannotChange(problem, "it has none with another name either")
	}
	var names []string
	for _, group := range groups {
		names = append(names, shellQuoteID(group.Name))
	}
	return group, cannotChange(problem, "its unread signals are "+joinFirst(names))
}
