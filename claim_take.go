package mongostore

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"math"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/document"
)

// This file contains the writes that lease the due executions selected in claim.go. A claim normally takes two commands. A query reads the
// executions that have been due longest, with their events. One updateMany then leases those executions, unless their events have changed
// since the query.

// claimInterruptedError means that an attempt to lease an execution timed out or lost its connection. No
// lease was obtained, so the claim can be retried.
type claimInterruptedError struct{ error }

func (e claimInterruptedError) Unwrap() error { return e.error }

// errLeaseConfirmedLate keeps a claim whose leases were released by guardLeaseWrite from reporting that nothing is due.
var errLeaseConfirmedLate error = claimInterruptedError{context.DeadlineExceeded}

func isClaimInterrupted(err error) bool { return errors.As(err, new(claimInterruptedError)) }

// firstFatalError returns the first error other than a claimInterruptedError, or else the first error.
func firstFatalError(errs ...error) error {
	if i := slices.IndexFunc(errs, func(err error) bool { return err != nil && !isClaimInterrupted(err) }); i >= 0 {
		return errs[i]
	}
	return cmp.Or(errs...)
}

// leaseClaimableExecutions leases as many candidates as fit in one command, and returns the leases in candidate order.
//
// The fast path uses the entries that the claim's query has already read. On a standalone, the query can return a commit
// that is not journaled yet, but the claim's own write makes that commit durable before delivery.
//
// The slow path reads the entries again after it has taken the lease. It serves retries, expired leases, malformed
// entries, executions with more than 20 entries or 1 KiB of timers, and leases longer than a minute.
func (s *Store) leaseClaimableExecutions(ctx context.Context, candidates []claimableExecution, params document.ClaimParams) (leases []*Lease, err error) {
	if len(candidates) == 0 {
		return nil, nil
	}
	var withoutTimers, withTimers, slowPath []*Lease
	order := make(map[string]int, len(candidates))
	size := func(c claimableExecution) int {
		return estimateIDBytes(c.ExecutionID) + document.MaxFastPathEntries*document.SeqSize + len(c.observed.Timers)
	}
	isLongLease := document.IsLongLease(0, params.LeaseFor.Seconds())
	missedRecently := !s.claims.claimsMatchByCommit.isAllowed(s.now())
	for i, c := range mongox.SplitBatches(candidates, size)[0] {
		order[c.ExecutionID] = i
		switch {
		case !c.allEntriesRead || c.hasRequeuedEvent() || isLongLease || missedRecently && c.canStarveOnFastPath():
			slowPath = append(slowPath, c.Lease)
		case len(c.Timers) > 0:
			withTimers = append(withTimers, c.Lease)
		default:
			withoutTimers = append(withoutTimers, c.Lease)
		}
	}
	lease := func(group []*Lease, write leaseWrite) {
		if len(group) > 0 && (err == nil || isClaimInterrupted(err)) {
			taken, groupErr := s.takeLeases(ctx, group, params, write)
			leases = append(leases, taken...)
			err = firstFatalError(err, groupErr)
		}
	}
	lease(withoutTimers, s.leaseIfEntriesUnchanged)
	lease(withTimers, s.leaseIfEntriesUnchanged)
	lease(slowPath, s.leaseExecutionsIfStillDue)
	slices.SortFunc(leases, func(a, b *Lease) int { return order[a.ExecutionID] - order[b.ExecutionID] })
	return leases, err
}

// leaseWrite leases those of the candidates that are still due, with the given token.
type leaseWrite func(ctx context.Context, candidates []*Lease, token string, params document.ClaimParams) ([]*Lease, error)

// takeLeases calls write with a new token, and returns the leases that were confirmed in time.
func (s *Store) takeLeases(ctx context.Context, candidates []*Lease, params document.ClaimParams, write leaseWrite) ([]*Lease, error) {
	token := rand.Text()
	params = params.StartingAt(s.now())
	endGuard := s.guardLeaseWrite(token, params.LeaseFor, executionIDs(candidates)...)
	leases, err := write(ctx, candidates, token, params)
	if !endGuard() {
		leases = slices.DeleteFunc(leases, func(l *Lease) bool { return l.Token == token })
		err = cmp.Or(err, errLeaseConfirmedLate)
	}
	return leases, err
}

// hasRequeuedEvent reports whether one of the events has been a dead letter. In a queue of package flow, the filter of
// document.Rules.FastClaim rejects such events, so the fast path would never lease the execution.
func (c claimableExecution) hasRequeuedEvent() bool {
	return slices.ContainsFunc(c.Outbox, func(e OutboxEntry) bool { return e.wasBuried })
}

