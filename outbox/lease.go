package outbox

import (
	"cmp"
	"context"
	"crypto/rand"
	"strconv"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/texts"
)

// Extend renews d's lease for the given duration, counted from now, and updates d.Until. It never shortens a lease. An
// expired lease is also renewed, unless another worker has since claimed this delivery or any other with the same handler
// and key.
//
// Returns ErrLeaseLost if the token does not hold the lease. Returns ErrInvalid if d has no ID or token, the duration is
// not positive or exceeds one year, or ctx has an open transaction.
func (s *Store) Extend(ctx context.Context, d *Delivery, by time.Duration) error {
	ctx, err := s.validateDeliveryAndStripSession(ctx, d)
	if err != nil {
		return err
	}
	if by <= 0 || by > maxLeaseDuration {
		return invalid("by", "must be positive and at most one year")
	}
	lost, err := s.extendLeases(ctx, []*Delivery{d}, by)
	return wrapErr("extend", cmp.Or(err, leaseLostError(mapSlice(lost, deliveryID)...)))
}

// Release undoes a claim: the delivery gets its previous due time, and the attempt does not count.
//
// Returns ErrLeaseLost, and changes nothing, if the token does not hold the lease. Returns ErrInvalid if d
// has no ID or token, or ctx has an open transaction.
func (s *Store) Release(ctx context.Context, d *Delivery) error {
	return s.returnToPending(ctx, "release", d, fieldsToUndoClaim())
}

// Retry ends d's lease and makes the delivery due again after the given delay; 0 means immediately. The
// attempt counts, and later deliveries with the same key keep waiting. The cause, which may be nil, is stored
// as LastError.
//
// Returns ErrLeaseLost, and changes nothing, if the token does not hold the lease. Returns ErrInvalid if d
// has no ID or token, the delay is negative or exceeds one year, or ctx has an open transaction.
func (s *Store) Retry(ctx context.Context, d *Delivery, after time.Duration, cause error) error {
	return s.scheduleRetry(ctx, d, after, cause)
}

// newLeaseToken returns a random token that ends with a dot and the claim time in Unix milliseconds. No other field of a
// delivery holds that time.
func newLeaseToken(claimedAt time.Time) string {
	return rand.Text() + "." + strconv.FormatInt(claimedAt.UnixMilli(), 10)
}

// claimTimeOf returns the time in a lease token, or zero if it has none, as in older deliveries.
func claimTimeOf(token string) time.Time {
	_, digits, _ := strings.Cut(token, ".")
	millis, err := strconv.ParseInt(digits, 10, 64)
	if at := time.UnixMilli(millis).UTC(); err == nil && inYearRange(at, 1) {
		return at
	}
	return time.Time{}
}

// leasedWithToken matches deliveries that are leased with token, even if the lease has expired.
func leasedWithToken(token string) bson.D { return kv("status", statusProcessing, "token", token) }

// updateLeasedDelivery applies update to d. It returns ErrLeaseLost if d's token does not hold the lease.
func (s *Store) updateLeasedDelivery(ctx context.Context, d *Delivery, update any) error {
	leases, err := s.locateLeases(ctx, d)
	if err != nil {
		return err
	}
	matched, err := s.updateDeliveries(ctx, s.updateOne(leases[0].at, leasedWithToken(d.Token), update))
	if err == nil && matched == 0 {
		return leaseLostError(d.ID)
	}
	return err
}

func (s *Store) validateDeliveryAndStripSession(ctx context.Context, d *Delivery) (context.Context, error) {
	if err := d.validate(); err != nil {
		return nil, prefixValidationField("Delivery.", err)
	}
	return s.requireNoTransaction(ctx)
}

// leaseByID leases a delivery that no worker holds: either it is pending, even if not yet due, or its lease
// has expired. It uses the default lease duration and does not count an attempt. It does not check the key's order.
func (s *Store) leaseByID(ctx context.Context, id string) (*Delivery, error) {
	if err := validateDeliveryID("Delivery.ID", id); err != nil {
		return nil, err
	}
	ctx, err := s.requireNoTransaction(ctx)
	if err != nil {
		return nil, err
	}
	refs, err := s.locateByID(ctx, []string{id}, nil)
	if err != nil {
		return nil, err
	}
	now := s.now()
	token := newLeaseToken(now)
	unleased := kv("$or", bson.A{kv("status", statusPending), kv("status", statusProcessing, "due_at", kv("$lte", now))})
	lease := kv("$set", kv("status", statusProcessing, "token", token, "due_at", now.Add(defaultLeaseDuration), outOfTurnField, true))
	for _, ref := range refs {
		if matched, err := s.updateDeliveries(ctx, s.updateOne(ref, unleased, lease)); err != nil || matched > 0 {
			return &Delivery{ID: id, Token: token, ref: ref}, err
		}
	}
	return nil, leaseLostError(id)
}

