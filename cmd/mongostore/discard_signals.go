package main

import (
	"context"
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
	help: `  A wait that GuardSignals holds for them then times out or is cancelled, so
  the run may undo its actions. For the names of the unread signals, see show.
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
		return a.changeRuns(ctx, ids, discardSignalsChange(name))
	}
}

func discardSignalsChange(name string) runChange {
	total := 0
	return runChange{
		check: func(ctx context.Context, x *executionBackend, run *mongostore.Inspection) error {
			count, err := x.countDiscardable(ctx, run, name)
			total += count
			return err
		},
		describeEffect: func() string {
			return "lose " + pluralize(total, "unread signal ", "unread signals ") + shellQuoteID(name) +
				"; a wait that such a signal holds then times out or is cancelled, so its run may undo its actions"
		},
		perform: func(ctx context.Context, e *flow.Engine, id string) error { return e.DiscardSignals(ctx, id, name) },
	}
}

// countDiscardable returns the number of a run's unread signals with this name. It returns a skipError if there is none, because the name
// is then probably mistyped.
func (x *executionBackend) countDiscardable(ctx context.Context, run *mongostore.Inspection, name string) (int, error) {
	if err := checkUnfinished(ctx, x, run); err != nil {
		return 0, err
	}
	groups, err := runquery.SignalsOf(x.engine).ReadUnread(ctx, run.Summary.ID)
	count := groups.Find(name).Count
	if err != nil || count > 0 {
		return count, err
	}
	problem := x.app.nameItem(run.Summary.ID) + " has no unread signal " + shellQuoteID(name)
	if slices.ContainsFunc(decodeState(run).UnansweredRequests(), func(q runformat.Request) bool { return q.Name == name }) {
		return 0, cannotChange(problem, "a request cannot be discarded, because its caller expects a reply")
	}
	if len(groups) == 0 {
		return 0, cannotChange(problem, "it has none with another name either")
	}
	var names []string
	for _, group := range groups {
		names = append(names, shellQuoteID(group.Name))
	}
	return 0, cannotChange(problem, "its unread signals are "+joinFirst(names))
}
