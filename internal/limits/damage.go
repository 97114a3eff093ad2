package limits

import (
	"context"
	"errors"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/runformat"
)

// This file keeps a damaged run from holding up its limit.

// handleRunUpdateError returns the error of a run's update, unless no retry can help. The result wraps nothing, because a conflict
// of the run says nothing about the limit. needsPass means that the run no longer waits, so another ticket can have its slot.
func (loop *passLoop) handleRunUpdateError(ctx context.Context, run string, err error) (needsPass bool, _ error) {
	var damage *mongostore.DamagedError
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		return true, nil
	case errors.Is(err, mongostore.ErrTooLarge):
		loop.limits.log.Warn("flow: a run is too large to be admitted", "run", run, "limit", loop.limitName, "error", err)
		return false, nil
	case errors.As(err, &damage):
		loop.limits.cfg.OnDamaged(damage)
		loop.limits.log.Warn("flow: a limit skips a damaged run until it is repaired", "run", run, "limit", loop.limitName, "error", err)
		needsPass, err = true, loop.limits.removeWaitingTickets(ctx, run)
	}
	if err != nil {
		return false, fmt.Errorf("flow: update the tickets of run %q: %s", run, err.Error())
	}
	return needsPass, nil
}

// removeWaitingTickets removes them from the top-level field of a damaged run, which keeps its slots. It first gives the run a
// timer, whose handler fails until the run is repaired. That shows the run as stuck, and the handler's commit restores the field.
func (s *Set) removeWaitingTickets(ctx context.Context, id string) error {
	if err := s.runStore.Nudge(ctx, id); err != nil {
		return err
	}
	op := rawbson.Op
	isDocument := op("$eq", bson.A{op("$type", "$tickets.states"), "object"})
	states := op("$objectToArray", rawbson.Cond(isDocument, "$tickets.states", op("$literal", bson.D{})))
	hasSlot := op("$ne", bson.A{"$$this.v", runformat.TicketWaiting})
	held := op("$filter", bson.D{{Key: "input", Value: states}, {Key: "cond", Value: hasSlot}})
	rest := bson.D{
		{Key: "states", Value: op("$arrayToObject", held)}, {Key: "held", Value: "$tickets.held"}, {Key: "own", Value: "$tickets.own"},
	}
	ctx, cancel := s.runStore.WithOpTimeout(ctx)
	defer cancel()
	_, err := s.runStore.Executions().UpdateOne(ctx, op("_id", id), bson.A{op("$set", op("tickets", op("$mergeObjects", bson.A{rest})))})
	return err
}
