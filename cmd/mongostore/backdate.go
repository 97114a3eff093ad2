package main

import (
	"cmp"
	"context"
	"flag"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

var backdateCmd = subcommand{
	name:         "backdate",
	argsSynopsis: "RUN NAME TIME",
	minArgs:      3,
	maxArgs:      3,
	defineFlags:  backdateCommand,
	changesData:  true,
	impliesFlow:  true,
	summary:      "make a paused run's unread signals count as sent earlier",
	help: `  A wait ignores a signal that was sent after its deadline or a cancellation.
  If a restore has lost a signal, send it again, and pass the first one's time.
  For a wait that another signal holds, use signal -timely instead.
  Example: mongostore backdate order-42 shipped '2026-01-31 14:05:00Z' -yes
`,
}

func backdateCommand(*flag.FlagSet) commandFunc {
	return func(ctx context.Context, a *app, args []string) error {
		name := args[1]
		at, err := parseCutoff(args[2], a.now())
		if err != nil {
			return usageErrorf("TIME %s", err)
		}
		return a.changeRuns(ctx, args[:1], runChange{
			effectDescription: "count its unread signals " + shellQuoteID(name) + " as sent at " + formatTime(at),
			check: func(ctx context.Context, x *executionBackend, run *mongostore.Inspection) error {
				if err := cmp.Or(checkUnfinished(ctx, x, run), a.checkBackdate(run, name, at)); err != nil {
					return err
				}
				a.warnOfCancellation(decodeState(run), name, at)
				a.noteUnreadableSignal(run, name)
				a.warnOfExpiredAncestors(ctx, run)
				return nil
			},
			perform: func(ctx context.Context, e *flow.Engine, id string) error {
				return runquery.ControlOf(e).Backdate(ctx, id, name, at)
			},
		})
	}
}

// checkBackdate returns an error if backdating cannot help: the run is not paused, has no unread signal with this name, or waits with a
// deadline that is not later than the signal's new time. Without this check, the operator would see a success and resume the run, which
// would then time out.
func (a *app) checkBackdate(run *mongostore.Inspection, name string, at time.Time) error {
	state := decodeState(run)
	id := run.Summary.ID
	switch {
	case run.Summary.PausedAt.IsZero():
		return cannotChange(a.nameItem(id)+" is not paused, so its wait may time out first", "use "+a.suggest("pause", id))
	case !slices.ContainsFunc(state.Signals, func(s runformat.Signal) bool { return s.Name == name }):
		return cannotChange(a.nameItem(id)+" has no unread signal "+shellQuoteID(name), "send it first; see `mongostore help signal`")
	}
	if deadline := state.SignalDeadline(name); !deadline.IsZero() && !at.Before(deadline) {
		return cannotChange(a.nameItem(id)+" waits for the signal only until "+formatTime(deadline), "pass an earlier TIME")
	}
	return nil
}

// signalDeadline returns the deadline of a wait for a signal, or zero if it has none. The wait ignores a signal that was sent at that time
// or later. If the signal is one of the alternatives of a Select, the deadline of the Select applies.
func signalDeadline(state *runformat.State, call runformat.CallState) time.Time {
	return cmp.Or(call.Until, state.Calls[call.Select].Until)
}
