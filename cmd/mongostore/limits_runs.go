package main

import (
	"context"
	"encoding/json"
	"errors"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/runformat"
)

// This file holds what the subcommands for runs need to know about limits.

// ticketsOf returns the tickets in a run's snapshot, as far as they can be decoded.
func ticketsOf(snapshot []byte) []runformat.IssuedTicket {
	var run struct{ Tickets []runformat.IssuedTicket }
	_ = json.Unmarshal(snapshot, &run)
	return run.Tickets
}

func waitingTicketsOf(snapshot []byte) []runformat.IssuedTicket {
	return slices.DeleteFunc(ticketsOf(snapshot), func(t runformat.IssuedTicket) bool { return !t.IsWaiting() })
}

// limitWait says which limit a WAITING run waits for, and where to see it. It returns "" if there is none.
func (x *executionBackend) limitWait(in *mongostore.Inspection) string {
	waiting := waitingTicketsOf(in.Data)
	if len(waiting) == 0 {
		return ""
	}
	name := waiting[0].Limit
	return "it waits for a slot of limit " + shellQuoteID(name) + "; see " + x.app.suggestForLimit(name)
}

// beginsWithLimitWait reports whether the first pending call of a WAITING run is a wait for a slot. The later ones cannot be told
// apart in the active path, because names and keys may contain its separator. Only children sort before limits.
func (e executionRow) beginsWithLimitWait() bool {
	return e.Status == runformat.Waiting && runformat.IsLimitCall(e.ActivePath)
}

// wasNeverAdmitted reports whether a run still waits for its first slot. Engine.Cancel ends such a run at once.
func wasNeverAdmitted(in *mongostore.Inspection) bool {
	var run runformat.State
	return json.Unmarshal(in.Data, &run) == nil && run.WasNeverAdmitted(in.Summary.Status, in.Summary.ActivePath)
}

// noteLimits tells the reader of a queue's counts or stuck work that those leave out the runs that wait for a slot.
func (a *app) noteLimits(ctx context.Context, store backend) {
	runs, isQueue := store.(runBackend)
	if !isQueue || a.jsonOutput || a.line.isSet("ids") {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if set, _ := existingLimits(ctx, runs.Store); set != nil { // on error, give no hint
		a.logf("waits for limits are not included: see `mongostore %s`", a.withQueue("limits"))
	}
}

// reindexTickets commits a WAITING run that has tickets, if it was just repaired or is missing from their index. A pass removes
// a damaged run from that index, and only a commit adds it again. The run's own next commit may be a long backoff away.
func (x *executionBackend) reindexTickets(ctx context.Context, id string, wasRepaired bool) (hasCommitted bool, _ error) {
	in, err := x.Inspect(ctx, id)
	if err != nil || in.Summary.Status != runformat.Waiting || len(ticketsOf(in.Data)) == 0 {
		return false, err
	}
	hasStates, err := x.hasField(ctx, id, "tickets.states")
	isIndexed := hasStates
	if err == nil && hasStates && len(waitingTicketsOf(in.Data)) > 0 { // a pass removes only the waiting tickets
		isIndexed, err = x.hasField(ctx, id, "tickets.limit")
	}
	if err != nil || isIndexed && !wasRepaired { // after a repair, a pass may be about to remove the run
		return false, err
	}
	a := x.app
	if len(in.Dead) > 0 {
		a.logf("%s has dead letters, and may not get a slot until %s", a.nameItem(id), a.suggest("resume", id))
		return false, nil
	}
	if err := retrierOf(x.engine)(ctx, id); errors.Is(err, flow.ErrFinished) {
		return false, nil
	} else if err != nil {
		return false, err
	}
	if !hasStates {
		a.warnOfLostSlots(id, ticketsOf(in.Data))
	}
	return true, nil
}

// warnOfLostSlots names the limits that have freed the slots of a run while it was missing from the index.
func (a *app) warnOfLostSlots(id string, tickets []runformat.IssuedTicket) {
	var held []string
	for _, t := range tickets {
		if !t.IsWaiting() {
			held = append(held, t.Limit)
		}
	}
	for _, name := range uniqueIDs(held) {
		a.logf("limit %s may no longer count the slot of %s: run %s", shellQuoteID(name), a.nameItem(id), a.suggest("limits repair -yes", name))
	}
}

func (x *executionBackend) hasField(ctx context.Context, id, path string) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	filter := append(document.ByID(id), bson.E{Key: path, Value: rawbson.Op("$exists", true)})
	err := x.app.collection(x.app.names.executions).FindOne(ctx, filter, options.FindOne().SetProjection(document.OnlyID)).Err()
	if errors.Is(err, mongo.ErrNoDocuments) {
		return false, nil
	}
	return err == nil, err
}
