package main

import (
	"context"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file holds what the subcommands for runs need to know about limits.

func waitingTicketsOf(snapshot []byte) []runformat.IssuedTicket {
	return slices.DeleteFunc(runformat.Parse(snapshot).Tickets, func(t runformat.IssuedTicket) bool { return !t.IsWaiting() })
}

// limitWait returns a message that names the limit for which a WAITING run waits, and the command that shows that limit. It returns "" if
// the run waits for no limit.
func (x *executionBackend) limitWait(in *mongostore.Inspection) string {
	waiting := waitingTicketsOf(in.Data)
	if len(waiting) == 0 {
		return ""
	}
	name := waiting[0].Limit
	return "it waits for a slot of limit " + shellQuoteID(name) + "; see " + x.app.suggestForLimit(name)
}

// beginsWithLimitWait reports whether the first pending call of a WAITING run is a wait for a slot. ActivePath joins the sorted names of
// all pending calls, but cannot be split reliably, because a name may contain the separator. Checking only the first call misses few waits,
// because only waits for children sort before waits for slots.
func (e executionRow) beginsWithLimitWait() bool {
	return e.Status == runformat.Waiting && runformat.IsLimitCall(e.ActivePath)
}

// noteLimits prints a note after the output of stats or stuck for a queue that has limits. That output leaves out the runs that wait for a
// slot, so a queue with a large backlog could otherwise look idle.
func (a *app) noteLimits(ctx context.Context, store backend) {
	runs, isQueue := store.(runBackend)
	if !isQueue || a.jsonOutput || a.line.isSet("ids") {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if set, _ := existingLimits(ctx, runs.Store); set != nil { // on error, give no hint
		a.logf("waits for limits are not included: see `%s`", a.queueCommand("limits"))
	}
}
