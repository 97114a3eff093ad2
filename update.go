package mongostore

import (
	"context"
	"errors"
	"math/rand/v2"
	"reflect"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/document"
)

// UpdateOptions configures Update.
type UpdateOptions struct {
	// EventID identifies the event that Update's callback handles. If the execution has ever processed it, the callback is
	// skipped. Otherwise the commit records the ID. Empty disables deduplication.
	EventID string
	// Create makes Update start from a zero execution with only its ID set, if none is stored.
	Create bool
}

// Update loads execution id into exe, runs fn, and commits exe with the changes that fn put in ch. On a conflict it
// starts over, until ctx ends. An error from fn ends Update and is returned unchanged. If the execution has already
// processed opts.EventID, Update skips fn and sets Deduplicated in the result.
//
// fn may run more than once, so it must derive exe and ch from the loaded state and have no other side effects. It must
// not use pointers into an earlier load. Whenever fn runs, exe holds only the stored state: a logger or client in a
// field tagged json:"-" is nil. Capture such dependencies in the closure.
//
// If ctx has an open transaction, Update tries once and returns any conflict.
//
// Returns ErrNotFound if the execution does not exist and opts.Create is not set.
// Returns ErrInvalid if fn is nil or changes the ID or Version.
// Returns ErrUnknownOutcome if Update could not learn whether its commit was applied. Call it again with the same
// EventID. Without an EventID, a second call may apply the change twice.
// Other errors are as for Load and Commit. See docs/store/commits.md#updates.
func (s *Store) Update(ctx context.Context, id string, exe Execution, opts UpdateOptions, fn func(ch *Changes) error) (CommitResult, error) {
	if fn == nil {
		return CommitResult{}, invalidFieldError("fn", "must not be nil")
	}
	if err := validateOptionalText("UpdateOptions.EventID", opts.EventID); err != nil {
		return CommitResult{}, err
	}
	once := mongo.SessionFromContext(ctx) != nil
	var afterUnknownOutcome bool
	// The first retry need not wait, because the failed commit has already waited until reads could see the conflicting commit.
	for delay := time.Duration(0); ; delay = randomRetryDelay() {
		res, again, err := s.updateOnce(ctx, id, exe, opts, fn, afterUnknownOutcome)
		if !again || once || ctx.Err() != nil || !wait.For(ctx, delay) {
			return res, err
		}
		afterUnknownOutcome = errors.Is(err, ErrUnknownOutcome) // stays true: updateOnce wraps later commit errors
	}
}

// updateOnce makes one attempt to load, modify and commit the execution. The bool result is true if the
// commit failed and Update should start over.
func (s *Store) updateOnce(
	ctx context.Context, id string, exe Execution, opts UpdateOptions, fn func(ch *Changes) error, afterUnknownOutcome bool,
) (res CommitResult, again bool, err error) {
	// If an earlier attempt's commit may have been applied, wrap later errors in an unknownOutcomeError. The plain error
	// would make the caller believe that nothing was committed.
	keepUnknownOutcome := func(err error) error {
		if err != nil && afterUnknownOutcome && !errors.Is(err, ErrUnknownOutcome) {
			return &unknownOutcomeError{executionID: id, cause: err}
		}
		return err
	}
	cached := opts.EventID == "" && s.leaseScopeFor(ctx, id).tryLoadCachedExecution(exe)
	if !cached {
		seen, err := s.loadOrCreate(ctx, id, exe, opts)
		if err != nil {
			return CommitResult{}, false, keepUnknownOutcome(err)
		}
		if seen {
			return CommitResult{Version: exe.ExecutionHeader().Version, Deduplicated: true}, false, nil
		}
	}
	var ch Changes
	h := exe.ExecutionHeader()
	version := h.Version
	err = fn(&ch)
	if err != nil && cached { // fn may have failed because the cached state is stale
		return s.updateOnce(ctx, id, exe, opts, fn, false)
	}
	if err != nil {
		return CommitResult{}, false, err
	}
	if h.ID != id || h.Version != version {
		return CommitResult{}, false, invalidFieldError("fn", "must not change Header.ID or Header.Version")
	}
	if opts.EventID != "" {
		ch.Processed = opts.EventID
	}
	res, err = s.commitUntilOutcomeKnown(ctx, exe, &ch)
	again = s.shouldRerunUpdate(err, opts)
	if again && cached {
		return s.updateOnce(ctx, id, exe, opts, fn, false)
	}
	return res, again, keepUnknownOutcome(err)
}

