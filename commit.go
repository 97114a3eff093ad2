package mongostore

import (
	"cmp"
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/batch"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/sequence"
)

// Commit writes exe and all of ch in one atomic update, and increments exe's Version. The update applies only if the
// stored version equals that Version. Version 0 creates the execution. Most callers want [Store.Update].
//
// No error changes exe's Version, and it is safe to repeat a call with the same exe and ch, and a new ctx if need be. The
// commit is applied at most once, unless the execution is deleted or the database user loses access meanwhile.
//
// If the execution has already processed the event ch.Processed, Commit writes nothing, resets exe as Load does,
// and sets Deduplicated in the result. If Version is outdated, Commit may return ErrConflict instead.
//
// Commit joins an open transaction in ctx, and then increments Version at once and retries nothing. Load inside the
// transaction's callback, and discard exe after an abort. Commit silently misses a transaction of version 1 of the
// MongoDB driver; see docs/servers.md#version-1-of-the-driver.
//
// Commit returns these errors, and otherwise the driver's:
//   - ErrConflict if another writer committed first. Load again and redo your change; see also [ConflictError]. The error
//     also matches ErrExists if a first commit finds an execution, and ErrNotFound if the execution was deleted.
//   - ErrUnknownOutcome if it could not learn whether the commit was applied. Repeat the call without reloading.
//   - ErrInvalid, before anything is sent, if exe or ch can never be written.
//   - ErrTooLarge if the document would exceed 16 MiB.
//   - ErrLeaseLost if the Token of an acked entry no longer holds the lease.
//   - ErrDamaged if the document or a counter has a field of the wrong type.
//
// See docs/store/commits.md#commits.
func (s *Store) Commit(ctx context.Context, exe Execution, ch Changes) (CommitResult, error) {
	c, err := s.encodeCommit(ctx, exe, &ch)
	if err != nil {
		return CommitResult{}, err
	}
	return s.applyEncodedCommit(ctx, c)
}

// encodedCommit is a validated, encoded commit. Its bytes are the same on every send, even if the value's
// encoding is not deterministic.
type encodedCommit struct {
	execution     Execution
	header        *Header
	contents      *document.Contents
	inTransaction bool
}

func (s *Store) encodeCommit(ctx context.Context, exe Execution, ch *Changes) (c encodedCommit, err error) {
	if c.header, err = headerOf(exe); err != nil {
		return c, err
	}
	if err := ctx.Err(); err != nil {
		return c, wrapDriverError("commit", c.header.ID, err)
	}
	if c.inTransaction, err = hasOpenTransaction(ctx); err != nil {
		return c, err
	}
	c.execution = exe
	c.contents, err = s.encodeCommitContents(ctx, c.header, exe, ch)
	return c, err
}

func (s *Store) applyEncodedCommit(ctx context.Context, c encodedCommit) (CommitResult, error) {
	h := c.header
	contents := c.contents
	inTransaction := c.inTransaction
	scope := s.leaseScopeFor(ctx, h.ID)
	contents.Acks.CoversAllPending = scope.acksAllEvents(contents.Acks)
	contents.Acks.MayEndLease = scope.mayEndLease(contents)
	start := time.Now()
	a, err := s.prepareAndApplyCommit(ctx, h, contents, inTransaction)
	// A commit must not fail because of optional data. If the document is full, retry without the times of the trace
	// steps, then without the metadata of Config.Carry, then without recording the commit's acks in the stored lease.
	if errors.Is(err, ErrTooLarge) && !inTransaction && contents.Trace != nil {
		contents.DropsTraceTimes = true
		a, err = s.prepareAndApplyCommit(ctx, h, contents, inTransaction)
	}
	if err != nil && !inTransaction && s.tryDropMetadataAfterRejection(a, err) {
		a, err = s.prepareAndApplyCommit(ctx, h, contents, inTransaction)
	}
	if isDocumentFull(err) && !inTransaction && contents.Acks.Token != "" && len(contents.Timers) == 0 {
		contents.Acks.Unrecorded = true
		a, err = s.prepareAndApplyCommit(ctx, h, contents, inTransaction)
	}
	if errors.Is(err, errAlreadyProcessed) {
		return s.reloadDuplicate(ctx, c)
	}
	if err != nil {
		return CommitResult{}, err
	}
	h.recordAppliedCommit(a)
	s.notifyActivation(ctx, a)
	woke := !a.isHandedOver && s.wakeRelaysAfterCommit(ctx, a, inTransaction)
	if !inTransaction { // cache the committed state for the handler's next Update, unless an abort could still undo the commit
		scope.recordCommit(h, a, woke, time.Since(start))
	}
	return CommitResult{Version: h.Version, OutboxSeqs: a.Seqs(document.Outbox), SpawnSeqs: a.Seqs(document.Spawns)}, nil
}

