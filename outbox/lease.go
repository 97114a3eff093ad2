package outbox

import (
	"cmp"
	"context"
	"crypto/rand"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/texts"
)

// Extend renews d's lease so that it lasts for the duration by from now, and updates d.Until. It never
// shortens a lease. An expired lease is also renewed, unless another worker has since claimed the delivery or
// another one with the same handler and key.
//
// Returns ErrLeaseLost if the token does not hold the lease. Returns ErrInvalid if d has no ID or token, by
// is not positive or exceeds one year, or ctx has an open transaction.
func (s *Store) Extend(ctx context.Context, d *Delivery, by time.Duration) error {
	ctx, err := s.holding(ctx, d)
	if err != nil {
		return err
	}
	if by <= 0 || by > maxLeaseFor {
		return invalid("by", "must be positive and at most one year")
	}
	lost, err := s.extend(ctx, []*Delivery{d}, by)
	return wrapErr("extend", cmp.Or(err, leaseLost(mapped(lost, idOf)...)))
}

// Release undoes a claim: the delivery gets its previous due time, and the attempt does not count.
//
// Returns ErrLeaseLost, and changes nothing, if the token does not hold the lease. Returns ErrInvalid if d
// has no ID or token, or ctx has an open transaction.
func (s *Store) Release(ctx context.Context, d *Delivery) error {
	return s.putBack(ctx, "release", d, released())
}

// Retry ends d's lease and reschedules the delivery to be due after the given delay, or immediately if it is
// 0. The attempt counts, and later deliveries with the same key keep waiting. cause, which may be nil, is
// stored as LastError.
//
// Returns ErrLeaseLost, and changes nothing, if the token does not hold the lease. Returns ErrInvalid if d
// has no ID or token, after is negative or exceeds one year, or ctx has an open transaction.
func (s *Store) Retry(ctx context.Context, d *Delivery, after time.Duration, cause error) error {
	return s.retry(ctx, d, after, cause)
}

// leasedByFilter matches the given deliveries that are leased with token, even if the lease has expired.
func heldBy(ids []string, token string) bson.D {
	return kv("_id", in(ids), "status", processing, "token", token)
}

// prepareLeaseWrite validates d, then checks ctx and removes its session as prepareWrite does.
func (s *Store) holding(ctx context.Context, d *Delivery) (context.Context, error) {
	if err := d.valid(); err != nil {
		return nil, at("Delivery.", err)
	}
	return s.alone(ctx)
}

// leaseByID leases a delivery that is pending, due or not, or whose lease has expired. It uses the default
// lease duration and does not count an attempt.
func (s *Store) hold(ctx context.Context, id string) (*Delivery, error) {
	if err := validDelivery("Delivery.ID", id); err != nil {
		return nil, err
	}
	ctx, err := s.alone(ctx)
	if err != nil {
		return nil, err
	}
	now, token := s.now(), rand.Text()
	free := kv("_id", id, "$or", bson.A{kv("status", pending), kv("status", processing, "due_at", kv("$lte", now))})
	matched, err := s.write(ctx, mongo.NewUpdateOneModel().SetFilter(free).
		SetUpdate(kv("$set", kv("status", processing, "token", token, "due_at", now.Add(leaseFor)))))
	if err == nil && matched == 0 {
		err = leaseLost(id)
	}
	return &Delivery{ID: id, Token: token}, err
}

// extendLeases renews leases and returns those that were lost. If a lease had expired, or may have by another
// process's clock, it also checks the lane, because a claim may have leased another delivery with the same
// handler and key. That cannot happen while a lease is unexpired.
func (s *Store) extend(ctx context.Context, ds []*Delivery, by time.Duration) (lost []*Delivery, err error) {
	now := s.now()
	until := now.Add(by).Truncate(time.Millisecond)
	byToken := make(map[string][]string)
	for _, d := range ds {
		byToken[d.Token] = append(byToken[d.Token], d.ID)
	}
	var models []mongo.WriteModel
	for token, ids := range byToken {
		models = append(models, mongo.NewUpdateManyModel().SetFilter(heldBy(ids, token)).SetUpdate(kv("$max", kv("due_at", until))))
	}
	_, writeErr := s.write(ctx, models...)
	if writeErr != nil && !isOpen(writeErr) {
		return nil, writeErr
	}
	ends, err := s.ends(ctx, mapped(ds, idOf), writeErr)
	if err != nil {
		return nil, err
	}
	var doubtful []string
	for _, d := range ds {
		if lane := ends[d.ID].lane; lane != "" && d.Until.Before(s.now().Add(by/4)) {
			doubtful = append(doubtful, lane)
		}
	}
	views, err := s.look(ctx, doubtful)
	if err != nil {
		return nil, err
	}
	var shared []mongo.WriteModel
	for _, d := range ds {
		end := ends[d.ID]
		switch v := views[end.lane]; {
		case end.token != d.Token || end.status != processing:
			lost = append(lost, d)
		case end.dueAt.Before(until) && writeErr != nil:
			err = writeErr // the lease is still held but was not extended
		case end.dueAt.Before(until):
			lost = append(lost, d)
		case v != nil && v.heldByOther(end, now):
			lost = append(lost, d)
			shared = append(shared, mongo.NewUpdateOneModel().SetFilter(heldBy([]string{d.ID}, d.Token)).
				SetUpdate(kv("$set", kv("due_at", now), "$unset", kv("token", ""))))
		default:
			d.Until, d.DueAt = end.dueAt, end.dueAt
		}
	}
	if _, sharedErr := s.write(ctx, shared...); sharedErr != nil {
		err = sharedErr
	}
	return lost, err
}

