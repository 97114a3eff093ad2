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

// Complete ends deliveries that were handled. The next ones of their keys can be claimed at
// once. A lease that has run out counts as long as nobody else took the delivery.
//
// With an open transaction in ctx it joins that: the deliveries are completed if the
// transaction commits, together with what the handler has written in it. A delivery that was
// completed before that transaction is not held any more, so those writes commit only once.
//
// Returns a *LeaseLostError with the deliveries that are not held any more. Outside a
// transaction the others are completed. Inside one, return the error, so that nothing is.
// Returns ErrInvalid if a delivery has no id or no token; ErrOutsideTransaction if the
// session in ctx has no open transaction; ErrUnknownOutcome if the server could not be
// asked whether it landed: complete the same deliveries again.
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

// Bury makes a delivery a dead letter, which stays until Requeue, Discard or Purge, and holds back
// nothing of its key. cause, which may be nil, is kept as its LastError. One that has no token, because
// List or Stuck gave it, is buried if it is pending, or if its lease has run out.
// Returns ErrLeaseLost, and nothing is changed, if its token does not hold it, or if it has
// none and cannot be buried without; ErrInvalid if it has no id, or ctx has an open
// transaction; ErrUnknownOutcome as Complete.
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

// buryFree buries a delivery that nobody holds, and lets its handler go on with what waited behind it.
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

// finish is one delivery to end.
type finish struct {
	d      *Delivery
	status string // completed or dead
	cause  string
}

const (
	settleFor   = 2 * time.Second // how long a call resends a write, and asks for its outcome after ctx has ended
	commandMost = 1000            // deliveries in one command
)

// finish ends deliveries and promotes what waits behind them, in one command. The promotion
// stands first, because a server may die between the two. One that was promoted too early
// does no harm, and one that is never promoted would wait for a repair.
func (s *Store) finish(ctx context.Context, fs []finish) error {
	if err := s.findNext(ctx, fs); err != nil {
		return err
	}
	defer s.lowerFront(fs) // also after an error: the write may have landed
	left, lost := fs, []string(nil)
	for try, began := 0, time.Now(); len(left) > 0; try++ {
		next := nextsOf(left)
		matched, err := s.write(ctx, append(promotion(next), s.endings(left)...)...)
		switch {
		case try > 0 && mongox.NeverSent(err): // but one before it was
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
			return unknownOutcome("finish deliveries", cmp.Or(err, errors.New("the update misses deliveries that are held")), ctx.Err())
		}
	}
	s.promoteAfter(ctx, fs)
	return leaseLost(lost...)
}

// findNext finds what waits behind deliveries that a caller made of an id and a token.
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

// lowerFront tells from when on what was promoted with fs is due.
func (s *Store) lowerFront(fs []finish) {
	for _, f := range fs {
		if f.d.next != "" {
			s.front.lower(f.d.nextDue)
		}
	}
}

// endings are the updates that end deliveries, one for all that were completed under one token.
func (s *Store) endings(fs []finish) (models []mongo.WriteModel) {
	type kind struct{ token, status, cause string }
	alike := make(map[kind][]string)
	for _, f := range fs {
		k := kind{f.d.Token, f.status, f.cause}
		alike[k] = append(alike[k], f.d.ID)
	}
	for k, ids := range alike {
		set := kv("status", k.status, "finished_at", s.now()) // the token stays: it tells later whose write this was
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

// stillHeld sorts deliveries after a write that was to end them, and that ended with writeErr.
// open are those that their tokens hold still. lost are those that others have taken, or ended.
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

// promoteAfter looks at the lanes in which nothing was known to wait, because something may
// have come meanwhile.
func (s *Store) promoteAfter(ctx context.Context, fs []finish) {
	lanes := make(map[string]bool)
	for _, f := range fs {
		if f.d.lane != "" && f.d.next == "" {
			lanes[f.d.lane] = true
		}
	}
	ctx, cancel := lingering(ctx) // the deliveries are finished, and what waits must not pay for a ctx that ends here
	defer cancel()
	if err := s.promoteHeads(ctx, keysOf(lanes)); err != nil {
		s.cfg.Logger.Warn("outbox: lanes could not be looked at, a repair will", "lanes", len(lanes), "error", err)
	}
}

// finishInside completes deliveries in the caller's transaction. It promotes what waits
// before, and outside of the transaction: should that abort, claims let it wait again.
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
			if f.d.lane != "" { // also where next was promoted: a claim may have let it wait again before the commit
				st.finished[f.d.lane] = true
			}
		}
	}
	return nil
}

// requireCompletedInside returns a *LeaseLostError with the deliveries that the transaction in ctx has
// not completed. That includes one that an earlier transaction has completed with the same token:
// this one would commit the handler's writes a second time.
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

// shelve buries a delivery that cannot be read, whatever its fields hold.
func (s *Store) shelve(ctx context.Context, d stored) error {
	s.cfg.Logger.Error("outbox: a delivery is buried, it cannot be read", "delivery", d.idValue.String(), "reason", d.damaged)
	_, err := s.write(ctx, mongo.NewUpdateOneModel().
		SetFilter(kv("_id", d.idValue, "due_at", kv("$lte", s.now()))).
		SetUpdate(kv(
			"$set", kv("status", dead, "finished_at", s.now(), "last_error", "damaged: "+d.damaged),
			"$unset", kv("due_at", "", "active_lane", "", "waiting_lane", "", "suspect_since", "", "stuck_at", ""),
		)))
	if err != nil {
		return err
	}
	return s.promoteHeads(ctx, []string{d.lane, laneOf(d.handler, d.key)}) // which of the two is damaged is not known
}