func (s *Store) prepareAndApplyCommit(ctx context.Context, h *Header, contents *document.Contents, inTransaction bool) (*commitAttempt, error) {
	a, err := mongox.RetryCall(ctx, s.cfg.OpTimeout, func(ctx context.Context) (*commitAttempt, error) {
		a, err := s.prepareCommitAttempt(ctx, h, contents, inTransaction)
		switch {
		case err != nil:
		case inTransaction:
			err = s.applyCommitInTransaction(ctx, h, a)
		default:
			defer s.notifyDuringCommit(a)()
			err = s.applyCommitAndHandOver(ctx, h, a)
		}
		return a, err
	})
	return a, wrapDriverError("commit", h.ID, err)
}

// commitAttempt is one commit being sent to the server, with its commit ID and sequence numbers.
type commitAttempt struct {
	document.Commit
	sendUnbatched        bool // this is a resend, which must not share a command with other commits
	insertWasProcessed   bool // the server has processed the commit's insert, but the result was lost
	resendOutcomeUnknown bool // the commit was resent on its own, and the outcome of that resend is unknown
	isConfirmedByReply   bool // the server's reply to the latest send reported success

	offeredToken string // token of the lease that the first send tried to take for a local relay, if any
	isHandedOver bool   // the commit took the lease, and a local relay has received its events in memory
}

// dropShortcuts turns off two optimizations for the commit's next send: overwriting the stored list of events, and
// taking the lease for a local relay. With these optimizations, the update matches no document if another writer has
// added an event or taken the lease.
func (a *commitAttempt) dropShortcuts() {
	a.MayReplaceEvents = false
	a.NewLease = nil
}

// prepareCommitAttempt assigns a commit its ID and sequence numbers. If the caller is repeating a commit
// whose outcome is unknown, the earlier ID and numbers are reused, so that it is applied at most once.
func (s *Store) prepareCommitAttempt(ctx context.Context, h *Header, contents *document.Contents, inTransaction bool) (*commitAttempt, error) {
	if unresolved := h.commitsWithUnknownOutcome(); unresolved != nil && !inTransaction {
		if same := unresolved.findByContentsHash(hashCommitContents(contents)); same != nil {
			again := same.attempt
			return &again, nil
		}
	}
	a := &commitAttempt{Commit: document.NewCommit(contents, h.cachedDocumentState())}
	if a.Processed != h.cache.unprocessedEventID {
		if err := s.rejectMovedID(ctx, a, a.Base.Moved); err != nil {
			return nil, err
		}
	}
	s.prepareMove(ctx, a)
	switch {
	// Check first whether the execution exists, because a duplicate key error would abort the caller's transaction.
	case inTransaction && a.OldVersion == 0:
		if _, err := s.checkCommitStatusAndPrepareResend(ctx, h, a, nil); err != nil {
			return nil, err
		}
	case a.Trace != nil && a.TraceIndex < 0 || a.Acks.Ambiguous:
		doc, err := s.readCommitDiagnosticFields(ctx, s.latestReader, a)
		if err != nil {
			return nil, err
		}
		a.RefreshTraceIndex(doc) // accepts a nil doc; a missing document is detected when the commit is sent
		a.RefreshAckedTimers(doc)
	}
	return a, s.allocateSequenceNumbers(ctx, a)
}

