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
	fs := make([]finish, 0, len(ds))
	for i, d := range ds {
		if err := d.valid(); err != nil {
			return at(fmt.Sprintf("Delivery[%d].", i), err)
		}
		fs = append(fs, finish{d: d, status: completed})
	}
	if err := s.requireClock(); err != nil {
		return err
	}
	defer s.takeTurn(ctx)()
	joins, err := s.inTransaction(ctx)
	switch {
	case err != nil || len(fs) == 0:
		return err
	case joins:
		return wrapErr("complete", s.finishInside(ctx, fs))
	}
	var lost []string
	for some := range slices.Chunk(fs, commandMost) {
		var gone *mongostore.LeaseLostError
		if err := s.finish(ctx, some); errors.As(err, &gone) {
			lost = append(lost, gone.IDs...)
		} else if err != nil {
			return wrapErr("complete", err)
		}
	}
	return leaseLost(lost...)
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
		return s.buryFree(ctx, d.ID, cause)
	}
	ctx, err := s.holding(ctx, d)
	if err != nil {
		return err
	}
	return wrapErr("bury", s.finish(ctx, []finish{{d: d, status: dead, cause: texts.OfError(cause)}}))
}

// buryUnleased leases and dead-letters a delivery that no worker holds, then wakes its handler for the next
// one.
func (s *Store) buryFree(ctx context.Context, id string, cause error) error {
	d, err := s.hold(ctx, id)
	if err != nil {
		return wrapErr("bury", err)
	}
	err = s.Bury(ctx, d, cause)
	handler, _, _ := strings.Cut(id, ":")
	s.call(map[string]bool{handler: true}, s.now())
	return err
}

// finishOp is a request to complete or dead-letter one delivery.
type finish struct {
	d      *Delivery
	status string // completed or dead
	cause  string
}

const (
	settleFor   = 2 * time.Second // how long a call resends a write, and keeps resolving its outcome after ctx is done
	commandMost = 1000
)

// finish completes or dead-letters deliveries and promotes their successors, in one command. The promotions
// come first in case the server crashes in between: an early promotion is harmless, whereas a missed one
// stalls the key until a repair.
func (s *Store) finish(ctx context.Context, fs []finish) error {
	if err := s.findNext(ctx, fs); err != nil {
		return err
	}
	defer s.lowerFront(fs) // even after an error, because the write may have been applied
	left, lost := fs, []string(nil)
	for try, began := 0, time.Now(); len(left) > 0; try++ {
		next := nextsOf(left)
		matched, err := s.write(ctx, append(promotion(next), s.endings(left)...)...)
		switch {
		case try > 0 && mongox.NeverSent(err): // an earlier try was sent, and its outcome is still unknown
			return unknownOutcome("finish deliveries", err, ctx.Err())
		case err != nil && !isOpen(err):
			return err
		case err == nil && matched == int64(len(left)+len(next)):
			left = nil
			continue
		}
		settling, cancel := withGrace(ctx, s.opTimeout, settleFor)
		open, gone, readErr := s.stillHeld(settling, left, err)
		cancel()
		if readErr != nil {
			return unknownOutcome("finish deliveries", errors.Join(err, readErr), ctx.Err())
		}
		left, lost = open, append(lost, gone...)
		if len(left) > 0 && (try > 0 && time.Since(began) > settleFor || !wait.For(ctx, conflictBackoff(try))) {
			return unknownOutcome("finish deliveries", cmp.Or(err, errors.New("update did not match deliveries that are still leased")), ctx.Err())
		}
	}
	s.promoteAfter(ctx, fs)
	return leaseLost(lost...)
}

// loadSuccessors looks up the lane and next waiting delivery of each Delivery that did not come from Claim.
func (s *Store) findNext(ctx context.Context, fs []finish) error {
	unknown := slices.DeleteFunc(slices.Clone(fs), func(f finish) bool { return f.d.looked })
	if len(unknown) == 0 {
		return nil
	}
	docs, err := s.findIn(ctx, s.deliveries, "_id", mapped(unknown, finish.id), options.Find().SetProjection(kv("active_lane", 1)))
	if err != nil {
		return err
	}
	lanes := make(map[string]string, len(docs))
	for _, doc := range docs {
		if lane := text(doc.Lookup("active_lane")); lane != "" {
			lanes[text(doc.Lookup("_id"))] = lane
		}
	}
	views, err := s.look(ctx, slices.Collect(maps.Values(lanes)))
	if err != nil {
		return err
	}
	for _, f := range unknown {
		f.d.looked, f.d.lane = true, lanes[f.d.ID]
		if v := views[f.d.lane]; v != nil {
			f.d.next, f.d.nextDue = v.next, v.due
		}
	}
	return nil
}

func (f finish) id() string { return f.d.ID }

func nextsOf(fs []finish) (ids []string) {
	for _, f := range fs {
		if f.d.next != "" {
			ids = append(ids, f.d.next)
		}
	}
	return ids
}

// lowerMarksForSuccessors makes claims scan far enough back to see the successors that fs promoted.
func (s *Store) lowerFront(fs []finish) {
	for _, f := range fs {
		if f.d.next != "" {
			s.front.lower(f.d.nextDue)
		}
	}
}

