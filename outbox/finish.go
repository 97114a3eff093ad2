package outbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/texts"
	"github.com/execstore/mongostore/internal/wait"
)

// Complete marks deliveries as successfully handled, which makes the next delivery of each key claimable. An
// expired lease is accepted unless another worker has claimed the delivery.
//
// If ctx has an open transaction, Complete joins it, so that the completion commits together with the
// handler's writes. A delivery that was completed before that transaction counts as a lost lease, so those
// writes commit only once.
//
// Returns a *LeaseLostError listing the deliveries whose leases were lost. Outside a transaction, the other
// deliveries are still completed; inside one, return the error to abort it. Returns ErrInvalid if a delivery
// has no ID or token, and ErrOutsideTransaction if ctx has a session without an open transaction. Returns
// ErrUnknownOutcome if the write could not be confirmed; call Complete again with the same deliveries.
func (s *Store) Complete(ctx context.Context, ds ...*Delivery) error {
	fs := make([]finishOp, 0, len(ds))
	for i, d := range ds {
		if err := d.validate(); err != nil {
			return prefixField(fmt.Sprintf("Delivery[%d].", i), err)
		}
		fs = append(fs, finishOp{delivery: d, status: statusCompleted})
	}
	if err := s.requireValidClock(); err != nil {
		return err
	}
	defer s.lockSession(ctx)()
	inTxn, err := s.inTransaction(ctx)
	switch {
	case err != nil || len(fs) == 0:
		return err
	case inTxn:
		return wrapErr("complete", s.completeInTxn(ctx, fs))
	}
	var lost []string
	for chunk := range slices.Chunk(fs, maxDeliveriesPerCommand) {
		var lostErr *mongostore.LeaseLostError
		if err := s.finish(ctx, chunk); errors.As(err, &lostErr) {
			lost = append(lost, lostErr.IDs...)
		} else if err != nil {
			return wrapErr("complete", err)
		}
	}
	return leaseLostError(lost...)
}

// Bury makes a delivery a dead letter, which no longer blocks its key and is kept until Requeue, Discard or
// Purge. cause, which may be nil, is stored as LastError. A delivery without a token, as returned by List or
// Stuck, can be buried if it is pending or its lease has expired.
//
// Returns ErrLeaseLost, and changes nothing, if the token does not hold the lease, or if d has no token and
// cannot be buried without one. Returns ErrInvalid if d has no ID or ctx has an open transaction, and
// ErrUnknownOutcome as Complete does.
func (s *Store) Bury(ctx context.Context, d *Delivery, cause error) error {
	if d != nil && d.Token == "" {
		return s.buryUnleased(ctx, d.ID, cause)
	}
	ctx, err := s.prepareLeaseWrite(ctx, d)
	if err != nil {
		return err
	}
	return wrapErr("bury", s.finish(ctx, []finishOp{{delivery: d, status: statusDead, cause: texts.ErrorText(cause)}}))
}

// buryUnleased leases and dead-letters a delivery that no worker holds, then wakes its handler.
func (s *Store) buryUnleased(ctx context.Context, id string, cause error) error {
	d, err := s.leaseByID(ctx, id)
	if err != nil {
		return wrapErr("bury", err)
	}
	err = s.Bury(ctx, d, cause)
	handler, _, _ := strings.Cut(id, ":")
	s.wakeHandlers(map[string]bool{handler: true}, s.now())
	return err
}

// finishOp is a request to complete or dead-letter one delivery.
type finishOp struct {
	delivery *Delivery
	status   string // completed or dead
	cause    string
}

const (
	resolveTimeout          = 2 * time.Second // how long a call resends a write, and keeps resolving its outcome after ctx is done
	maxDeliveriesPerCommand = 1000
)

