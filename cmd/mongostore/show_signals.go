package main

import (
	"context"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

const maxSignalRows = 20

// readSignalGroups reads the names of a run's unread signals, because flow.Description has only their total count.
func (d *runDetails) readSignalGroups(ctx context.Context, e *flow.Engine, id string) (err error) {
	if d.UnreadSignals > 0 {
		d.signalGroups, err = runquery.SignalsOf(e).ReadUnread(ctx, id)
	}
	return err
}

func (d *runDetails) printSignals(a *app) {
	a.printHeadingIfAny(d.UnreadSignals, pluralize(d.UnreadSignals, "unread signal", "unread signals"))
	for _, group := range d.signalGroups[:min(len(d.signalGroups), maxSignalRows)] {
		a.printCall(shellQuoteID(group.Name)+"  "+pluralize(group.Count, "signal", "signals"), "")
	}
	if omitted := len(d.signalGroups) - maxSignalRows; omitted > 0 {
		a.printf("... %s\n", pluralize(omitted, "other name", "other names"))
	}
	var unreadable, discarded []rejectedSignal
	for _, signal := range d.RejectedSignals {
		if runformat.IsDiscarded(signal.Error) {
			discarded = append(discarded, signal)
		} else {
			unreadable = append(unreadable, signal)
		}
	}
	a.printRejectedSignals("latest signals that cannot be read", unreadable)
	a.printRejectedSignals("latest discarded signals", discarded)
}

func (a *app) printRejectedSignals(heading string, signals []rejectedSignal) {
	a.printHeadingIfAny(len(signals), heading)
	for _, signal := range signals[max(len(signals)-maxSignalRows, 0):] {
		state := "unread"
		if signal.Dropped {
			state = "dropped"
		}
		a.printCall(signal.Name+"  "+state, signal.Error)
	}
}
