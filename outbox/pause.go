package outbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
)

// A pause changes no delivery. It is one element of the array "pauses", in the document that holds the records of the handlers. A bus
// rewrites only that document's field "handlers". pause_check.go has the workers' side.

const maxPauseReasonBytes = 1000

// Pause describes a paused handler.
type Pause struct {
	// Name is the handler's ID, and Reason is the text that was passed to PauseHandler.
	Name, Reason string
	// Since is when the pause began, by the Config.Clock of the store that began it.
	Since time.Time
}

// PauseHandler pauses a handler in all processes, until ResumeHandler. Within about a second, no bus begins another call of it, and Claim
// returns none of its deliveries. Calls in progress finish, and Publish still succeeds. The deliveries keep their order and attempts, and
// the pause does not count towards SubscribeOptions.GiveUpAfter. See docs/outbox/handlers.md#pausing-a-handler.
//
// It returns false if the handler is already paused, and then keeps the first time and reason.
//
// Returns ErrNotFound if no bus has recorded the handler, and it has no deliveries. Returns ErrInvalid if handler is not a valid handler
// ID, reason exceeds 1,000 bytes or is not valid UTF-8, or ctx has an open transaction. Returns ErrUnknownOutcome if the reply was lost;
// call it again.
func (s *Store) PauseHandler(ctx context.Context, handler, reason string) (bool, error) {
	ctx, err := s.requireNoTransaction(ctx)
	if err := cmp.Or(validateHandlerID("handler", handler), validateText("reason", reason, 0, maxPauseReasonBytes), err); err != nil {
		return false, err
	}
	if err := s.requireKnownHandler(ctx, handler); err != nil {
		return false, wrapErr("pause handler", err)
	}
	// The stored element comes last, so that the time and reason of a current pause are kept.
	paused := kv("$mergeObjects", bson.A{kv("$literal", kv("handler", handler, "reason", reason, "since", s.now())), "$$own"})
	before, err := s.updatePause(ctx, "pause handler", handler, bson.A{paused}, true)
	return err == nil && !before.isPaused(), err
}

// ResumeHandler ends a handler's pause. Its deliveries continue within about a second, or at a bus's next poll. It returns false if the
// handler is not paused.
//
// Returns ErrNotFound, ErrInvalid and ErrUnknownOutcome as PauseHandler does.
func (s *Store) ResumeHandler(ctx context.Context, handler string) (bool, error) {
	ctx, err := s.requireNoTransaction(ctx)
	if err := cmp.Or(validateHandlerID("handler", handler), err); err != nil {
		return false, err
	}
	if err := s.requireKnownHandler(ctx, handler); err != nil {
		return false, wrapErr("resume handler", err)
	}
	length := kv("$max", bson.A{int64(0), kv("$subtract", bson.A{s.now(), "$$own.since"})}) // 0 if there is no pause
	total := kv("$add", bson.A{kv("$ifNull", bson.A{"$$own.earlier_ms", int64(0)}), length})
	ended := kv("handler", "$$own.handler", "earlier_ms", total)
	before, err := s.updatePause(ctx, "resume handler", handler, kv("$cond", bson.A{"$$own", bson.A{ended}, bson.A{}}), false)
	s.wakeHandlers(map[string]bool{handler: true}, s.now()) // even after an error, because the write may have been applied
	return err == nil && before.isPaused(), err
}

// PausedHandlers returns the paused handlers, sorted by name. It reads outside any transaction in ctx.
func (s *Store) PausedHandlers(ctx context.Context) ([]Pause, error) {
	stored, err := s.readPauses(ctx, s.sequenceCounters)
	return mapSlice(stored.pausedHandlers(), func(name string) Pause {
		return Pause{Name: name, Reason: stored[name].Reason, Since: stored[name].Since}
	}), wrapErr("list paused handlers", err)
}

// requireKnownHandler keeps an operator from believing that a misspelt handler is paused. A handler that is served with Claim has no
// record, so its deliveries count too.
func (s *Store) requireKnownHandler(ctx context.Context, handler string) error {
	if err := s.requireTopology(ctx); err != nil {
		return err
	}
	doc, err := s.readRecordsDocument(ctx, s.sequenceCounters)
	if err != nil {
		return err
	}
	pauses, err := s.decodePauses(doc)
	if err != nil || pauses[handler].isPaused() {
		return err
	}
	records, err := s.decodeHandlerRecords(doc)
	if err != nil || slices.ContainsFunc(records, func(r handlerRecord) bool { return r.HandlerID == handler }) {
		return err
	}
	docs, err := s.find(ctx, s.deliveries, filterByHandler(handler), options.Find().SetLimit(1).SetProjection(kv("_id", 1)))
	if err == nil && len(docs) == 0 {
		return fmt.Errorf("%w: no bus has recorded the handler %q, and it has no deliveries", mongostore.ErrNotFound, handler)
	}
	return err
}