// extendLeases renews leases and returns the deliveries whose leases were lost.
func (s *Store) extendLeases(ctx context.Context, ds []*Delivery, by time.Duration) (lost []*Delivery, err error) {
	leases, err := s.locateLeases(ctx, ds...)
	if err != nil {
		return nil, err
	}
	now := s.now()
	until := now.Add(by).Truncate(time.Millisecond)
	_, writeErr := s.updateDeliveries(ctx, s.buildExtendUpdates(leases, until)...)
	if writeErr != nil && !isOutcomeUnknown(writeErr) {
		return nil, writeErr
	}
	current, err := s.rereadDeliveries(ctx, leaseRefs(leases), writeErr)
	if err != nil {
		return nil, err
	}
	// Deliveries with the same handler and key must not run at once. While this lease was expired, another worker may have
	// started another delivery of the same queue. Read the queue to find out, and treat this lease as lost if so. Also check
	// leases that are about to expire, because the other worker's clock may be ahead.
	var keyQueuesToCheck []string
	for _, d := range ds {
		if keyQueue := current[d.ID].keyQueueName; keyQueue != "" && d.Until.Before(s.now().Add(by/4)) {
			keyQueuesToCheck = append(keyQueuesToCheck, keyQueue)
		}
	}
	snapshots, err := s.readKeyQueues(ctx, keyQueuesToCheck)
	if err != nil {
		return nil, err
	}
	var revocations []mongo.WriteModel
	for _, d := range ds {
		doc := current[d.ID]
		switch v := snapshots[doc.keyQueueName]; {
		case doc.leaseToken != d.Token || doc.status != statusProcessing:
			lost = append(lost, d)
		case doc.dueAt.Before(until) && writeErr != nil:
			err = writeErr // the lease is still held but was not extended
		case doc.dueAt.Before(until):
			lost = append(lost, d)
		case v != nil && v.hasCompetingLease(doc, now):
			lost = append(lost, d)
			revocations = append(revocations, s.updateOne(doc.ref, leasedWithToken(d.Token), kv("$set", kv("due_at", now), "$unset", kv("token", ""))))
		default:
			d.Until = doc.dueAt
			d.DueAt = doc.dueAt
		}
	}
	if _, revokeErr := s.updateDeliveries(ctx, revocations...); revokeErr != nil {
		err = revokeErr
	}
	return lost, err
}

func (s *Store) buildExtendUpdates(leases []heldLease, until time.Time) (models []mongo.WriteModel) {
	byToken := make(map[string][]deliveryRef)
	for _, l := range leases {
		byToken[l.Token] = append(byToken[l.Token], l.at)
	}
	for token, refs := range byToken {
		models = append(models, s.updateEach(refs, leasedWithToken(token), kv("$max", kv("due_at", until)))...)
	}
	return models
}

// fieldsToUndoClaim returns the $set fields that restore the due time and attempt count from before the claim.
func fieldsToUndoClaim() bson.D {
	return kv("due_at", availableAtExpr(), "attempts", kv("$max", bson.A{int64(0), kv("$subtract", bson.A{"$attempts", int64(1)})}))
}

func (s *Store) scheduleRetry(ctx context.Context, d *Delivery, after time.Duration, cause error, extraFields ...bson.E) error {
	if after < 0 || after > maxLeaseDuration {
		return invalid("after", "must be between 0 and one year")
	}
	now := s.now()
	due := now.Add(after).Truncate(time.Millisecond)
	set := append(kv("available_at", due, "due_at", due, "stuck_at", stuckAtExpr(now)), extraFields...)
	if text := texts.ErrorText(cause); text != "" {
		set = append(set, kv("last_error", kv("$literal", text))...)
	}
	return s.returnToPending(ctx, "retry", d, set)
}

func (s *Store) returnToPending(ctx context.Context, op string, d *Delivery, set bson.D) error {
	ctx, err := s.validateDeliveryAndStripSession(ctx, d)
	if err != nil {
		return err
	}
	lost, err := s.returnAllToPending(ctx, []*Delivery{d}, set)
	return wrapErr(op, cmp.Or(err, leaseLostError(mapSlice(lost, deliveryID)...)))
}

// returnAllToPending makes leased deliveries pending again, in one command, and returns those whose leases
// were lost.
func (s *Store) returnAllToPending(ctx context.Context, ds []*Delivery, set bson.D) (lost []*Delivery, err error) {
	leases, err := s.locateLeases(ctx, ds...)
	if err != nil {
		return nil, err
	}
	matched, err := s.writePendingStatus(ctx, leases, set)
	rejected := err != nil && !isOutcomeUnknown(err)
	if err == nil && matched == int64(len(ds)) || rejected && !mongox.IsCommandError(err) {
		return nil, err
	}
	// Read the deliveries back to learn whether the write was applied. Even an error from the server does not
	// prove that it failed: the driver may have sent the write twice, and the first may have succeeded.
	resolveCtx, cancel := withGracePeriod(ctx, s.opTimeout, unconfirmedWriteCheckTimeout)
	defer cancel()
	current, readErr := s.rereadDeliveries(resolveCtx, leaseRefs(leases), err)
	switch {
	case readErr != nil && rejected && mongox.IsCommandError(readErr):
		return nil, err // the server rejected both the status update and the read that checks it; report the update's error
	case readErr != nil:
		return nil, unknownOutcomeError("return deliveries to pending", cmp.Or(err, readErr), ctx.Err())
	}
	for _, d := range ds {
		doc := current[d.ID]
		held := doc.leaseToken == d.Token && doc.status == statusProcessing
		switch {
		// The write was applied, and the delivery has not been claimed since.
		case doc.leaseToken == d.Token && doc.status == statusPending:
		case held && rejected:
			return nil, err
		case held && err != nil:
			return nil, unknownOutcomeError("return deliveries to pending", err, ctx.Err())
		default:
			lost = append(lost, d)
		}
	}
	return lost, nil
}

// writePendingStatus makes leased deliveries pending and writes the fields in set. After an error, it does
// not check whether the write was applied.
func (s *Store) writePendingStatus(ctx context.Context, leases []heldLease, set bson.D) (matched int64, err error) {
	update := bson.A{kv("$set", append(kv("status", statusPending), set...))}
	matched, err = s.updateDeliveries(ctx, mapSlice(leases, func(l heldLease) mongo.WriteModel {
		return s.updateOne(l.at, leasedWithToken(l.Token), update)
	})...)
	s.claimScans.lowerScanStartToInclude(mapSlice(leases, func(l heldLease) time.Time { return l.Message.NotBefore })...)
	return matched, err
}
