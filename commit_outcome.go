package mongostore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/groupcommit"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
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
	if _, err := s.reconcile(ctx, &without, a, nil); isFinal(err) {
		*h = without
		return err
	}
	return verdict
}

// askAgain looks at the document, and sends again what has not landed yet. It gives the verdict
// that ends the asking, or the error that does not.
func (s *Store) askAgain(ctx context.Context, h *Header, a *attempt, seen *bool) (landed bool, verdict, err error) {
	var status writeStatus
	if !*seen {
		status, err = s.reconcile(ctx, h, a, nil)
		*seen = status == writeApplied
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
	status, err = s.reconcile(ctx, h, a, err)
	*seen = status == writeApplied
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

// A commit that was not applied reads its document once and learns from it why: it has landed
// before, another writer was faster, something can be mended and sent again, or is damaged.

// look reads the document; nil: there is none.
func (s *Store) look(ctx context.Context, a *attempt) (bson.Raw, error) {
	doc, err := s.findOne(ctx, document.ByID(a.ID), a.Look())
	if errors.Is(err, mongo.ErrNoDocuments) {
		return nil, nil
	}
	return doc, err
}

// writeStatus is the state of a write that matched no document or that the server rejected.
type writeStatus int

const (
	writeFailed  writeStatus = iota // an error prevents a resend, or the document could not be read
	writeApplied                    // the document holds the attempt's commit ID
	writeResend                     // not applied, and the document is still at the expected version
)

// classification is the result of classify.
type classification struct {
	status writeStatus
	err    error         // for writeFailed: the cause
	mode   document.Mode // for writeResend: how to write the document
	doc    bson.Raw      // for writeResend: the document as read, or nil if there is none
}

func classifyAsFailed(err error) classification { return classification{status: writeFailed, err: err} }

// reconcile classifies a write and, if it is to be resent, refreshes the attempt. The error is
// non-nil exactly if the status is writeFailed.
func (s *Store) reconcile(ctx context.Context, h *Header, a *attempt, writeErr error) (writeStatus, error) {
	c := s.classify(ctx, h, a, writeErr)
	if c.status != writeResend {
		return c.status, c.err
	}
	if err := s.refresh(ctx, a, c, writeErr); err != nil {
		return writeFailed, err
	}
	return writeResend, nil
}

// classify reads the document to determine the status of a write. writeErr is the write's error,
// or nil if it matched no document. classify never changes the attempt, but it keeps h's list of
// unresolved commits up to date.
func (s *Store) classify(ctx context.Context, h *Header, a *attempt, writeErr error) classification {
	switch {
	case writeErr == nil:
	case mongox.IsCommandError(writeErr):
		if !s.standalone(ctx) { // the driver may have retried the write, and reports only the last error
			h.remember(a)
		}
	case !mongox.HasCode(writeErr, damageCodes...):
		return classifyAsFailed(writeErr)
	}
	doc, err := s.look(ctx, a)
	switch {
	case err != nil && writeErr != nil && !isOpen(err) && !mongox.NeverSent(err):
		return classifyAsFailed(writeErr) // the server rejected the read as well
	case err != nil:
		return classifyAsFailed(err)
	case doc == nil:
		return a.classifyMissing(h)
	}
	if slot := document.SlotOf(doc, a.Old+1); slot == a.Mark {
		return classification{status: writeApplied}
	} else if h.openTries().has(slot) {
		version, _ := rawbson.WholeNumber(doc.Lookup("version"))
		return classifyAsFailed(&ConflictError{ExecutionID: a.ID, Expected: a.Old, Actual: version, Own: true})
	}
	c := a.classifyVersion(h, doc)
	if errors.Is(c.err, ErrConflict) && a.Base.Slot != (document.CommitID{}) && mongo.SessionFromContext(ctx) == nil {
		h.known.open = nil // no unresolved commit was applied, and none can be: their filters name a superseded commit
	}
	return c
}

// classifyMissing classifies a write whose document does not exist. A first commit is sent as an
// insert. A loaded execution was deleted, possibly after an unresolved commit was applied.
func (a *attempt) classifyMissing(h *Header) classification {
	switch {
	case a.Old == 0:
		return classification{status: writeResend, mode: document.ToInsert}
	case h.openTries() != nil:
		return classifyAsFailed(&unknownError{id: a.ID, final: true, cause: errors.New("the execution is gone")})
	}
	return classifyAsFailed(&ConflictError{ExecutionID: a.ID, Expected: a.Old})
}

// classifyVersion classifies a write by the stored version, when doc does not hold its commit ID.
func (a *attempt) classifyVersion(h *Header, doc bson.Raw) classification {
	field := doc.Lookup("version")
	version, ok := rawbson.WholeNumber(field)
	ok = ok && version >= 0
	stub := rawbson.Missing(field) && doc.Lookup("data").StringValue() == "missing"
	switch {
	case !ok && !stub:
		return classifyAsFailed(&DamagedError{ExecutionID: a.ID, Field: "version", Reason: "is " + rawbson.TypeName(field) + ", not a whole number"})
	case stub && a.Old == 0:
		return classification{status: writeResend, mode: document.ToFill, doc: doc}
	case version == a.Old && a.sameIncarnation(doc):
		return classification{status: writeResend, mode: document.ToUpdate, doc: doc}
	}
	// A document keeps only its last document.Slots commit IDs. After that many commits it no longer
	// shows even whether it is the document that was loaded.
	if h.openTries() != nil && (version <= a.Old || version >= a.Old+document.Slots || !a.sameIncarnation(doc)) {
		cause := fmt.Errorf("version %d does not tell what became of version %d", version, a.Old+1)
		return classifyAsFailed(&unknownError{id: a.ID, final: true, cause: cause})
	}
	return classifyAsFailed(&ConflictError{ExecutionID: a.ID, Expected: a.Old, Actual: version})
}

// refresh prepares an attempt that was classified as writeResend for its next send. After a
// rejected write it repairs null fields, or returns an error if that cannot help. Otherwise it adapts
// the attempt to the document, with new sequence numbers if needed, and fails if the lease was lost.
func (s *Store) refresh(ctx context.Context, a *attempt, c classification, writeErr error) error {
	a.Mode = c.mode
	switch {
	case c.doc == nil:
		return writeErr
	case writeErr != nil:
		return s.mendNulls(ctx, a, c.doc, writeErr)
	}
	switch leaseLost, behind := a.Adapt(c.doc); {
	case leaseLost:
		return &LeaseLostError{IDs: []string{a.ID}}
	case behind:
		return s.number(ctx, a)
	}
	return nil
}

// sameIncarnation reports whether the document is the one that was loaded, not
// another one that was made under its id and came to the same version.
func (a *attempt) sameIncarnation(doc bson.Raw) bool {
	return a.Base.Version == 0 || document.SlotOf(doc, a.Old) == a.Base.Slot
}

// damageCodes are what the server answers to an update that reaches into a field of a wrong type.
var damageCodes = []int{mongox.CodeBadValue, mongox.CodeTypeMismatch, mongox.CodePathNotViable}

// mendNulls makes empty what another writer left null, so that the update applies. Where
// nothing is null, the refusal is final.
func (s *Store) mendNulls(ctx context.Context, a *attempt, doc bson.Raw, refusal error) error {
	if !mongox.HasCode(refusal, damageCodes...) {
		return refusal
	}
	nulls, damage := document.Unsound(doc)
	if damage != nil {
		return damaged(a.ID, damage, refusal)
	}
	if len(nulls) == 0 {
		return refusal
	}
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	for _, null := range nulls {
		filter, update := document.EmptyNull(a.ID, null.Field)
		if _, err := s.executions.UpdateOne(ctx, filter, update); err != nil {
			return err
		}
	}
	return nil
}

// nameDamage gives the damaged field that made the server refuse an update in a transaction,
// else the refusal. Null is damage too: the refusal has ended the transaction, so nothing can
// be mended in it.
func (s *Store) nameDamage(ctx context.Context, a *attempt, refusal error) error {
	if !mongox.HasCode(refusal, damageCodes...) {
		return refusal
	}
	doc, err := s.look(outside(ctx), a)
	if err != nil || doc == nil {
		return refusal
	}
	nulls, damage := document.Unsound(doc)
	if damage == nil && len(nulls) > 0 {
		damage = &nulls[0]
	}
	if damage == nil {
		return refusal
	}
	return damaged(a.ID, damage, refusal)
}

// whyStuck explains a commit that keeps missing a document at the expected version: a damaged
// field that the filter relies on, else writers that were faster.
func (s *Store) whyStuck(ctx context.Context, a *attempt) error {
	doc, err := s.look(ctx, a)
	if err == nil && doc != nil {
		_, damage := document.Unsound(doc)
		if damage = cmp.Or(damage, document.Stuck(doc, a.Old)); damage != nil {
			return damaged(a.ID, damage, nil)
		}
		if a.Old == 0 {
			return errors.New("the document keeps changing under a first commit")
		}
	}
	return &ConflictError{ExecutionID: a.ID, Expected: a.Old, Actual: a.Old}
}