// finish completes or dead-letters deliveries and promotes their successors, in one command. The promotions
// come first in case the server crashes in between: an early promotion is harmless, whereas a missed one
// stalls the key until a repair.
func (s *Store) finish(ctx context.Context, fs []finishOp) error {
	if err := s.loadSuccessors(ctx, fs); err != nil {
		return err
	}
	defer s.lowerMarksForSuccessors(fs) // even after an error, because the write may have been applied
	remaining, lost := fs, []string(nil)
	for try, began := 0, time.Now(); len(remaining) > 0; try++ {
		next := successorIDs(remaining)
		matched, err := s.updateDeliveries(ctx, append(promoteUpdates(next), s.finishUpdates(remaining)...)...)
		switch {
		case try > 0 && mongox.IsNotSent(err): // an earlier try was sent, and its outcome is still unknown
			return unknownOutcomeError("finish deliveries", err, ctx.Err())
		case err != nil && !isOutcomeUnknown(err):
			return err
		case err == nil && matched == int64(len(remaining)+len(next)):
			remaining = nil
			continue
		}
		resolveCtx, cancel := withGrace(ctx, s.opTimeout, resolveTimeout)
		stillLeased, newlyLost, readErr := s.resolveFinish(resolveCtx, remaining, err)
		cancel()
		if readErr != nil {
			return unknownOutcomeError("finish deliveries", errors.Join(err, readErr), ctx.Err())
		}
		remaining, lost = stillLeased, append(lost, newlyLost...)
		if len(remaining) > 0 && (try > 0 && time.Since(began) > resolveTimeout || !wait.For(ctx, conflictBackoff(try))) {
			return unknownOutcomeError("finish deliveries", cmp.Or(err, errors.New("update did not match deliveries that are still leased")), ctx.Err())
		}
	}
	s.promoteLateArrivals(ctx, fs)
	return leaseLostError(lost...)
}

// loadSuccessors looks up the lane and next waiting delivery of each Delivery that did not come from Claim.
func (s *Store) loadSuccessors(ctx context.Context, fs []finishOp) error {
	unknown := slices.DeleteFunc(slices.Clone(fs), func(f finishOp) bool { return f.delivery.laneLoaded })
	if len(unknown) == 0 {
		return nil
	}
	docs, err := s.findIn(ctx, s.deliveries, "_id", mapSlice(unknown, finishOp.id), options.Find().SetProjection(kv("active_lane", 1)))
	if err != nil {
		return err
	}
	lanes := make(map[string]string, len(docs))
	for _, doc := range docs {
		if lane := asString(doc.Lookup("active_lane")); lane != "" {
			lanes[asString(doc.Lookup("_id"))] = lane
		}
	}
	views, err := s.readLanes(ctx, slices.Collect(maps.Values(lanes)))
	if err != nil {
		return err
	}
	for _, f := range unknown {
		f.delivery.laneLoaded, f.delivery.lane = true, lanes[f.delivery.ID]
		if v := views[f.delivery.lane]; v != nil {
			f.delivery.nextID, f.delivery.nextDue = v.nextID, v.nextDue
		}
	}
	return nil
}

func (f finishOp) id() string { return f.delivery.ID }

func successorIDs(fs []finishOp) (ids []string) {
	for _, f := range fs {
		if f.delivery.nextID != "" {
			ids = append(ids, f.delivery.nextID)
		}
	}
	return ids
}

// lowerMarksForSuccessors makes claims scan far enough back to see the successors that fs promoted.
func (s *Store) lowerMarksForSuccessors(fs []finishOp) {
	for _, f := range fs {
		if f.delivery.nextID != "" {
			s.scans.lowerMarks(f.delivery.nextDue)
		}
	}
}

// finishUpdates returns the updates that finish fs, grouped by lease token, status and cause.
func (s *Store) finishUpdates(fs []finishOp) (models []mongo.WriteModel) {
	type kind struct{ token, status, cause string }
	groups := make(map[kind][]string)
	for _, f := range fs {
		k := kind{f.delivery.Token, f.status, f.cause}
		groups[k] = append(groups[k], f.delivery.ID)
	}
	for k, ids := range groups {
		set := kv("status", k.status, "finished_at", s.now()) // keep the token, which identifies this write if the reply is lost
		if k.cause != "" {
			set = append(set, kv("last_error", k.cause)...)
		}
		for _, chunk := range splitNames(ids) {
			models = append(models, mongo.NewUpdateManyModel().SetFilter(leasedByFilter(chunk, k.token)).
				SetUpdate(kv("$set", set, "$unset", kv("due_at", "", "active_lane", "", "stuck_at", ""))))
		}
	}
	return models
}