// estimateIDBytes estimates the bytes that an execution ID and a lease token take in a BSON array.
func estimateIDBytes(id string) int { return len(id) + 64 }

func executionIDs(leases []*Lease) []string {
	ids := make([]string, len(leases))
	for i, l := range leases {
		ids[i] = l.ExecutionID
	}
	return ids
}

// leaseIfEntriesUnchanged leases each execution only if its pending entries are still those that the claim has read.
// This usually saves reading the entries again after the write.
//
// Without that condition, another relay could deliver and ack the entries between the read and the write, and this
// relay would deliver them again.
func (s *Store) leaseIfEntriesUnchanged(ctx context.Context, read []*Lease, token string, params document.ClaimParams) ([]*Lease, error) {
	now := s.now()
	taken, err := s.updateUnlessLocked(ctx, params.Until, len(read), func(from, to int) (bson.D, any) {
		entries := document.EmptyEntrySet(to-from, s.claims.claimsMatchByCommit.isAllowed(now))
		for _, l := range read[from:to] {
			entries.Add(l.ExecutionID, storedKeysOfEntries(l.entries()), l.observed)
		}
		return s.documentRules.FastClaim(entries, now, params, token)
	})
	if err != nil {
		return s.readBackLeases(ctx, read, token, params, err)
	}
	if taken < len(read) {
		s.claims.claimsMatchByCommit.recordMiss()
	}
	if taken == 0 {
		return nil, nil
	}
	if taken < len(read) {
		return s.readBackLeases(ctx, read, token, params, nil)
	}
	for _, l := range read {
		l.Token = token
		l.Until = document.Time(params.Until)
		l.Attempt = 1
		l.handlerNotYetStarted = params.Queued
		l.setEntryTokensAndAttempts()
	}
	return read, nil
}

func (s *Store) leaseExecutionsIfStillDue(
	ctx context.Context, candidates []*Lease, token string, params document.ClaimParams,
) ([]*Lease, error) {
	now := s.now()
	update := s.documentRules.ClaimUpdate(now, params, token, document.FullLease)
	taken, err := s.updateUnlessLocked(ctx, params.Until, len(candidates), func(from, to int) (bson.D, any) {
		return append(document.AnyID(executionIDs(candidates[from:to])), params.ClaimableFilter(now)...), update
	})
	if err == nil && taken == 0 {
		return nil, nil
	}
	return s.readBackLeases(ctx, candidates, token, params, err)
}

// updateUnlessLocked is like updateExecutions, but gives up soon if a transaction has locked a document.
func (s *Store) updateUnlessLocked(ctx context.Context, leaseEnd float64, n int, build func(from, to int) (bson.D, any)) (modified int, err error) {
	err = s.runWriteWithLockTimeout(ctx, leaseEnd, func(ctx context.Context) error {
		res, err := s.updateExecutions(ctx, n, build)
		if err == nil {
			modified = int(res.ModifiedCount)
		}
		return err
	})
	return modified, err
}

// readBackLeases finds out which executions a batched write has leased, because the server's reply has only a count.
// The parameter cause is the write's error, or nil. If a locked or oversized document made the write fail,
// readBackLeases tries again to lease the remaining candidates.
func (s *Store) readBackLeases(ctx context.Context, candidates []*Lease, token string, params document.ClaimParams, cause error) ([]*Lease, error) {
	timeout := s.claims.timeoutForLockWaitAndWrite()
	switch {
	case cause != nil && !isOutcomeUnknown(cause) && !isDocumentFull(cause):
		return nil, cause
	case isOutcomeUnknown(cause):
		if err := s.awaitClaimDurable(ctx, executionIDs(candidates)...); err != nil {
			leases, err := s.salvageLeases(ctx, candidates, token, err)
			s.claims.trackTimedOutClaim(token, executionIDs(candidatesNotLeased(candidates, leases))...) // a later claim releases these
			return leases, err
		}
	}
	docs, err := s.readDurableLeasedDocuments(ctx, document.LeasedQuery(executionIDs(candidates), token), candidates...)
	if err != nil {
		s.claims.trackTimedOutClaim(token, executionIDs(candidates)...)
		return nil, err
	}
	leases := s.decodeLeases(ctx, docs, executionIDs(candidates), s.now())
	if cause == nil {
		return leases, nil
	}
	var more []*Lease
	rest := candidatesNotLeased(candidates, leases)
	if isOutcomeUnknown(cause) {
		s.claims.trackTimedOutClaim(token, executionIDs(rest)...)
	}
	switch {
	case len(rest) == 0:
	case mongo.IsTimeout(cause) && s.claims.timeoutForLockWaitAndWrite() >= 2*timeout: // a slower server explains the timeout
		more, err = s.takeLeases(ctx, rest, params, s.leaseExecutionsIfStillDue)
	case mongo.IsTimeout(cause):
		more, err = s.claimIfOneIsLocked(ctx, rest, params)
	case isDocumentFull(cause):
		more, err = s.claimIndividually(ctx, rest, params)
	default:
		err = claimInterruptedError{cause}
	}
	return append(leases, more...), err
}