func (s *Store) allocateSequenceNumbers(ctx context.Context, a *commitAttempt) error {
	count := sequence.Counts{a.Count(document.Outbox), a.Count(document.Spawns)}
	if count == (sequence.Counts{}) {
		return nil
	}
	for _, kind := range document.SequencedKinds {
		if count[kind] > 0 && a.Base.SeqHigh[kind] >= document.CountLimit { // one damaged document must not raise the shared counter to its limit
			return &DamagedError{ExecutionID: a.ID, Field: "seq_hi." + kind.Name(), Reason: "or the number of an entry is too high"}
		}
	}
	ctx = withoutSession(ctx)
	_, hasDeadline := ctx.Deadline()
	var backoff mongox.Backoff
	for began := time.Now(); ; { // at worst a retry leaves a gap in the numbers
		tryBegan := time.Now()
		err := mongox.Retry(ctx, func(ctx context.Context) error { return s.tryAllocateSequenceNumbers(ctx, a, count) })
		// Concurrent commits share one increment, which times out after Config.OpTimeout even if ctx has time left, so try again.
		// Do not retry if the driver gave up finding a server sooner than that: the user chose that shorter timeout.
		isCutShort := hasDeadline && mongo.IsTimeout(err) && (!mongox.IsNotSent(err) || time.Since(tryBegan) >= s.cfg.OpTimeout)
		mayRetry := isCutShort || mongox.IsOverloaded(err) && time.Since(began) <= s.cfg.OpTimeout
		if !mayRetry || ctx.Err() != nil || !backoff.Wait(ctx, err, 0) {
			return err
		}
	}
}

func (s *Store) tryAllocateSequenceNumbers(ctx context.Context, a *commitAttempt, count sequence.Counts) error {
	switch usesRanges, err := s.usesRanges(ctx); {
	case err != nil:
		return err
	case usesRanges:
		return s.rangeAllocators.allocate(ctx, &a.Commit)
	}
	first, err := s.seqAllocator.Allocate(ctx, count, a.Base.SeqHigh)
	if err == nil {
		a.SetSeqs(first, [2]int64{})
	}
	return err
}

// applyCommit sends the commit. If the update matches no document, it reads the document to find out why, and then
// either adjusts and resends the commit or returns an error.
//
// The update's filter requires the loaded version. It also requires that version's commit ID, so that it cannot match
// an execution that was deleted and recreated. The filter also checks that the trace index is the next one, and that
// acked timers have the expected times. If one of these checks fails, the commit can be adjusted and resent. If the lease
// token has changed, or the processed event's ID is known, it cannot.
//
// If a first commit gets a duplicate key error, the read shows whether the existing document is another writer's, this
// commit's, or holds only steps from AppendTrace.
func (s *Store) applyCommit(ctx context.Context, h *Header, a *commitAttempt) error {
	const maxSends = 4
	var sendErr error
	// If the commit acks all pending events, overwriting the stored list is cheaper than editing it.
	a.MayReplaceEvents = a.Acks.CoversAllPending
	for try := range maxSends {
		// The commit's trace step needs the next free number, which concurrent AppendTrace calls can keep
		// taking first. So on the last try, let the server assign the number.
		a.ServerTraceIndex = a.Trace != nil && try == maxSends-1 && a.Mode != document.ModeInsert
		var matched bool
		matched, sendErr = s.sendCommit(ctx, a)
		if errors.Is(sendErr, batch.ErrRejected) {
			s.rememberIfDriverMayHaveRetried(ctx, h, a)
			a.sendUnbatched = true // the rejected batch may have applied the commit, and a second batch would then report it as failed
			matched, sendErr = s.sendCommit(ctx, a)
		}
		a.isConfirmedByReply = matched
		if matched {
			return nil
		}
		hadLease := a.NewLease != nil
		if hadLease && (isDocumentFull(sendErr) || errors.Is(sendErr, ErrTooLarge)) { // the commit may fit without the lease
			a.dropShortcuts()
			continue
		}
		if s.isCommitOutcomeUncertain(h, sendErr) {
			return s.resolveUnknownOutcome(ctx, h, a, sendErr)
		}
		writeErr := sendErr
		if a.Mode == document.ModeInsert && mongo.IsDuplicateKeyError(sendErr) {
			writeErr = nil // treat an existing document like a version mismatch
		}
		status, err := s.checkCommitStatusAndPrepareResend(ctx, h, a, writeErr)
		if errors.As(err, new(rejectedReadError)) { // do not wait, because the server may keep rejecting commands
			return &unknownOutcomeError{executionID: a.ID, serverRejectsCommands: true, cause: cmp.Or(writeErr, err)}
		}
		// The call above reads the document to learn whether the commit was applied. If that read could not
		// be sent, the outcome is unknown: a write error describes only the last of the driver's tries.
		readNotSent := mongox.IsNotSent(err) && !mongox.IsNotSent(sendErr)
		// A write that was applied but returned an error also needs resolving, because it may not be journaled yet.
		if s.isCommitOutcomeUncertain(h, err) || readNotSent || status == writeApplied && writeErr != nil {
			return s.resolveUnknownOutcome(ctx, h, a, cmp.Or(err, sendErr))
		}
		if status != writeNeedsResend {
			return err
		}
		if hadLease {
			s.busyExecutions.record(a.ID, true, a.Now)
		}
		a.dropShortcuts() // another writer may have added events or taken the lease
	}
	if sendErr != nil {
		return sendErr // for example a duplicate key in a user-defined unique index
	}
	return s.diagnoseUnmatchedCommit(ctx, a)
}

