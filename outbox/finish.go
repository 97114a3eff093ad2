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

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/texts"
)

// Complete marks deliveries as successfully handled, which makes the next delivery of each key claimable. An
// expired lease is accepted unless another worker has claimed the delivery.
//
// If ctx has an open transaction, Complete joins it, so that the completion commits together with the handler's writes. If
// the delivery was completed before that transaction, Complete reports a lost lease, so that those writes do not commit
// twice.
//
// Returns a *LeaseLostError listing the deliveries whose leases were lost. Outside a transaction, the other
// deliveries are still completed; inside one, return the error to abort it. Returns ErrInvalid if a delivery
// has no ID or token, and ErrOutsideTransaction if ctx has a session without an open transaction. Returns
// ErrUnknownOutcome if the write could not be confirmed; call Complete again with the same deliveries.
func (s *Store) Complete(ctx context.Context, ds ...*Delivery) error {
	requests := make([]finishRequest, 0, len(ds))
	for i, d := range ds {
		if err := d.validate(); err != nil {
			return prefixValidationField(fmt.Sprintf("Delivery[%d].", i), err)
		}
		requests = append(requests, finishRequest{delivery: d, finalStatus: statusCompleted})
	}
	if err := s.requireValidClock(); err != nil {
		return err
	}
	defer s.lockSession(ctx)()
	inTxn, err := s.inTransaction(ctx)
	switch {
	case err != nil || len(requests) == 0:
		return err
	case inTxn:
		return wrapErr("complete", s.completeInTxn(ctx, requests))
	}
	var lost []string
	for chunk := range slices.Chunk(requests, maxDeliveriesPerCommand) {
		err := s.finishDeliveries(ctx, chunk)
		lostErr, isLost := errors.AsType[*mongostore.LeaseLostError](err)
		if isLost {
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
// is neither pending nor under an expired lease. Returns ErrInvalid if d has no ID or ctx has an open
// transaction. Returns ErrUnknownOutcome if the write could not be confirmed.
func (s *Store) Bury(ctx context.Context, d *Delivery, cause error) error {
	if d != nil && d.Token == "" {
		return s.deadLetterUnleasedDelivery(ctx, d.ID, cause)
	}
	ctx, err := s.validateDeliveryAndStripSession(ctx, d)
	if err != nil {
		return err
	}
	return wrapErr("bury", s.finishDeliveries(ctx, []finishRequest{{delivery: d, finalStatus: statusDead, errorText: texts.ErrorText(cause)}}))
}

// deadLetterUnleasedDelivery implements Bury for a delivery that no worker holds, by leasing the delivery first.
func (s *Store) deadLetterUnleasedDelivery(ctx context.Context, id string, cause error) error {
	d, err := s.leaseByID(ctx, id)
	if err != nil {
		return wrapErr("bury", err)
	}
	err = s.Bury(ctx, d, cause)
	handler, _, _ := strings.Cut(id, ":")
	s.wakeHandlers(map[string]bool{handler: true}, s.now())
	return err
}

type finishRequest struct {
	delivery    *Delivery
	finalStatus string // statusCompleted or statusDead
	errorText   string
	isExhausted bool        // the delivery has no attempts left, so the handler was not called and the claim does not count
	ref         deliveryRef // set by prepareFinishRequests
}

const (
	// unconfirmedWriteCheckTimeout applies after a write whose outcome is unknown. It limits the time spent resending the
	// write. It also limits the time spent checking the outcome once ctx is done.
	unconfirmedWriteCheckTimeout = 2 * time.Second
	maxDeliveriesPerCommand      = 1000
)

// finishDeliveries completes or dead-letters deliveries. It also makes the next delivery of each handler and key claimable.
func (s *Store) finishDeliveries(ctx context.Context, requests []finishRequest) error {
	if err := s.prepareFinishRequests(ctx, requests); err != nil {
		return err
	}
	defer s.makeClaimsSeeUnblockedDeliveries(requests) // even after an error, because the write may have been applied
	remaining := requests
	lost := []string(nil)
	var backoff mongox.Backoff
	var retrier mongox.Retrier
	wasCutShort := false
	began := time.Now()
	for try := 0; len(remaining) > 0; try++ {
		next := successorRefs(remaining)
		// Unblock each key's next delivery before finishing the current one. In the other order, a server crash between the two
		// updates would leave the next delivery waiting with nothing to unblock it. The next delivery cannot run early, because a
		// claim checks that its predecessor has finished.
		var matched int64
		isCutShort, err := retrier.Try(ctx, func(ctx context.Context) (err error) {
			matched, err = s.updateDeliveriesInSteps(ctx, s.waitingToPendingUpdates(next), s.buildFinishUpdates(remaining))
			return err
		})
		switch {
		case isCutShort && ctx.Err() == nil: // the command timed out; a resend is safe, because its filter checks the lease token
			wasCutShort = true
			continue
		// This try has failed, but an earlier try may have been applied.
		case try > 0 && mongox.IsNotSent(err), wasCutShort && err != nil && !isOutcomeUnknown(err):
			return unknownOutcomeError("finish deliveries", err, ctx.Err())
		case err != nil && !isOutcomeUnknown(err):
			return err
		case err == nil && matched == int64(len(remaining)+len(next)):
			remaining = nil
			continue
		}
		resolveCtx, cancel := withGracePeriod(ctx, s.opTimeout, unconfirmedWriteCheckTimeout)
		stillLeased, newlyLost, readErr := s.findStillLeasedOrLostDeliveries(resolveCtx, remaining, err)
		cancel()
		if readErr != nil {
			return unknownOutcomeError("finish deliveries", errors.Join(readErr, err), ctx.Err())
		}
		remaining = stillLeased
		lost = append(lost, newlyLost...)
		isOverdue := try > 0 && time.Since(began) > unconfirmedWriteCheckTimeout
		if len(remaining) > 0 && (isOverdue || !backoff.Wait(ctx, err, conflictBackoff(try))) {
			return unknownOutcomeError("finish deliveries", cmp.Or(err, errors.New("timed out recording the result of deliveries; any that remain unfinished are delivered again after their leases expire")), ctx.Err())
		}
	}
	s.unblockDeliveriesAppendedSinceClaim(ctx, requests)
	return leaseLostError(lost...)
}

func (s *Store) prepareFinishRequests(ctx context.Context, requests []finishRequest) error {
	leases, err := s.locateLeases(ctx, mapSlice(requests, func(f finishRequest) *Delivery { return f.delivery })...)
	if err != nil {
		return err
	}
	for i, l := range leases {
		requests[i].ref = l.at
	}
	return s.loadNextDeliveriesOfSameKey(ctx, requests)
}

// loadNextDeliveriesOfSameKey sets each delivery's successor: the first waiting delivery with the same handler and key.
// It skips deliveries whose successor is already loaded.
func (s *Store) loadNextDeliveriesOfSameKey(ctx context.Context, requests []finishRequest) error {
	unknown := slices.DeleteFunc(slices.Clone(requests), func(f finishRequest) bool { return f.delivery.successorLoaded })
	if len(unknown) == 0 {
		return nil
	}
	docs, err := s.findByRefs(ctx, s.deliveries, finishRefs(unknown), kv("active_lane", 1, shardKeyField, 1))
	if err != nil {
		return err
	}
	keyQueues := make(map[string]string, len(docs))
	for _, doc := range docs {
		if keyQueue := rawbson.String(doc.Lookup("active_lane")); keyQueue != "" {
			keyQueues[rawbson.String(doc.Lookup("_id"))] = keyQueue
		}
	}
	snapshots, err := s.readKeyQueues(ctx, slices.Collect(maps.Values(keyQueues)))
	if err != nil {
		return err
	}
	for _, f := range unknown {
		f.delivery.successorLoaded = true
		f.delivery.keyQueueName = keyQueues[f.delivery.ID]
		if v := snapshots[f.delivery.keyQueueName]; v != nil {
			f.delivery.successorID = v.firstWaitingID
			f.delivery.nextInKeyQueueDueAt = v.firstWaitingDueAt
		}
	}
	return nil
}

func finishRefs(requests []finishRequest) []deliveryRef {
	return mapSlice(requests, func(f finishRequest) deliveryRef { return f.ref })
}

func successorRefs(requests []finishRequest) (refs []deliveryRef) {
	for _, f := range requests {
		if f.delivery.successorID != "" {
			refs = append(refs, refInKeyQueue(f.delivery.successorID, f.delivery.keyQueueName))
		}
	}
	return refs
}

// makeClaimsSeeUnblockedDeliveries lowers the due time from which claims scan. A delivery that was waiting behind a
// finished one keeps its old due time, so a scan that starts at a later time would miss it.
func (s *Store) makeClaimsSeeUnblockedDeliveries(requests []finishRequest) {
	for _, f := range requests {
		if f.delivery.successorID != "" {
			s.claimScans.lowerScanStartToInclude(f.delivery.nextInKeyQueueDueAt)
		}
	}
}

// buildFinishUpdates returns the updates that complete or dead-letter deliveries, grouped by token,
// status and cause.
func (s *Store) buildFinishUpdates(requests []finishRequest) (models []mongo.WriteModel) {
	type kind struct {
		token, status, cause string
		isExhausted          bool
	}
	groups := make(map[kind][]deliveryRef)
	for _, f := range requests {
		k := kind{f.delivery.Token, f.finalStatus, f.errorText, f.isExhausted}
		groups[k] = append(groups[k], f.ref)
	}
	for k, refs := range groups {
		// The lease token stays in the document, so that this worker can recognize its write if the reply is lost.
		set := kv("status", k.status, "finished_at", s.now())
		if k.cause != "" {
			set = append(set, kv("last_error", k.cause)...)
		}
		update := kv("$set", set, "$unset", kv("due_at", "", "active_lane", "", "stuck_at", ""))
		if k.isExhausted {
			update = append(update, kv("$inc", kv("attempts", int64(-1)))...)
		}
		models = append(models, s.updateEach(refs, leasedWithToken(k.token), update)...)
	}
	return models
}

// findStillLeasedOrLostDeliveries rereads deliveries after the write to finish them returned writeErr. It returns those
// that are still leased and need the write again, and the IDs of those lost to another worker.
func (s *Store) findStillLeasedOrLostDeliveries(ctx context.Context, requests []finishRequest, writeErr error) (stillLeased []finishRequest, lost []string, err error) {
	current, err := s.rereadDeliveries(ctx, finishRefs(requests), writeErr)
	for _, f := range requests {
		switch doc := current[f.delivery.ID]; {
		case doc.leaseToken == f.delivery.Token && doc.status == f.finalStatus:
		case doc.leaseToken == f.delivery.Token && doc.status == statusProcessing:
			stillLeased = append(stillLeased, f)
		default:
			lost = append(lost, f.delivery.ID)
		}
	}
	return stillLeased, lost, err
}

// unblockDeliveriesAppendedSinceClaim unblocks deliveries that were published while a handler was running for the same key.
// The write that finishes a delivery unblocks only the successor that the claim saw, so a newer one would be left waiting.
func (s *Store) unblockDeliveriesAppendedSinceClaim(ctx context.Context, requests []finishRequest) {
	keyQueues := make(map[string]bool)
	for _, f := range requests {
		if f.delivery.keyQueueName != "" && f.delivery.successorID == "" {
			keyQueues[f.delivery.keyQueueName] = true
		}
	}
	ctx, cancel := s.withCleanupGracePeriod(ctx) // run even if ctx is canceled, or the next deliveries would be left waiting
	defer cancel()
	if err := s.unblockStalledKeyQueues(ctx, mapKeys(keyQueues)); err != nil {
		s.cfg.Logger.Warn("outbox: failed to schedule the next deliveries after finishing; the periodic repair will retry", "lanes", len(keyQueues), "error", err)
	}
}

// completeInTxn completes deliveries in the caller's transaction. It first makes the next delivery of each
// key claimable, outside the transaction. That is safe even if the transaction aborts: a claim that picks up
// a delivery with an unfinished one ahead of it puts the delivery back without running it.
func (s *Store) completeInTxn(ctx context.Context, requests []finishRequest) error {
	err := mongox.Retry(withoutSession(ctx), func(ctx context.Context) error {
		if err := s.prepareFinishRequests(ctx, requests); err != nil {
			return err
		}
		_, err := s.updateDeliveries(ctx, s.waitingToPendingUpdates(successorRefs(requests))...)
		return err
	})
	s.makeClaimsSeeUnblockedDeliveries(requests)
	if err != nil {
		return err
	}
	matched, err := s.updateDeliveries(ctx, s.buildFinishUpdates(requests)...)
	if err != nil {
		return err
	}
	if matched < int64(len(requests)) {
		if err := s.requireCompletedInTxn(ctx, requests); err != nil {
			return err
		}
	}
	if txn := txnAttemptFromContext(ctx, s); txn != nil {
		for _, f := range requests {
			txn.handlersToWakeAfterCommit[f.delivery.Handler] = true
			// Record the queue, so that its next delivery is unblocked again after the commit. Other workers see that delivery as
			// pending at once, but see this completion only after the commit. A claim in between would find an unfinished
			// predecessor, and set the next delivery back to waiting.
			if f.delivery.keyQueueName != "" {
				txn.keyQueuesWithCompletedDelivery[f.delivery.keyQueueName] = true
			}
		}
	}
	return nil
}

// requireCompletedInTxn returns a *LeaseLostError listing the deliveries that the transaction in ctx did not
// complete. The list includes deliveries that were completed before the transaction, even if they have been
// purged since, so that their handler's writes do not commit twice.
func (s *Store) requireCompletedInTxn(ctx context.Context, requests []finishRequest) error {
	refs := finishRefs(requests)
	inside, err := s.rereadDeliveries(ctx, refs, nil)
	if err != nil {
		return err
	}
	committed, err := s.rereadDeliveries(withoutSession(ctx), refs, nil)
	if err != nil {
		return err
	}
	var lost []string
	for _, f := range requests {
		has := func(d storedDelivery, status string) bool {
			return d.leaseToken == f.delivery.Token && d.status == status
		}
		if !has(inside[f.delivery.ID], statusCompleted) || !has(committed[f.delivery.ID], statusProcessing) {
			lost = append(lost, f.delivery.ID)
		}
	}
	return leaseLostError(lost...)
}

// deadLetterMalformed dead-letters a delivery whose document is damaged, without leasing it.
func (s *Store) deadLetterMalformed(ctx context.Context, d storedDelivery) error {
	s.cfg.Logger.Error("outbox: dead-lettering malformed delivery", "delivery", d.rawID.String(), "reason", d.malformedReason)
	_, err := s.updateDeliveries(ctx, mongo.NewUpdateOneModel().
		SetFilter(s.filterByID(d.rawID, d.ref, kv("due_at", kv("$lte", s.now())))).SetHint(s.routing().IDHint()).
		SetUpdate(kv(
			"$set", kv("status", statusDead, "finished_at", s.now(), "last_error", "damaged: "+d.malformedReason, outOfTurnField, true),
			"$unset", kv("due_at", "", "active_lane", "", "waiting_lane", "", "suspect_since", "", "stuck_at", ""),
		)))
	if err != nil {
		return err
	}
	// Unblock the key's next delivery. Use both the stored queue name and one built from handler and key, because either may
	// be damaged.
	return s.unblockStalledKeyQueues(ctx, []string{d.keyQueueName, keyQueueName(d.handlerID, d.orderingKey)})
}