// resolveFinish reads deliveries back after a finishing write that returned writeErr. It returns those that
// are still leased and need the write again, and the IDs of those lost to another worker.
func (s *Store) resolveFinish(ctx context.Context, fs []finishOp, writeErr error) (stillLeased []finishOp, lost []string, err error) {
	current, err := s.readBack(ctx, mapSlice(fs, finishOp.id), writeErr)
	for _, f := range fs {
		switch doc := current[f.delivery.ID]; {
		case doc.token == f.delivery.Token && doc.status == f.status:
		case doc.token == f.delivery.Token && doc.status == statusProcessing:
			stillLeased = append(stillLeased, f)
		default:
			lost = append(lost, f.delivery.ID)
		}
	}
	return stillLeased, lost, err
}

// promoteLateArrivals rechecks lanes with no known successor, in case one was appended since the claim.
func (s *Store) promoteLateArrivals(ctx context.Context, fs []finishOp) {
	lanes := make(map[string]bool)
	for _, f := range fs {
		if f.delivery.lane != "" && f.delivery.nextID == "" {
			lanes[f.delivery.lane] = true
		}
	}
	ctx, cancel := withCleanupGrace(ctx) // the deliveries are finished, so a cancellation must not stall their successors
	defer cancel()
	if err := s.promoteHeads(ctx, mapKeys(lanes)); err != nil {
		s.cfg.Logger.Warn("outbox: failed to schedule the next deliveries after finishing; the periodic repair will retry", "lanes", len(lanes), "error", err)
	}
}

// completeInTxn completes deliveries in the caller's transaction. It first promotes their successors outside
// the transaction; if the transaction aborts, a claim demotes them again.
func (s *Store) completeInTxn(ctx context.Context, fs []finishOp) error {
	if err := s.loadSuccessors(withoutSession(ctx), fs); err != nil {
		return err
	}
	_, err := s.updateDeliveries(withoutSession(ctx), promoteUpdates(successorIDs(fs))...)
	s.lowerMarksForSuccessors(fs)
	if err != nil {
		return err
	}
	matched, err := s.updateDeliveries(ctx, s.finishUpdates(fs)...)
	if err != nil {
		return err
	}
	if matched < int64(len(fs)) {
		if err := s.requireCompletedInTxn(ctx, fs); err != nil {
			return err
		}
	}
	if txn := txnAttemptFrom(ctx, s); txn != nil {
		for _, f := range fs {
			txn.handlersToWake[f.delivery.Handler] = true
			if f.delivery.lane != "" { // even if the successor was promoted: a claim may demote it before the commit
				txn.completedLanes[f.delivery.lane] = true
			}
		}
	}
	return nil
}

// requireCompletedInTxn returns a *LeaseLostError listing the deliveries that the transaction in ctx did not
// complete. That includes any that an earlier transaction completed with the same token, because this one
// would commit the handler's writes a second time.
func (s *Store) requireCompletedInTxn(ctx context.Context, fs []finishOp) error {
	ids := mapSlice(fs, finishOp.id)
	inside, err := s.readBack(ctx, ids, nil)
	if err != nil {
		return err
	}
	committed, err := s.readBack(withoutSession(ctx), ids, nil)
	if err != nil {
		return err
	}
	var lost []string
	for _, f := range fs {
		if own := inside[f.delivery.ID]; own.token != f.delivery.Token || own.status != statusCompleted || committed[f.delivery.ID].status == statusCompleted {
			lost = append(lost, f.delivery.ID)
		}
	}
	return leaseLostError(lost...)
}

// buryDamaged dead-letters a delivery whose document is damaged, without leasing it.
func (s *Store) buryDamaged(ctx context.Context, d storedDelivery) error {
	s.cfg.Logger.Error("outbox: dead-lettering malformed delivery", "delivery", d.rawID.String(), "reason", d.damageReason)
	_, err := s.updateDeliveries(ctx, mongo.NewUpdateOneModel().
		SetFilter(kv("_id", d.rawID, "due_at", kv("$lte", s.now()))).
		SetUpdate(kv(
			"$set", kv("status", statusDead, "finished_at", s.now(), "last_error", "damaged: "+d.damageReason),
			"$unset", kv("due_at", "", "active_lane", "", "waiting_lane", "", "suspect_since", "", "stuck_at", ""),
		)))
	if err != nil {
		return err
	}
	return s.promoteHeads(ctx, []string{d.lane, laneName(d.handler, d.key)}) // either active_lane or handler and key may be the damaged part
}
