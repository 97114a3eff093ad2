package mongostore

import (
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/groupcommit"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/wait"
)

// A commit whose reply was lost has landed, or has not, or is still on its way. The store finds
// out by sending the same bytes again under the same id: that lands at most once.

// settle asks until the server gives a definite answer, or Config.OutcomeTimeout is over. An
// unchanged version does not prove that the write failed, because the write may still arrive. If the
// server cannot be reached, settle keeps asking.
func (s *Store) settle(ctx context.Context, h *Header, a *attempt, cause error) error {
	var first *groupcommit.HeldUp // its answer may still come
	errors.As(cause, &first)
	a.alone, a.Replaces = true, false // it must land whatever has been added
	h.remember(a)
	detached, cancel := s.untilOutcome(ctx)
	defer cancel()
	seen := false                                            // in the document, though a server that is killed may still lose it
	timeout := max(s.cfg.OutcomeTimeout/2, time.Millisecond) // a held reply must not take all the time
	for pause := 5 * time.Millisecond; !first.Matched(); pause = min(2*pause, 100*time.Millisecond) {
		round, cancel := context.WithTimeout(detached, timeout)
		landed, verdict, err := s.askAgain(round, h, a, &seen)
		cancel()
		if mongo.IsTimeout(err) && !mongox.NeverSent(err) { // the server may be slow
			timeout = min(2*timeout, max(timeout, s.cfg.OpTimeout))
		}
		if landed || verdict != nil {
			return s.conclude(detached, h, a, first, verdict)
		}
		if mongox.NeverMet(err) {
			return err // however often it is asked
		}
		if err != nil {
			cause = err
		}
		if !wait.For(detached, pause) {
			return s.conclude(detached, h, a, first, &unknownError{id: a.ID, cause: cause, ended: ctx.Err()})
		}
	}
	return nil
}

// conclude gives the verdict on an attempt. If the first send is still waiting for its reply, that
// reply can decide, even when later commits have overwritten this commit's mark in the document.
func (s *Store) conclude(ctx context.Context, h *Header, a *attempt, first *groupcommit.HeldUp, verdict error) error {
	if first == nil || verdict == nil || errors.Is(verdict, ErrConflict) { // the document has moved on without it
		return verdict
	}
	got := first.Wait(ctx)
	unknown := errors.Is(verdict, ErrUnknownOutcome)
	switch {
	case got.Matched:
		return nil
	case got.Err != nil && !unknown:
		return &unknownError{id: a.ID, cause: verdict}
	case got.Err != nil || !unknown || a.lost:
		return verdict
	case got.Refused: // that proves nothing: the driver may have sent the write twice, and only the second was refused
		return verdict
	}
	without := *h // the try that is known not to have been applied
	without.forget(a)
	if _, err := s.judge(ctx, &without, a, nil); isFinal(err) {
		*h = without
		return err
	}
	return verdict
}

// askAgain looks at the document, and sends again what has not landed yet. It gives the verdict
// that ends the asking, or the error that does not.
func (s *Store) askAgain(ctx context.Context, h *Header, a *attempt, seen *bool) (landed bool, verdict, err error) {
	if !*seen {
		*seen, err = s.judge(ctx, h, a, nil)
	}
	switch {
	case *seen:
		landed, err = s.awaitJournal(ctx, a)
		*seen = landed || err != nil
		return landed, nil, err
	case isFinal(err):
		return false, err, nil
	case err != nil:
		return false, nil, err
	}
	h.remember(a) // as it was mended, for its numbers
	matched, err := s.send(ctx, a)
	a.lost = a.lost || err != nil && !mongox.NeverSent(err) // an error may be that of what the driver sent again
	switch {
	case err == nil || a.Mode == document.ToInsert && mongo.IsDuplicateKeyError(err):
		return matched, nil, nil
	case isOpen(err) || mongox.NeverSent(err):
		return false, nil, err
	}
	*seen, err = s.judge(ctx, h, a, err)
	if isOpen(err) || mongox.NeverSent(err) {
		return false, nil, err
	}
	return false, err, nil // nil: mended, to be sent again, or seen
}

// awaitJournal makes what was only read as durable as what is acknowledged. On a standalone a read
// may see what is not in the journal yet; an update of nothing waits for the writes before it. It
// reports false if the write is not there any more: a server that was killed meanwhile has lost it.
func (s *Store) awaitJournal(ctx context.Context, a *attempt) (still bool, err error) {
	return s.touch(ctx, a.IsThere(), a.ID)
}

// touch changes nothing in the document of an execution if the filter finds it, and reports whether
// it did: what was written before is then as durable as Config.WriteConcern asks.
func (s *Store) touch(ctx context.Context, filter bson.D, id string) (found bool, err error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	res, err := s.executions.UpdateOne(ctx, filter, bson.D{{Key: "$set", Value: document.ByID(id)}})
	return err == nil && res.MatchedCount == 1, err
}

// untilOutcome gives a context that outlives the caller's: it ends with the
// caller's, or Config.OutcomeTimeout from now, whichever is later. Without any
// deadline it ends after Config.OpTimeout. The stop of a relay ends it earlier.
func (s *Store) untilOutcome(ctx context.Context) (context.Context, context.CancelFunc) {
	least := time.Now().Add(s.cfg.OutcomeTimeout)
	last, limited := ctx.Deadline()
	if !limited {
		last = time.Now().Add(s.cfg.OpTimeout)
	}
	if last.Before(least) {
		last = least
	}
	detached, release := wait.Detach(ctx)
	detached, cancel := context.WithDeadline(outside(detached), last)
	stop := context.AfterFunc(ctx, func() {
		if wait.For(detached, time.Until(least)) {
			cancel()
		}
	})
	return detached, func() { stop(); cancel(); release() }
}