// isCommitOutcomeUncertain reports whether a commit may have been applied although it failed with err. Either
// this write may have reached the server, or it was not sent but an earlier one is still unconfirmed.
func (s *Store) isCommitOutcomeUncertain(h *Header, err error) bool {
	return isOutcomeUnknown(err) || h.commitsWithUnknownOutcome() != nil && mongox.IsNotSent(err)
}

// applyCommitInTransaction sends the commit. If the update matches no document although the version is right,
// it rebuilds the update from the stored document and resends it once. Driver errors keep their labels, so
// that the caller's transaction can retry.
func (s *Store) applyCommitInTransaction(ctx context.Context, h *Header, a *commitAttempt) error {
	for range 2 {
		matched, err := s.sendCommit(ctx, a)
		if err != nil {
			return s.diagnoseDamagedField(ctx, a, err)
		}
		if matched {
			return nil
		}
		if _, err = s.checkCommitStatusAndPrepareResend(ctx, h, a, nil); err != nil {
			return err
		}
	}
	return s.diagnoseUnmatchedCommit(ctx, a)
}

// maxBatchedCommitBytes limits a write that is batched with other commits, because a large write would delay
// the whole batch.
const maxBatchedCommitBytes = 64 << 10

func (a *commitAttempt) mayBatch(ctx context.Context, write bson.Raw) bool {
	return len(write) <= maxBatchedCommitBytes && !a.sendUnbatched && mongo.SessionFromContext(ctx) == nil
}

// sendCommit writes the commit once and reports whether the document was at the expected version.
func (s *Store) sendCommit(ctx context.Context, a *commitAttempt) (matched bool, err error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	if a.Mode == document.ModeInsert {
		return s.insertExecution(ctx, a)
	}
	filter := s.documentRules.CommitFilter(&a.Commit)
	update := s.documentRules.CommitUpdate(&a.Commit)
	// A batched update may be sent twice. A late copy must not change an execution that was deleted and
	// recreated meanwhile. So batch an update only if its filter checks the previous commit's ID, which a
	// recreated execution does not have.
	if raw, isUpdateDoc := update.(bson.Raw); isUpdateDoc && a.mayBatch(ctx, raw) && a.Base.CommitID != (document.CommitID{}) {
		return s.updateBatcherFor(a).Do(ctx, batch.Update{Filter: filter, Change: raw})
	}
	res, err := s.executions.UpdateOne(ctx, filter, update)
	return err == nil && res.MatchedCount == 1, err
}

// updateBatcherFor returns the batcher for a commit. Commits of workflow runs that use a concurrency or rate limit
// (Tickets) alternate between two batchers. The server executes a batch on one thread, and a run cannot use its slot in
// the limit until the whole batch has ended, so two smaller batches leave slots idle for less time.
func (s *Store) updateBatcherFor(a *commitAttempt) *batch.Group[batch.Update, bool] {
	if a.Tickets != nil && s.ticketedCommits.Add(1)%2 == 0 {
		return s.secondUpdateBatcher
	}
	return s.updateBatcher
}

func (s *Store) insertExecution(ctx context.Context, a *commitAttempt) (inserted bool, err error) {
	doc := s.documentRules.NewDocument(&a.Commit)
	if len(doc) > maxDocumentBytes { // the server has no distinct error code for an oversized insert
		return false, newTooLargeError("commit", a.ID, len(doc))
	}
	if !a.mayBatch(ctx, doc) || s.executions.RefusesInterrupts() {
		return batch.Inserts{Coll: s.executions}.SendOne(ctx, doc)
	}
	a.sendUnbatched = true // a batch does not say which unique index a document violates, so a resend goes alone
	return s.insertBatcher.Do(ctx, doc)
}
