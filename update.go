package mongostore

import (
	"context"
	"errors"
	"math/rand/v2"
	"reflect"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/codec"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/wait"
)

// UpdateOptions say how Update finds its execution.
type UpdateOptions struct {
	// EventID is the event that fn handles: if the execution has handled it, fn does
	// not run; else it is recorded as Changes.Processed. Empty: no deduplication.
	EventID string
	// Create makes an execution that is not there: fn gets a zero exe with its ID set.
	Create bool
}

// Update loads id into exe, runs fn, and commits exe with the changes that fn
// filled in; on a conflict of that commit it starts over, after a random 1 to 100 ms,
// until ctx ends. fn may run more than once: it must set exe and ch from what it finds
// in exe, and have no lasting effect outside them. An error of fn ends Update and is returned
// as it is, also one of this store. A commit whose outcome is unknown is committed again
// with the same contents, and fn does not run for it again unless opts.EventID protects it.
//
// Whenever fn runs, exe holds what is stored and nothing else: a logger or a client in an
// unexported field is nil. Let fn take such services from the variables around it, or set
// those fields first thing in fn.
//
// In a relay's handler, without opts.EventID, Update saves the read if a commit of this
// execution by that relay's handlers returned at most 5 ms before, and took at most 50 ms: fn
// then starts from that commit's result. If another writer came in between, fn runs again on
// what is stored.
//
// With an open transaction in ctx it tries once and returns the conflict.
//
// Returns ErrNotFound if there is no such execution and opts.Create is not set.
// Returns ErrInvalid if fn is nil or changes the ID or the Version.
// Returns ErrUnknownOutcome if ctx ended before the server told, or it cannot tell
// any more. Everything else is as in Load and Commit.
func (s *Store) Update(ctx context.Context, id string, exe Execution, opts UpdateOptions, fn func(ch *Changes) error) (CommitResult, error) {
	if fn == nil {
		return CommitResult{}, invalid("fn", "is nil")
	}
	if err := optionalText("UpdateOptions.EventID", opts.EventID); err != nil {
		return CommitResult{}, err
	}
	once := mongo.SessionFromContext(ctx) != nil
	for {
		res, again, err := s.updateOnce(ctx, id, exe, opts, fn)
		if !again || once || ctx.Err() != nil {
			return res, err
		}
		if !wait.For(ctx, jitter()) {
			return CommitResult{}, err
		}
	}
}

// updateOnce is one round of Update. It reports whether err calls for another one, which
// only an error of the commit can.
func (s *Store) updateOnce(ctx context.Context, id string, exe Execution, opts UpdateOptions, fn func(ch *Changes) error) (res CommitResult, again bool, err error) {
	recalled := opts.EventID == "" && s.turnOn(ctx, id).recall(exe)
	if !recalled {
		seen, err := s.loadOrCreate(ctx, id, exe, opts)
		if err != nil {
			return CommitResult{}, false, err
		}
		if seen {
			return CommitResult{Version: exe.ExecutionHeader().Version, Deduplicated: true}, false, nil
		}
	}
	var ch Changes
	h := exe.ExecutionHeader()
	version := h.Version
	err = fn(&ch)
	if err != nil && recalled { // what made it fail may not stand there any more
		return s.updateOnce(ctx, id, exe, opts, fn)
	}
	if err != nil {
		return CommitResult{}, false, err
	}
	if h.ID != id || h.Version != version {
		return CommitResult{}, false, invalid("fn", "changed the ID or the Version in the Header, which are not its own to change")
	}
	if opts.EventID != "" {
		ch.Processed = opts.EventID
	}
	res, err = s.commitUntilKnown(ctx, exe, &ch)
	again = s.startsOver(err, opts)
	if again && recalled {
		return s.updateOnce(ctx, id, exe, opts, fn)
	}
	return res, again, err
}

// commitUntilKnown commits, and repeats the same commit while its outcome is unknown.
func (s *Store) commitUntilKnown(ctx context.Context, exe Execution, ch *Changes) (CommitResult, error) {
	c, err := s.encodeCommit(ctx, exe, ch)
	if err != nil {
		return CommitResult{}, err
	}
	res, err := s.commit(ctx, c)
	for canSettle(err) && ctx.Err() == nil && wait.For(ctx, jitter()) {
		res, err = s.commit(ctx, c)
	}
	return res, err
}

