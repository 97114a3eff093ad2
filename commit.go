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

// Commit writes the snapshot of exe and all of ch in one atomic update. It uses optimistic concurrency: the
// update is a compare-and-swap that applies only if the stored version equals the Version in exe's Header,
// and increments it. A first commit (Version 0) inserts the document.
//
// Each emitted event gets a sequence number above those of the execution's earlier events; spawns are
// numbered likewise. Entries are delivered in that order. CommitResult holds the numbers, which can have gaps.
//
// If a relay of this Store is running and has a free worker, the update may also take the lease for it. A handler can
// then start before Commit returns, but never before the commit is durable.
//
// This handover of the events to the relay requires all of the following:
//   - The relay is in Run, serves the execution, and knows of no older work.
//   - The execution has no lease, backoff, pause or due entry. A commit just after another usually finds the earlier commit's lease, so
//     its events are claimed later.
//   - The commit is outside a transaction, and has at most 20 events and no spawn, ack or due timer.
//
// If the process dies between a handover and the start of the handler, the events wait for RelayConfig.LeaseFor. Events that a handler
// commits to its own execution need no claim either. RelayConfig.Observe still reports all these events as "claimed". The Bus of package
// outbox has no handover.
//
// If the reply is lost, Commit queries the server for the outcome, for at least Config.OutcomeTimeout even if
// ctx has ended. After any error the Version in memory is unchanged, and repeating the call with the same
// value and changes applies the commit at most once. If the value's encoding is not deterministic, the
// repeated call reports an applied commit as a *ConflictError with Own set. A first commit can recreate an
// execution that is deleted meanwhile; see docs/limits.md#lost-replies.
//
// With the default Codec, the stored snapshot keeps data that exe's type cannot represent, such as unknown
// members and extra digits, unless ch.ReplaceSnapshot is set; see docs/snapshots.md. This costs one more
// round trip for a value that was not loaded or committed before.
//
// If ctx carries an open transaction, the update joins it, the Version in memory is incremented at once, and
// nothing is retried. Load inside the callback, and discard the value after an abort.
//
// Keep a transaction short if it creates an execution. Another first commit with the same ID waits for the transaction, and delays the
// concurrent first commits of its process by about a second. If one of those executions is deleted or reaches version 8 within that
// second, its creator gets ErrUnknownOutcome. Load the execution after that error.
//
// A commit normally takes one round trip. Emits and spawns each add one for their sequence numbers, unless Config.SeqBlock has reserved
// them. These two are sent concurrently, or as one on a standalone whose counters no other process uses. A conflict adds one round trip. A
// duplicate event, an ack of a dead letter, or a failed handover to this store's relay adds two.
//
// Suppose that a commit is applied, its reply is lost, and the database user loses access but regains it immediately. If the execution has
// meanwhile been deleted or had eight more commits, Commit can return ErrConflict for the applied commit. Update responds to a conflict by
// running its function again, so set UpdateOptions.EventID to let it recognize the duplicate. That does not help if the execution was
// deleted.
//
// A snapshot or an event is rejected with ErrInvalid if it contains invalid UTF-8, or is nested over 10,000 levels deep.
//
// Returns ErrInvalid, before anything is sent, if exe or ch can never be written.
// Returns ErrConflict if another writer committed first, ErrExists if a first commit finds an existing
// execution, and ErrNotFound (with ErrConflict) if a loaded execution was deleted.
// Returns ErrTooLarge if the document would exceed 16 MiB.
// Returns ErrLeaseLost if the Token of an acked entry no longer holds the lease.
// Returns ErrDamaged if the document or a counter has a field of the wrong type.
// Returns ErrUnknownOutcome if the outcome could not be determined in time. On a replica set, it also
// wraps the error of a server that rejects both the write and the read that would show its outcome.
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
	c.contents, err = s.encodeCommitContents(ctx, c.header, exe, ch)
	return c, err
}

