package mongostore

import (
	"cmp"
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/sequence"
)

// Commit writes the snapshot of exe and all of ch in one update that applies only
// if the stored version is still the one in exe's Header, and moves that version.
// A first commit (Version 0) inserts the document. Each emitted event gets a number that is
// higher than those of the execution's earlier events, and so does each spawned child among
// the children: entries are delivered in this order. CommitResult has the numbers.
//
// A lost reply is settled by asking the server, for Config.OutcomeTimeout even when
// ctx has ended. After any error the Version in memory is what it was, and calling
// Commit again with the same value and changes lands at most once. If the value's encoding is
// randomised, that call reports an applied commit by a *ConflictError with Own set.
//
// With the default Codec the snapshot keeps what exe's type cannot represent, such as unknown
// members and extra digits, unless ch.ReplaceSnapshot is set; docs/snapshots.md has the rules. A
// value that was not loaded or committed before needs one more round trip for that.
//
// With an open transaction in ctx the update is part of it, the Version in memory
// moves at once, and nothing is retried: load inside the callback, drop the value
// after an abort.
//
// Returns ErrInvalid, before anything is sent, if exe or ch can never be written.
// Returns ErrConflict if another writer was first, ErrExists if a first commit
// found an execution, ErrNotFound (with ErrConflict) if a loaded one is gone.
// Returns ErrTooLarge if the document would pass 16 MiB.
// Returns ErrLeaseLost if an acked entry's Token does not hold the lease.
// Returns ErrDamaged if the document or a counter has a field of a wrong type.
// Returns ErrUnknownOutcome if the server did not tell in time what became of it.
func (s *Store) Commit(ctx context.Context, exe Execution, ch Changes) (CommitResult, error) {
	c, err := s.encodeCommit(ctx, exe, &ch)
	if err != nil {
		return CommitResult{}, err
	}
	return s.commit(ctx, c)
}

// encodedCommit is a validated commit. Unlike its value, whose encoding may be randomised, it is the
// same each time it is sent.
type encodedCommit struct {
	header        *Header
	contents      *document.Contents
	inTransaction bool
}

func (s *Store) encodeCommit(ctx context.Context, exe Execution, ch *Changes) (c encodedCommit, err error) {
	if c.header, err = headerOf(exe); err != nil {
		return c, err
	}
	if err := ctx.Err(); err != nil {
		return c, wrapErr("commit", c.header.ID, err)
	}
	if c.inTransaction, err = joins(ctx); err != nil {
		return c, err
	}
	c.contents, err = s.contents(ctx, c.header, exe, ch)
	return c, err
}

func (s *Store) commit(ctx context.Context, c encodedCommit) (CommitResult, error) {
	h, contents, inTransaction := c.header, c.contents, c.inTransaction
	turn := s.turnOn(ctx, h.ID)
	contents.Acks.All = turn.consumes(contents.Acks)
	began := time.Now()
	a, err := s.write(ctx, h, contents, inTransaction)
	if err != nil && !inTransaction && s.leaveBehind(a, err) {
		a, err = s.write(ctx, h, contents, inTransaction)
	}
	if isFull(err) && !inTransaction && contents.Acks.Token != "" && len(contents.Timers) == 0 {
		contents.Acks.Unrecorded = true
		a, err = s.write(ctx, h, contents, inTransaction)
	}
	if err != nil {
		return CommitResult{}, err
	}
	h.landed(a)
	woke := s.wakeFor(a, inTransaction)
	if !inTransaction { // else it is not there yet
		turn.landed(h, a, woke, time.Since(began))
	}
	return CommitResult{
		Version:      h.Version,
		OutboxSeqs:   a.Numbers(document.Outbox),
		SpawnSeqs:    a.Numbers(document.Spawns),
		Deduplicated: a.AlreadyProcessed,
	}, nil
}

// write makes an attempt of the contents, and lets it land.
func (s *Store) write(ctx context.Context, h *Header, contents *document.Contents, inTransaction bool) (*attempt, error) {
	a, err := s.prepare(ctx, h, contents, inTransaction)
	switch {
	case err != nil:
	case inTransaction:
		err = s.landInTransaction(ctx, h, a)
	default:
		err = s.land(ctx, h, a)
	}
	return a, wrapErr("commit", h.ID, err)
}

// attempt is a commit on its way.
type attempt struct {
	document.Commit
	alone bool // it was sent before, and does not wait for others any more
	lost  bool // it was sent alone, and no answer told whether it was applied
}