// salvageLeases returns the leases that a claim has taken on the available shards, after another shard has failed to
// confirm the claim's writes. The parameter cause is the error of that failure. Without this function, one unavailable
// shard would make every claim that involves it return no leases at all.
func (s *Store) salvageLeases(ctx context.Context, candidates []*Lease, token string, cause error) ([]*Lease, error) {
	if !s.isSharded() || s.cfg.WriteConcern.W != "majority" { // only a majority read proves that a lease is durable
		return nil, cause
	}
	ids := executionIDs(candidates)
	docs, _, err := s.pollExecutionDocs(ctx, document.LeasedQuery(ids, token))
	if err != nil {
		return nil, claimInterruptedError{cause}
	}
	return s.decodeLeases(ctx, docs, ids, s.now()), claimInterruptedError{cause}
}

func candidatesNotLeased(candidates, taken []*Lease) []*Lease {
	ids := make(map[string]bool, len(taken))
	for _, l := range taken {
		ids[l.ExecutionID] = true
	}
	return slices.DeleteFunc(slices.Clone(candidates), func(l *Lease) bool { return ids[l.ExecutionID] })
}

// readDurableLeasedDocuments reads the documents of leased executions and waits until they are on disk.
// Otherwise a relay could deliver events of a commit that a server crash then loses.
func (s *Store) readDurableLeasedDocuments(ctx context.Context, leased document.Query, known ...*Lease) ([]bson.Raw, error) {
	docs, err := s.findExecutionDocs(ctx, leased)
	if err != nil {
		return nil, err
	}
	// The versions in the parameter known are already durable. Wait for the disk only for documents at another version.
	durable := make(map[string]int64, len(known))
	for _, l := range known {
		durable[l.ExecutionID] = l.executionVersion
	}
	var newer []int
	for i, doc := range docs {
		if r := document.ReadFound(doc); r.Version() != durable[r.ID] {
			newer = append(newer, i)
		}
	}
	if allDurable, err := s.awaitAllDocumentsDurable(ctx, docs, newer); allDurable || err != nil {
		return docs, err
	}
	errs := make([]error, len(newer))
	wait.RunConcurrently(len(newer), func(i int) {
		doc := docs[newer[i]]
		var stillCommitted bool
		stillCommitted, errs[i] = s.awaitDocumentDurable(ctx, document.StillCommittedFilter(doc), document.ReadFound(doc).ID)
		if !stillCommitted {
			docs[newer[i]] = nil
		}
	})
	return slices.DeleteFunc(docs, func(doc bson.Raw) bool { return doc == nil }), cmp.Or(errs...)
}

// awaitAllDocumentsDurable is like awaitDocumentDurable, with one command for the documents at the given indexes.
func (s *Store) awaitAllDocumentsDurable(ctx context.Context, docs []bson.Raw, indexes []int) (allFound bool, err error) {
	if len(indexes) < 2 {
		return false, nil
	}
	updates := make([]mongo.WriteModel, len(indexes))
	for i, index := range indexes {
		noChange := bson.D{{Key: "$set", Value: document.ByID(document.ReadFound(docs[index]).ID)}}
		updates[i] = mongo.NewUpdateOneModel().SetFilter(document.StillCommittedFilter(docs[index])).SetUpdate(noChange)
	}
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	res, err := s.executions.UpdateUnordered(ctx, updates)
	return err == nil && res.MatchedCount == int64(len(indexes)), err
}

// isDocumentFull reports whether the server rejected an update because the document would exceed 16 MiB.
func isDocumentFull(err error) bool {
	return mongox.HasCode(err, mongox.CodeObjectTooLarge, mongox.CodeUpdateTooLarge)
}

