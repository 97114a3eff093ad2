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

// Extend lets a delivery's lease last for the given time from now on, and sets d.Until. It never
// shortens a lease. One that has run out is extended too, unless somebody took the delivery,
// or another one of its handler and key, meanwhile.
// Returns ErrLeaseLost if the token does not hold it; ErrInvalid if d has no id or no
// token, by is not positive or above a year, or ctx has an open transaction.
func (s *Store) Extend(ctx context.Context, d *Delivery, by time.Duration) error {
	ctx, err := s.holding(ctx, d)
	if err != nil {
		return err
	}
	if by <= 0 || by > maxLeaseFor {
		return invalid("by", "is not between 0 and a year")
	}
	lost, err := s.extend(ctx, []*Delivery{d}, by)
	return wrapErr("extend", cmp.Or(err, leaseLost(mapped(lost, idOf)...)))
}

// Release gives a delivery back as if it had never been claimed: it is due as before, and the
// attempt does not count.
// Returns ErrLeaseLost, and nothing is changed, if its token does not hold it; ErrInvalid
// if it has no id or no token, or ctx has an open transaction.
func (s *Store) Release(ctx context.Context, d *Delivery) error {
	return s.putBack(ctx, "release", d, released())
}

// Retry gives a delivery back, to be due after a while. Later ones of its key wait for it. With
// 0 it is due at once. The attempt counts. cause, which may be nil, is kept as its LastError.
// Other libraries call this reschedule.
// Returns ErrLeaseLost, and nothing is changed, if its token does not hold it; ErrInvalid
// if it has no id or no token, after is negative or above a year, or ctx has an open
// transaction.
func (s *Store) Retry(ctx context.Context, d *Delivery, after time.Duration, cause error) error {
	return s.retry(ctx, d, after, cause)
}

// heldBy finds those of ids that are under a lease with that token, also where it has run out.
func heldBy(ids []string, token string) bson.D {
	return kv("_id", in(ids), "status", processing, "token", token)
}

// holding checks d, and ctx as alone does.
func (s *Store) holding(ctx context.Context, d *Delivery) (context.Context, error) {
	if err := d.valid(); err != nil {
		return nil, at("Delivery.", err)
	}
	return s.alone(ctx)
}

// hold leases a delivery whose turn it is, due or not, for as long as a claim does by default. The attempt
// does not count.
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

// extend renews leases. Where one had run out, or by the clock of another process could have,
// it looks at the lane too, because a claim may have given the turn to another delivery. As
// long as a lease lasts, no claim keeps another one of its lane.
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
			err = writeErr // it is held still, but no longer than before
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

// released sets what a delivery was before it was claimed.
func released() bson.D {
	return kv("due_at", availableAt(), "attempts", kv("$max", bson.A{int64(0), kv("$subtract", bson.A{"$attempts", int64(1)})}))
}

func (s *Store) retry(ctx context.Context, d *Delivery, after time.Duration, cause error, more ...bson.E) error {
	if after < 0 || after > maxLeaseFor {
		return invalid("after", "is not between 0 and a year")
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

// putBackAll makes deliveries pending again, in one command, and tells which were not held.
// What waits behind them goes on waiting. They keep their token until the next claim, which
// tells after a lost reply whether the write has landed. A refusal of the whole command
// proves nothing: the driver may have sent the write twice, and only the second was refused.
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
		return nil, err // the server refuses the question too
	case readErr != nil:
		return nil, unknownOutcome("give back deliveries", cmp.Or(err, readErr), ctx.Err())
	}
	for _, d := range ds {
		end := ends[d.ID]
		held := end.token == d.Token && end.status == processing
		switch {
		case end.token == d.Token && end.status == pending: // it has landed, and nobody has claimed the delivery since
		case held && refused:
			return nil, err
		case held && err != nil:
			return nil, unknownOutcome("give back deliveries", err, ctx.Err())
		default:
			lost = append(lost, d)
		}
	}
	return lost, nil
}

// writePending is the write of putBackAll, without resolving an unknown outcome.
func (s *Store) writePending(ctx context.Context, ds []*Delivery, set bson.D) (matched int64, err error) {
	update := bson.A{kv("$set", append(kv("status", pending), set...))}
	matched, err = s.write(ctx, mapped(ds, func(d *Delivery) mongo.WriteModel {
		return mongo.NewUpdateOneModel().SetFilter(heldBy([]string{d.ID}, d.Token)).SetUpdate(update)
	})...)
	s.front.lower(mapped(ds, func(d *Delivery) time.Time { return d.Message.NotBefore })...)
	return matched, err
}