func (s *Store) applyEncodedCommit(ctx context.Context, c encodedCommit) (CommitResult, error) {
	h, contents, inTransaction := c.header, c.contents, c.inTransaction
	scope := s.leaseScopeFor(ctx, h.ID)
	contents.Acks.CoversAllPending = scope.acksAllEvents(contents.Acks)
	contents.Acks.MayEndLease = scope.mayEndLease(contents)
	start := time.Now()
	a, err := s.prepareAndApplyCommit(ctx, h, contents, inTransaction)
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
	if err != nil {
		return CommitResult{}, err
	}
	h.recordAppliedCommit(a)
	woke := !a.isHandedOver && s.wakeRelaysAfterCommit(ctx, a, inTransaction)
	if !inTransaction { // the lease caches the committed state to save a read, but not if a transaction could still undo it
		scope.recordCommit(h, a, woke, time.Since(start))
	}
	return CommitResult{
		Version:      h.Version,
		OutboxSeqs:   a.Seqs(document.Outbox),
		SpawnSeqs:    a.Seqs(document.Spawns),
		Deduplicated: a.AlreadyProcessed,
	}, nil
}

func (s *Store) prepareAndApplyCommit(ctx context.Context, h *Header, contents *document.Contents, inTransaction bool) (*commitAttempt, error) {
	a, err := mongox.RetryCall(ctx, s.cfg.OpTimeout, func(ctx context.Context) (*commitAttempt, error) {
		a, err := s.prepareCommitAttempt(ctx, h, contents, inTransaction)
		switch {
		case err != nil:
		case inTransaction:
			err = s.applyCommitInTransaction(ctx, h, a)
		default:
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
	isConfirmedByReply   bool // the server's reply to the latest send has shown that this send was applied

	offeredToken string // token of the lease that the first send has tried to take, if any
	isHandedOver bool   // a relay has the commit's events and their lease
}

// dropShortcuts makes the commit's next send independent of the stored entries and lease.
func (a *commitAttempt) dropShortcuts() { a.MayReplaceEvents, a.NewLease = false, nil }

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
	switch {
	case inTransaction && a.OldVersion == 0: // check first whether the execution exists, because a duplicate-key error would abort the caller's transaction
		if _, err := s.checkCommitStatusAndPrepareResend(ctx, h, a, nil); err != nil {
			return nil, err
		}
	case a.Trace != nil && a.TraceIndex < 0 || a.Acks.Ambiguous:
		doc, err := s.readCommitDiagnosticFields(ctx, a)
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
		if count[kind] > 0 && a.Base.SeqHigh[kind] >= document.CountLimit { // raising the counter that far would exhaust it for all executions
			return &DamagedError{ExecutionID: a.ID, Field: "seq_hi." + kind.Name(), Reason: "or the number of an entry is too high"}
		}
	}
	ctx = withoutSession(ctx)
	_, hasDeadline := ctx.Deadline()
	var backoff mongox.Backoff
	for began := time.Now(); ; { // at worst a retry leaves a gap in the numbers
		tryBegan := time.Now()
		err := mongox.Retry(ctx, func(ctx context.Context) error { return s.tryAllocateSequenceNumbers(ctx, a, count) })
		// A shared increment has Config.OpTimeout as its limit. An earlier failure to find a server is due to the client's own timeout.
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

// applyCommit sends the commit. If the update matches no document, it reads the document to find out why, and
// then either adjusts and resends the commit or returns an error.
//
// The filter requires the loaded version and that version's commit ID, which tells a recreated execution from the original. It also checks
// that the event is new, the next trace index, the times of acked timers and the lease token. After a duplicate key error of a first
// commit, the read shows whether the document is another writer's, this commit's, or only a trace.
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
			a.sendUnbatched = true // if a second batch matched nothing, the commit would wrongly appear to have failed
			matched, sendErr = s.sendCommit(ctx, a)
		}
		if a.isConfirmedByReply = matched; matched {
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
		if s.isCommitOutcomeUncertain(h, err) || readNotSent || status == writeApplied && writeErr != nil { // a write that was applied but returned an error may not be journaled yet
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
	filter, update := s.documentRules.CommitFilter(&a.Commit), s.documentRules.CommitUpdate(&a.Commit)
	// A batched update may be sent twice. A late copy must not change an execution that was deleted and
	// recreated meanwhile. So batch an update only if its filter checks the previous commit's ID, which a
	// recreated execution does not have.
	if raw, isUpdateDoc := update.(bson.Raw); isUpdateDoc && a.mayBatch(ctx, raw) && a.Base.CommitID != (document.CommitID{}) {
		return s.updateBatcherFor(a).Do(ctx, batch.Update{Filter: filter, Change: raw})
	}
	res, err := s.executions.UpdateOne(ctx, filter, update)
	return err == nil && res.MatchedCount == 1, err
}

// updateBatcherFor spreads the commits of runs with tickets over two batchers. The server executes a batch on one thread, and
// a slot is idle until the whole batch has ended.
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