// prepare gives the attempt to send: the same one again if these contents were tried before and
// never answered, else a new one with its numbers.
func (s *Store) prepare(ctx context.Context, h *Header, contents *document.Contents, inTransaction bool) (*attempt, error) {
	if tried := h.openTries(); tried != nil && !inTransaction {
		if same := tried.find(digest(contents)); same != nil {
			again := same.attempt
			return &again, nil
		}
	}
	a := &attempt{Commit: document.NewCommit(contents, h.base())}
	switch {
	case inTransaction && a.Old == 0: // an insert that finds a document would end the caller's transaction
		if _, err := s.reconcile(ctx, h, a, nil); err != nil {
			return nil, err
		}
	case a.Trace != nil && a.TraceIndex < 0 || a.Acks.Ambiguous:
		doc, err := s.look(ctx, a)
		if err != nil {
			return nil, err
		}
		a.TakeTraceIndex(doc) // where there is no document, the update will find out
		a.TakeTimers(doc)
	}
	return a, s.number(ctx, a)
}

// number takes numbers for the emits and the spawns in one wait.
func (s *Store) number(ctx context.Context, a *attempt) (err error) {
	count := sequence.Counts{a.Count(document.Outbox), a.Count(document.Spawns)}
	if count == (sequence.Counts{}) {
		return nil
	}
	a.Firsts, err = s.numbers.Allocate(outside(ctx), count, a.Base.SeqHigh)
	return err
}

// land sends the attempt until it has landed or has not.
func (s *Store) land(ctx context.Context, h *Header, a *attempt) error {
	const tries = 4 // a miss is mended and sent again three times
	var refusal error
	for try := range tries {
		a.ServerNumbers = a.Trace != nil && try == tries-1 && a.Mode != document.ToInsert // AppendTrace was faster each time
		a.Replaces = a.Acks.All && try == 0                                               // after a miss there may be more events than it acks
		var matched bool
		matched, refusal = s.send(ctx, a)
		if matched {
			return nil
		}
		if s.mustSettle(h, refusal) {
			return s.settle(ctx, h, a, refusal)
		}
		answered := refusal
		if a.Mode == document.ToInsert && mongo.IsDuplicateKeyError(refusal) {
			answered = nil // it found another document than none
		}
		status, err := s.reconcile(ctx, h, a, answered)
		unasked := mongox.NeverSent(err) && !mongox.NeverSent(refusal)                    // the write may have come twice, and been in its own way
		if s.mustSettle(h, err) || unasked || status == writeApplied && answered != nil { // a write that is refused has not waited for the journal
			return s.settle(ctx, h, a, cmp.Or(err, refusal))
		}
		if status != writeResend {
			return err
		}
	}
	if refusal != nil {
		return refusal // by a unique index of somebody else's
	}
	return s.whyStuck(ctx, a)
}

// mustSettle reports that the write may have landed, or that an earlier try of it may have and the
// server cannot be asked right now.
func (s *Store) mustSettle(h *Header, err error) bool {
	return isOpen(err) || h.openTries() != nil && mongox.NeverSent(err)
}

// landInTransaction sends once, and once more what could be mended: what goes wrong is for
// the caller's transaction to retry, labels and all.
func (s *Store) landInTransaction(ctx context.Context, h *Header, a *attempt) error {
	for range 2 {
		matched, err := s.send(ctx, a)
		if err != nil {
			return s.nameDamage(ctx, a, err)
		}
		if matched {
			return nil
		}
		if _, err = s.reconcile(ctx, h, a, nil); err != nil {
			return err
		}
	}
	return s.whyStuck(ctx, a)
}

// sharedBytes is the largest update that shares its command: those in one wait for each other.
const sharedBytes = 64 << 10

// send does the one write and reports whether it found the expected version.
func (s *Store) send(ctx context.Context, a *attempt) (matched bool, err error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	if a.Mode == document.ToInsert {
		err = s.insert(ctx, a)
		return err == nil, err
	}
	filter, update := s.rules.Filter(&a.Commit), s.rules.Update(&a.Commit)
	// An update that shares its command may be on its way twice. Without a slot in its filter it could
	// then be applied to another execution that was made under the same id meanwhile.
	if raw, classic := update.(bson.Raw); classic && len(raw) <= sharedBytes && !a.alone && a.Base.Slot != (document.CommitID{}) && mongo.SessionFromContext(ctx) == nil {
		return s.updates.Update(ctx, filter, raw)
	}
	res, err := s.executions.UpdateOne(ctx, filter, update)
	return err == nil && res.MatchedCount == 1, err
}

func (s *Store) insert(ctx context.Context, a *attempt) error {
	doc := s.rules.Insert(&a.Commit)
	if len(doc) > maxDocument { // the server's answer has no code of its own for this
		return tooLarge("commit", a.ID, len(doc))
	}
	_, err := s.executions.InsertOne(ctx, doc)
	return err
}