func (s *Store) commitUntilOutcomeKnown(ctx context.Context, exe Execution, ch *Changes) (CommitResult, error) {
	c, err := s.encodeCommit(ctx, exe, ch)
	if err != nil {
		return CommitResult{}, err
	}
	res, err := s.applyEncodedCommit(ctx, c)
	var backoff mongox.Backoff
	for isResolvableUnknownOutcome(err) && ctx.Err() == nil && backoff.Wait(ctx, err, randomRetryDelay()) {
		res, err = s.applyEncodedCommit(ctx, c)
	}
	return res, err
}

// shouldRerunUpdate reports whether Update should start over after a commit failed with err.
func (s *Store) shouldRerunUpdate(err error, opts UpdateOptions) bool {
	// Do not use errors.As: a user's Codec may return an error that wraps an unrelated ConflictError.
	switch e := err.(type) {
	case *ConflictError:
		return e.Actual != 0 || opts.Create // Actual is 0 if the execution was deleted
	case *unknownOutcomeError:
		return opts.EventID != ""
	}
	return false
}

func (s *Store) loadOrCreate(ctx context.Context, id string, exe Execution, opts UpdateOptions) (eventAlreadyProcessed bool, err error) {
	if opts.EventID == "" {
		err = s.Load(ctx, id, exe)
	} else {
		eventAlreadyProcessed, err = s.LoadForEvent(ctx, id, opts.EventID, exe)
	}
	// ErrDamaged means that the execution exists, even if the error of a user's Codec wraps ErrNotFound.
	if opts.Create && errors.Is(err, ErrNotFound) && !errors.Is(err, ErrDamaged) {
		return false, resetExecution(exe, id)
	}
	return eventAlreadyProcessed, err
}

// resetExecution makes exe a new, uncommitted execution with the given ID.
func resetExecution(exe Execution, id string) error {
	h, err := headerOf(exe)
	if err != nil {
		return err
	}
	codec.ZeroExceptLocks(reflect.ValueOf(exe).Elem())
	h.ID = id
	return nil
}

// isResolvableUnknownOutcome reports whether a commit that failed with err may have been applied, and
// resending the commit can reveal whether it was.
func isResolvableUnknownOutcome(err error) bool {
	unknown, ok := err.(*unknownOutcomeError)
	return ok && !unknown.retryCannotResolve && !unknown.serverRejectsCommands
}

func randomRetryDelay() time.Duration { return time.Duration(1+rand.IntN(100)) * time.Millisecond }

// CreateChild commits child and ch as the first commit of the execution that the spawn entry e requests. It sets ID and
// ParentID in the child's Header, so the caller must not rely on those fields when it builds ch.
//
// CreateChild is idempotent, so a relay that crashed before AckSpawn can repeat it. If a child of the same
// parent already exists, at any version, it is left unchanged and the result has Deduplicated set; load the
// child if you need its state. Purge keeps the child while the spawn entry is pending or dead-lettered, so a
// repeat is safe during that time. Do not reuse an acknowledged entry: if the child has been purged or
// deleted, CreateChild creates it again.
//
// Returns ErrExists if the ID belongs to an execution with another parent.
// Returns ErrInvalid if e lacks an ID or child has been committed before. Other errors are as for Commit.
func (s *Store) CreateChild(ctx context.Context, e SpawnEntry, child Execution, ch Changes) (CommitResult, error) {
	h, err := headerOf(child)
	if err != nil {
		return CommitResult{}, err
	}
	if err := validateRequiredText("SpawnEntry.ParentID", e.ParentID); err != nil {
		return CommitResult{}, err
	}
	if err := validateRequiredText("SpawnEntry.ChildID", e.ChildID); err != nil {
		return CommitResult{}, err
	}
	if h.Version != 0 {
		return CommitResult{}, invalidFieldError("child", "must be a new execution with Version 0")
	}
	h.ID = e.ChildID
	h.ParentID = e.ParentID
	res, err := s.Commit(ctx, child, ch)
	if _, conflict := err.(*ConflictError); !conflict { // a conflict means that the child's ID is taken, perhaps by an earlier call
		return res, err
	}
	parent, version, readErr := s.readParentIDAndVersion(ctx, e.ChildID)
	if readErr != nil {
		return CommitResult{}, readErr
	}
	if parent != e.ParentID {
		return CommitResult{}, err
	}
	return CommitResult{Version: version, Deduplicated: true}, nil
}

// readParentIDAndVersion returns an execution's parent ID and its own version. The Python library harel stores the parent
// ID only inside the snapshot, so for its documents the ID is read from there.
func (s *Store) readParentIDAndVersion(ctx context.Context, id string) (parent string, version int64, err error) {
	doc, err := s.findAfterUnmatchedWrite(ctx, id, document.RowFields)
	if err != nil {
		return "", 0, wrapDriverError("read the parent of", id, err)
	}
	if doc == nil {
		return "", 0, &ConflictError{ExecutionID: id}
	}
	row := decodeSummary(document.Read(id, doc))
	return row.ParentID, row.Version, row.Err
}