// claimIndividually claims the candidates individually and concurrently. It is the fallback for a batch in
// which one document has no space for a lease or is locked by a user's transaction.
func (s *Store) claimIndividually(ctx context.Context, candidates []*Lease, params document.ClaimParams) ([]*Lease, error) {
	leases := make([]*Lease, len(candidates))
	errs := make([]error, len(candidates))
	wait.RunConcurrently(len(candidates), func(i int) { leases[i], errs[i] = s.claimExecution(ctx, candidates[i].ExecutionID, params) })
	return slices.DeleteFunc(leases, func(l *Lease) bool { return l == nil }), firstFatalError(errs...)
}

// claimExecution leases one execution, or returns nil if it is not due or is already leased.
//
// The lease is stored in the document, so near the 16 MiB limit claimExecution tries smaller forms of the lease.
// Store.Stuck does not list an execution with such a lease. The smallest form needs 47 bytes, counts no attempts, and
// removes updated_at until the next commit. If even that form does not fit, claimExecution calls Config.OnDamaged and
// postpones the execution by a minute.
func (s *Store) claimExecution(ctx context.Context, id string, params document.ClaimParams) (*Lease, error) {
	const (
		shortTokenLen   = 8
		postponeSeconds = 60
	)
	l, err := s.leaseAndReadExecution(ctx, id, rand.Text(), params, document.FullLease)
	for size := document.CompactLease; isDocumentFull(err) && size <= document.MinimalLease; size++ {
		s.rateLimitedLog.Warn("mongostore: execution is near the 16 MiB document limit; delivery continues, but its last error may not be recorded", "execution", id)
		l, err = s.leaseAndReadExecution(ctx, id, rand.Text()[:shortTokenLen], params, size)
		if l != nil {
			l.omitsOptionalLeaseFields = true
		}
	}
	if isDocumentFull(err) {
		s.reportDamage(&DamagedError{ExecutionID: id, Field: "lease", Reason: "does not fit within the 16 MiB document limit; acknowledge an entry or commit a smaller snapshot", cause: err})
		_, err = s.updateWithRetry(ctx, document.ByID(id), document.SetDueAt(s.now()+postponeSeconds))
	}
	return l, err
}

// leaseAndReadExecution leases one execution and reads its entries in a single round trip.
func (s *Store) leaseAndReadExecution(
	ctx context.Context, id, token string, params document.ClaimParams, size document.LeaseSize,
) (*Lease, error) {
	return s.leaseAndRead(ctx, id, token, params, func(ctx context.Context, now float64, params document.ClaimParams) (bson.Raw, error) {
		filter := append(document.ByID(id), params.ClaimableFilter(now)...)
		opts := options.FindOneAndUpdate().SetReturnDocument(options.After).SetProjection(document.LeasedFields).SetHint(document.OnlyID)
		return s.executions.FindOneAndUpdate(ctx, filter, s.documentRules.ClaimUpdate(now, params, token, size), opts)
	})
}

// leaseAndRead calls write, which tries to lease the execution with the token and returns the resulting document.
func (s *Store) leaseAndRead(
	ctx context.Context, id, token string, params document.ClaimParams,
	write func(ctx context.Context, now float64, params document.ClaimParams) (bson.Raw, error),
) (l *Lease, err error) {
	endGuard := s.guardLeaseWrite(token, params.LeaseFor, id)
	defer func() {
		if !endGuard() {
			l = nil
			err = cmp.Or(err, errLeaseConfirmedLate)
		}
	}()
	now := s.now()
	params = params.StartingAt(now)
	var doc bson.Raw
	err = s.runWriteWithLockTimeout(ctx, params.Until, func(ctx context.Context) (err error) {
		doc, err = write(ctx, now, params)
		return err
	})
	switch {
	case errors.Is(err, mongo.ErrNoDocuments):
		return nil, nil
	case writeMayHaveApplied(err) && !isDocumentFull(err):
		if doc, err = s.readBackLeasedDocument(ctx, id, token, err); err != nil {
			return nil, err
		}
	case err != nil:
		return nil, err
	}
	if document.LeaseOf(doc).Token != token {
		return nil, nil // the execution had no due entries
	}
	if leases := s.decodeLeases(ctx, []bson.Raw{doc}, []string{id}, now); len(leases) > 0 {
		leases[0].wasClaimedIndividually = true
		return leases[0], nil
	}
	return nil, nil
}