// startsOver reports whether fn is to run again after a commit that ended with err. It looks
// at err itself and not at what err wraps: an encoder's own error may hold a conflict too.
func (s *Store) startsOver(err error, opts UpdateOptions) bool {
	switch e := err.(type) {
	case *ConflictError:
		return e.Actual != 0 || opts.Create // else it was deleted meanwhile
	case *unknownError:
		return opts.EventID != "" && s.stillKnows(e)
	}
	return false
}

func (s *Store) loadOrCreate(ctx context.Context, id string, exe Execution, opts UpdateOptions) (seen bool, err error) {
	if opts.EventID == "" {
		err = s.Load(ctx, id, exe)
	} else {
		seen, err = s.LoadForEvent(ctx, id, opts.EventID, exe)
	}
	if opts.Create && errors.Is(err, ErrNotFound) && !errors.Is(err, ErrDamaged) { // a decoder's own error may say so too
		return false, zero(exe, id)
	}
	return seen, err
}

// zero makes exe the value of an execution that was never committed.
func zero(exe Execution, id string) error {
	h, err := headerOf(exe)
	if err != nil {
		return err
	}
	codec.Clear(reflect.ValueOf(exe).Elem())
	h.ID = id
	return nil
}

// canSettle reports whether committing the same contents again can still tell.
func canSettle(err error) bool {
	unknown, is := err.(*unknownError)
	return is && !unknown.final
}

// stillKnows reports whether fn may run again: the dedupe window would show the event
// if its commit had landed. After a final unknown more commits than slots are on top,
// so a window of few events may have forgotten it.
func (s *Store) stillKnows(unknown *unknownError) bool {
	return !unknown.final || s.cfg.ProcessedMax < 0 || s.cfg.ProcessedMax > 100
}

func jitter() time.Duration { return time.Duration(1+rand.IntN(100)) * time.Millisecond }

// CreateChild is the first commit of the child that e asks for: it sets ID and
// ParentID in child's Header and commits; what ch holds must not depend on their
// being set before. A child of the same parent that is already there is success with
// Deduplicated, untouched, however far it has come; so a relay that died before
// AckSpawn may simply do it again. Load the child where its state is needed then.
// That holds as long as e is in its parent's document, also among the dead letters: Purge
// leaves the child alone until then. Do not use an entry that was acknowledged: once its
// child is purged or deleted, it makes another.
// Returns ErrExists if an execution of another parent has the id.
// Returns ErrInvalid if e has no ids or child has been committed before. Everything
// else is as in Commit.
func (s *Store) CreateChild(ctx context.Context, e SpawnEntry, child Execution, ch Changes) (CommitResult, error) {
	h, err := headerOf(child)
	if err != nil {
		return CommitResult{}, err
	}
	if err := validText("SpawnEntry.ParentID", e.ParentID); err != nil {
		return CommitResult{}, err
	}
	if err := validText("SpawnEntry.ChildID", e.ChildID); err != nil {
		return CommitResult{}, err
	}
	if h.Version != 0 {
		return CommitResult{}, invalid("child", "has been committed before, a child starts at Version 0")
	}
	h.ID, h.ParentID = e.ChildID, e.ParentID
	res, err := s.Commit(ctx, child, ch)
	if _, conflict := err.(*ConflictError); !conflict { // one is also an earlier try of our own, with other contents
		return res, err
	}
	parent, version, readErr := s.parentOf(ctx, e.ChildID)
	if readErr != nil {
		return CommitResult{}, readErr
	}
	if parent != e.ParentID {
		return CommitResult{}, err
	}
	return CommitResult{Version: version, Deduplicated: true}, nil
}

// parentOf reads who the parent is, from the snapshot where harel wrote it.
func (s *Store) parentOf(ctx context.Context, id string) (parent string, version int64, err error) {
	doc, err := s.findOne(ctx, document.ByID(id), document.RowFields)
	if errors.Is(err, mongo.ErrNoDocuments) {
		return "", 0, &ConflictError{ExecutionID: id}
	}
	if err != nil {
		return "", 0, wrapErr("read the parent of", id, err)
	}
	row := summarize(document.Read(id, doc))
	return row.ParentID, row.Version, row.Err
}