// updatePause replaces the handler's element of "pauses" with the elements of the array expression replacement, in which $$own is the
// stored element. It returns the element from before the write.
func (s *Store) updatePause(ctx context.Context, op, handler string, replacement any, wantsPause bool) (storedPause, error) {
	defer s.pauses.reads.forget() // even after an error, because the write may have been applied
	elements := func(comparison string) bson.D {
		matches := kv(comparison, bson.A{"$$this.handler", kv("$literal", handler)})
		return kv("$filter", kv("input", kv("$ifNull", bson.A{"$pauses", bson.A{}}), "cond", matches))
	}
	all := kv("$let", kv("vars", kv("own", kv("$first", elements("$eq"))), "in", kv("$concatArrays", bson.A{elements("$ne"), replacement})))
	writeCtx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	doc, err := s.sequenceCounters.FindOneAndUpdate(writeCtx, kv("_id", handlerRecordsID), bson.A{kv("$set", kv("pauses", all))},
		options.FindOneAndUpdate().SetUpsert(true)).Raw()
	switch {
	case errors.Is(err, mongo.ErrNoDocuments): // the write has created the document
		return storedPause{}, nil
	case isOutcomeUnknown(err):
		return storedPause{}, unknownOutcomeError(op, err, ctx.Err())
	case err != nil:
		return storedPause{}, wrapErr(op, err)
	}
	before, err := s.decodePauses(doc)
	if err == nil && before[handler].isPaused() == wantsPause {
		// The write may have changed nothing, and a deposed primary can acknowledge that. It cannot answer a linearizable read.
		_, err = s.readRecordsDocument(ctx, s.topology.Load().keysWithCurrentRead)
	}
	return before[handler], wrapErr(op, err)
}

// deletePause forgets a retired handler, so that a new handler with its name does not begin paused.
func (s *Store) deletePause(ctx context.Context, handler string) error {
	defer s.pauses.reads.forget()
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	_, err := s.sequenceCounters.UpdateOne(ctx, kv("_id", handlerRecordsID), kv("$pull", kv("pauses", kv("handler", handler))))
	return err
}

// storedPause holds the current pause of a handler, if any, and the total length of its earlier ones.
type storedPause struct {
	HandlerID     string    `bson:"handler"`
	Reason        string    `bson:"reason"`
	Since         time.Time `bson:"since"`
	EarlierMillis int64     `bson:"earlier_ms"`
}

func (p storedPause) isPaused() bool { return !p.Since.IsZero() }

// totalUntil returns how long the handler has been paused in all, up to now.
func (p storedPause) totalUntil(now time.Time) time.Duration {
	total := time.Duration(p.EarlierMillis) * time.Millisecond
	if p.isPaused() {
		total += max(now.Sub(p.Since), 0)
	}
	return total
}

// pausesByHandler is never modified, so goroutines can share it.
type pausesByHandler map[string]storedPause

// pausedHandlers returns sorted IDs. The result is never nil, so it is safe to use in a filter.
func (p pausesByHandler) pausedHandlers() []string {
	names := slices.DeleteFunc(mapKeys(p), func(name string) bool { return !p[name].isPaused() })
	slices.Sort(names)
	return names
}

func (s *Store) readPauses(ctx context.Context, from *mongo.Collection) (pausesByHandler, error) {
	doc, err := s.readRecordsDocument(ctx, from)
	if err != nil {
		return nil, err
	}
	return s.decodePauses(doc)
}

// decodePauses fails for a malformed element, because skipping it could end a pause.
func (s *Store) decodePauses(doc bson.Raw) (pausesByHandler, error) {
	var stored struct {
		Pauses []storedPause `bson:"pauses"`
	}
	isMalformed := func(p storedPause) bool { return p.HandlerID == "" }
	if bson.Unmarshal(doc, &stored) != nil || slices.ContainsFunc(stored.Pauses, isMalformed) {
		return nil, s.damagedRecordsError()
	}
	pauses := make(pausesByHandler, len(stored.Pauses))
	for _, p := range stored.Pauses {
		pauses[p.HandlerID] = p
	}
	return pauses, nil
}