// readBackLeasedDocument checks whether a claim that returned an error has leased the execution anyway. It
// returns the document if the document holds the given lease token, and an error otherwise.
func (s *Store) readBackLeasedDocument(ctx context.Context, id, token string, cause error) (bson.Raw, error) {
	if err := s.awaitClaimDurable(ctx, id); err != nil {
		s.claims.trackTimedOutClaim(token, id)
		return nil, err
	}
	docs, err := s.readDurableLeasedDocuments(ctx, document.LeasedQuery([]string{id}, token))
	switch {
	case err != nil:
		s.claims.trackTimedOutClaim(token, id)
		return nil, err
	case len(docs) > 0:
		return docs[0], nil
	case isOutcomeUnknown(cause):
		s.claims.trackTimedOutClaim(token, id)
		return nil, claimInterruptedError{cause}
	}
	return nil, cause
}

// decodeLeases builds the leases of claimed documents in the order of ids, and dead-letters malformed entries. It releases
// an execution that has been paused meanwhile.
func (s *Store) decodeLeases(ctx context.Context, docs []bson.Raw, ids []string, now float64) (leases []*Lease) {
	byID := make(map[string]bson.Raw, len(docs))
	for _, doc := range docs {
		byID[rawbson.String(doc.Lookup("_id"))] = doc
	}
	for _, id := range ids {
		doc, ok := byID[id]
		if !ok {
			continue
		}
		l, malformed := s.decodeLease(id, doc, now)
		switch {
		case !pausedAt(doc).IsZero(): // paused after the claim's write; doc may have entries from during the pause, which must wait
			if s.Release(ctx, l) != nil {
				s.claims.trackTimedOutClaim(l.Token, id)
			}
		case len(malformed) == 0 || s.tryKeepLeaseWithoutMalformedEntries(ctx, l, malformed):
			leases = append(leases, l)
		}
	}
	return leases
}

// tryKeepLeaseWithoutMalformedEntries dead-letters the malformed entries of a lease and reports whether any entries remain
// to deliver. If not, it ends the lease. It only logs errors, so that one document cannot fail a whole claim.
func (s *Store) tryKeepLeaseWithoutMalformedEntries(ctx context.Context, l *Lease, malformed []document.MalformedEntry) bool {
	err := s.deadLetterMalformedEntries(ctx, l, malformed)
	switch {
	case err != nil:
		s.cfg.Logger.Warn("mongostore: failed to dead-letter malformed entries", "execution", l.ExecutionID, "error", err)
		_ = s.Retry(ctx, l, time.Minute, err) // on failure the lease simply expires
		return false
	case len(l.entries()) == 0:
		_ = s.Complete(ctx, l) // on failure the lease simply expires
		return false
	}
	return true
}

// matchByCommitPauseSeconds is how long matchByCommitPolicy disables the cheaper filter after a miss. The pause must
// exceed maxSecondsBetweenQueueHeadReads. Otherwise it could end before the claimer has returned to the execution that
// was missed, and the cheaper filter could miss that execution forever.
const matchByCommitPauseSeconds = 2 * maxSecondsBetweenQueueHeadReads

// matchByCommitPolicy decides which filter a write for many leases uses to check that the entries are unchanged. The
// cheaper filter compares commit IDs instead of entries (see document.EntrySet.MayMatchByCommit), so it misses an
// execution that has had any commit since the read. A miss costs extra commands, so after each miss the exact filter is
// used for a while. The zero value allows the cheaper filter.
type matchByCommitPolicy struct {
	mu             sync.Mutex
	hasNewMiss     bool
	isPaused       bool
	pauseStartedAt float64 // Unix seconds by Config.Clock
}

// isAllowed reports whether the next write may use the cheaper filter. A pause starts with the first write
// after a miss. If it started with the miss, a claimer that rarely claims would never use the exact filter.
func (p *matchByCommitPolicy) isAllowed(now float64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hasNewMiss {
		p.hasNewMiss = false
		p.isPaused = true
		p.pauseStartedAt = now
	}
	return !p.isPaused || math.Abs(now-p.pauseStartedAt) > matchByCommitPauseSeconds
}

func (p *matchByCommitPolicy) recordMiss() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.hasNewMiss = true
}

// canStarveOnFastPath reports whether frequent commits could keep FastClaim from ever leasing a due entry. FastClaim
// requires all timers to be unchanged, so it misses an execution that keeps rescheduling one, such as an idle timeout.
func (l *Lease) canStarveOnFastPath() bool {
	return len(l.Timers) > 0 && (!l.hasAllTimers || l.numEntries() > 1)
}