// releaseFields returns the $set fields that restore a delivery's due time and attempt count from before its
// claim.
func released() bson.D {
	return kv("due_at", availableAt(), "attempts", kv("$max", bson.A{int64(0), kv("$subtract", bson.A{"$attempts", int64(1)})}))
}

func (s *Store) retry(ctx context.Context, d *Delivery, after time.Duration, cause error, more ...bson.E) error {
	if after < 0 || after > maxLeaseFor {
		return invalid("after", "must be between 0 and one year")
	}
	now := s.now()
	due := now.Add(after).Truncate(time.Millisecond)
	set := append(kv("available_at", due, "due_at", due, "stuck_at", stuckSince(now)), more...)
	if text := texts.OfError(cause); text != "" {
		set = append(set, kv("last_error", kv("$literal", text))...)
	}
	return s.putBack(ctx, "retry", d, set)
}

func (s *Store) putBack(ctx context.Context, what string, d *Delivery, set bson.D) error {
	ctx, err := s.holding(ctx, d)
	if err != nil {
		return err
	}
	lost, err := s.putBackAll(ctx, []*Delivery{d}, set)
	return wrapErr(what, cmp.Or(err, leaseLost(mapped(lost, idOf)...)))
}

// returnAllToPending makes leased deliveries pending again, in one command, and returns those whose leases
// were lost. They keep their token until the next claim, which shows whether the write was applied if the
// reply is lost. A command-level error proves nothing: the driver may have retried a write that was applied.
func (s *Store) putBackAll(ctx context.Context, ds []*Delivery, set bson.D) (lost []*Delivery, err error) {
	matched, err := s.writePending(ctx, ds, set)
	refused := err != nil && !isOpen(err)
	if err == nil && matched == int64(len(ds)) || refused && !mongox.IsCommandError(err) {
		return nil, err
	}
	settling, cancel := withGrace(ctx, s.opTimeout, settleFor)
	defer cancel()
	ends, readErr := s.ends(settling, mapped(ds, idOf), err)
	switch {
	case readErr != nil && refused && mongox.IsCommandError(readErr):
		return nil, err // the server rejects the read too, so report the write's error
	case readErr != nil:
		return nil, unknownOutcome("return deliveries to pending", cmp.Or(err, readErr), ctx.Err())
	}
	for _, d := range ds {
		end := ends[d.ID]
		held := end.token == d.Token && end.status == processing
		switch {
		case end.token == d.Token && end.status == pending: // the write was applied, and the delivery has not been claimed since
		case held && refused:
			return nil, err
		case held && err != nil:
			return nil, unknownOutcome("return deliveries to pending", err, ctx.Err())
		default:
			lost = append(lost, d)
		}
	}
	return lost, nil
}

// writePending makes leased deliveries pending and sets the given fields, without resolving an unknown
// outcome.
func (s *Store) writePending(ctx context.Context, ds []*Delivery, set bson.D) (matched int64, err error) {
	update := bson.A{kv("$set", append(kv("status", pending), set...))}
	matched, err = s.write(ctx, mapped(ds, func(d *Delivery) mongo.WriteModel {
		return mongo.NewUpdateOneModel().SetFilter(heldBy([]string{d.ID}, d.Token)).SetUpdate(update)
	})...)
	s.front.lower(mapped(ds, func(d *Delivery) time.Time { return d.Message.NotBefore })...)
	return matched, err
}
