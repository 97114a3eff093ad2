package limits

import (
	"context"
	"errors"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file keeps one damaged run from blocking the other runs that wait for the same limit.

// handleRunUpdateError handles err, the result of changing a run's tickets. It does not pass on the error of a deleted, oversized or
// damaged run, because a retry would fail again. needsPass reports that the run no longer waits, so a new pass can assign its slot to
// another ticket.
//
// Other errors are returned without %w. Otherwise a passLoop would mistake an ErrConflict on the run for a conflict on the limit.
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
		needsPass = true
		err = loop.limits.removeWaitingTickets(ctx, run)
	}
	if err != nil {
		return false, fmt.Errorf("flow: update the tickets of run %q: %s", run, err.Error())
	}
	return needsPass, nil
}

// removeWaitingTickets removes a damaged run's waiting tickets from its indexed "tickets" field, so that passes stop choosing them. The run
// keeps the slots that it has.
//
// No pass will wake the run after that, so it could wait forever unnoticed. runStore.Nudge therefore first gives the run a due timer. The
// timer's handler fails while the run is damaged, so operators see the run as stuck. After a repair, the handler's commit restores the
// field.
func (s *Set) removeWaitingTickets(ctx context.Context, id string) error {
	if _, err := s.runStore.Nudge(ctx, id); err != nil {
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