// finishUpdates returns the updates that finish fs, grouped by lease token, status and cause.
func (s *Store) endings(fs []finish) (models []mongo.WriteModel) {
	type kind struct{ token, status, cause string }
	alike := make(map[kind][]string)
	for _, f := range fs {
		k := kind{f.d.Token, f.status, f.cause}
		alike[k] = append(alike[k], f.d.ID)
	}
	for k, ids := range alike {
		set := kv("status", k.status, "finished_at", s.now()) // keep the token, which identifies this write if the reply is lost
		if k.cause != "" {
			set = append(set, kv("last_error", k.cause)...)
		}
		for _, some := range batches(ids) {
			models = append(models, mongo.NewUpdateManyModel().SetFilter(heldBy(some, k.token)).
				SetUpdate(kv("$set", set, "$unset", kv("due_at", "", "active_lane", "", "stuck_at", ""))))
		}
	}
	return models
}

// resolveFinish reads deliveries back after a finishing write that returned writeErr. It returns those that
// are still leased, which need the write again, and the IDs of those that another worker has claimed or
// finished.
func (s *Store) stillHeld(ctx context.Context, fs []finish, writeErr error) (open []finish, lost []string, err error) {
	ends, err := s.ends(ctx, mapped(fs, finish.id), writeErr)
	for _, f := range fs {
		switch end := ends[f.d.ID]; {
		case end.token == f.d.Token && end.status == f.status:
		case end.token == f.d.Token && end.status == processing:
			open = append(open, f)
		default:
			lost = append(lost, f.d.ID)
		}
	}
	return open, lost, err
}

// promoteLateArrivals rechecks the lanes in which no successor was known, because one may have been appended
// since the claim.
func (s *Store) promoteAfter(ctx context.Context, fs []finish) {
	lanes := make(map[string]bool)
	for _, f := range fs {
		if f.d.lane != "" && f.d.next == "" {
			lanes[f.d.lane] = true
		}
	}
	ctx, cancel := lingering(ctx) // the deliveries are finished, so a cancellation must not stall their successors
	defer cancel()
	if err := s.promoteHeads(ctx, keysOf(lanes)); err != nil {
		s.cfg.Logger.Warn("outbox: failed to schedule the next deliveries after finishing; the periodic repair will retry", "lanes", len(lanes), "error", err)
	}
}

// completeInTxn completes deliveries in the caller's transaction. It first promotes their successors outside
// the transaction; if the transaction aborts, a claim demotes them again.
func (s *Store) finishInside(ctx context.Context, fs []finish) error {
	if err := s.findNext(outside(ctx), fs); err != nil {
		return err
	}
	_, err := s.write(outside(ctx), promotion(nextsOf(fs))...)
	s.lowerFront(fs)
	if err != nil {
		return err
	}
	matched, err := s.write(ctx, s.endings(fs)...)
	if err != nil {
		return err
	}
	if matched < int64(len(fs)) {
		if err := s.requireCompletedInside(ctx, fs); err != nil {
			return err
		}
	}
	if st := stateOf(ctx, s); st != nil {
		for _, f := range fs {
			st.handlers[f.d.Handler] = true
			if f.d.lane != "" { // even if the successor was promoted: a claim may demote it before the commit
				st.finished[f.d.lane] = true
			}
		}
	}
	return nil
}

// requireCompletedInTxn returns a *LeaseLostError listing the deliveries that the transaction in ctx did not
// complete. That includes any that an earlier transaction completed with the same token, because this one
// would commit the handler's writes a second time.
func (s *Store) requireCompletedInside(ctx context.Context, fs []finish) error {
	ids := mapped(fs, finish.id)
	inside, err := s.ends(ctx, ids, nil)
	if err != nil {
		return err
	}
	committed, err := s.ends(outside(ctx), ids, nil)
	if err != nil {
		return err
	}
	var lost []string
	for _, f := range fs {
		if own := inside[f.d.ID]; own.token != f.d.Token || own.status != completed || committed[f.d.ID].status == completed {
			lost = append(lost, f.d.ID)
		}
	}
	return leaseLost(lost...)
}

// buryDamaged dead-letters a delivery whose document is damaged, without leasing it.
func (s *Store) shelve(ctx context.Context, d stored) error {
	s.cfg.Logger.Error("outbox: dead-lettering malformed delivery", "delivery", d.idValue.String(), "reason", d.damaged)
	_, err := s.write(ctx, mongo.NewUpdateOneModel().
		SetFilter(kv("_id", d.idValue, "due_at", kv("$lte", s.now()))).
		SetUpdate(kv(
			"$set", kv("status", dead, "finished_at", s.now(), "last_error", "damaged: "+d.damaged),
			"$unset", kv("due_at", "", "active_lane", "", "waiting_lane", "", "suspect_since", "", "stuck_at", ""),
		)))
	if err != nil {
		return err
	}
	return s.promoteHeads(ctx, []string{d.lane, laneOf(d.handler, d.key)}) // either active_lane or handler and key may be the damaged part
}
