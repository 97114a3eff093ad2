package mongostore

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
)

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

// judge tells what became of a write that found no document at its version, or that the
// server refused: it has landed all the same, the error is final, or the attempt was mended
// and can be sent again. refusal is nil if the write found nothing.
func (s *Store) judge(ctx context.Context, h *Header, a *attempt, refusal error) (landed bool, err error) {
	switch {
	case refusal == nil:
	case mongox.IsCommandError(refusal):
		if !s.standalone(ctx) { // the driver may have sent it twice, and tells only what became of the last try
			h.remember(a)
		}
	case !mongox.HasCode(refusal, damageCodes...):
		return false, refusal
	}
	doc, err := s.look(ctx, a)
	switch {
	case err != nil && refusal != nil && !isOpen(err) && !mongox.NeverSent(err):
		return false, refusal // and so is the question
	case err != nil:
		return false, err
	case doc == nil:
		return false, cmp.Or(a.judgeGone(h), refusal)
	}
	if slot := document.SlotOf(doc, a.Old+1); slot == a.Mark {
		return true, nil
	} else if h.openTries().has(slot) {
		version, _ := rawbson.WholeNumber(doc.Lookup("version"))
		return false, &ConflictError{ExecutionID: a.ID, Expected: a.Old, Actual: version, Own: true}
	}
	if err := a.judgeVersion(h, doc); err != nil {
		if errors.Is(err, ErrConflict) && a.Base.Slot != (document.CommitID{}) && mongo.SessionFromContext(ctx) == nil {
			h.known.open = nil // none of them has landed, nor can it: their filters name a commit that is passed
		}
		return false, err
	}
	if refusal != nil {
		return false, s.mendNulls(ctx, a, doc, refusal)
	}
	switch leaseLost, behind := a.Adapt(doc); {
	case leaseLost:
		return false, &LeaseLostError{IDs: []string{a.ID}}
	case behind:
		return false, s.number(ctx, a)
	}
	return false, nil
}

// judgeGone is the verdict where there is no document. A first commit goes out (again); a loaded
// execution was deleted, with or without a commit of ours in it.
func (a *attempt) judgeGone(h *Header) error {
	if a.Old == 0 {
		a.Mode = document.ToInsert
		return nil
	}
	if h.openTries() != nil {
		return &unknownError{id: a.ID, final: true, cause: errors.New("the execution is gone")}
	}
	return &ConflictError{ExecutionID: a.ID, Expected: a.Old}
}

// judgeVersion gives nil if the document still stands where this commit expects it.
func (a *attempt) judgeVersion(h *Header, doc bson.Raw) error {
	field := doc.Lookup("version")
	version, ok := rawbson.WholeNumber(field)
	ok = ok && version >= 0
	stub := rawbson.Missing(field) && doc.Lookup("data").StringValue() == "missing"
	switch {
	case !ok && !stub:
		return &DamagedError{ExecutionID: a.ID, Field: "version", Reason: "is " + rawbson.TypeName(field) + ", not a whole number"}
	case stub && a.Old == 0:
		a.Mode = document.ToFill
		return nil
	case version == a.Old && a.sameIncarnation(doc):
		a.Mode = document.ToUpdate
		return nil
	}
	// After Slots commits the document does not tell either whether it is the one that was loaded.
	if h.openTries() != nil && (version <= a.Old || version >= a.Old+document.Slots || !a.sameIncarnation(doc)) {
		return &unknownError{id: a.ID, final: true, cause: fmt.Errorf("version %d does not tell what became of version %d", version, a.Old+1)}
	}
	return &ConflictError{ExecutionID: a.ID, Expected: a.Old, Actual: version}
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
