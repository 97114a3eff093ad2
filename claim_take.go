package mongostore

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/runner"
)

// This file contains the writes that lease the due executions selected in claim.go.

// unclaimedError wraps the error of a claim's write that timed out or lost its connection without taking a
// lease. The execution may still be due.
type unclaimedError struct{ error }

func (e unclaimedError) Unwrap() error { return e.error }

func isUnclaimed(err error) bool { return errors.As(err, new(unclaimedError)) }

// firstFatalError returns the first error that is not an unclaimedError, or else the first unclaimedError.
func firstFatalError(errs ...error) error {
	if i := slices.IndexFunc(errs, func(err error) bool { return err != nil && !isUnclaimed(err) }); i >= 0 {
		return errs[i]
	}
	return cmp.Or(errs...)
}

// leaseCandidates leases as many candidates as fit in one command, and returns the leases in candidate order.
func (s *Store) leaseCandidates(ctx context.Context, candidates []candidate, terms document.ClaimParams) (leases []*Lease, err error) {
	if len(candidates) == 0 {
		return nil, nil
	}
	var fullyRead, rest []*Lease
	order := make(map[string]int, len(candidates))
	size := func(c candidate) int { return idSize(c.ExecutionID) + document.MaxFastPathEntries*document.SeqSize }
	for i, c := range mongox.SplitBatches(candidates, size)[0] {
		order[c.ExecutionID] = i
		if c.fullyRead && !document.IsLongLease(s.now(), terms.Until) {
			fullyRead = append(fullyRead, c.Lease)
		} else {
			rest = append(rest, c.Lease)
		}
	}
	if len(fullyRead) > 0 {
		leases, err = s.leaseIfUnchanged(ctx, fullyRead, terms)
	}
	if (err == nil || isUnclaimed(err)) && len(rest) > 0 {
		more, restErr := s.leaseIfFree(ctx, rest, terms)
		leases, err = append(leases, more...), firstFatalError(err, restErr)
	}
	slices.SortFunc(leases, func(a, b *Lease) int { return order[a.ExecutionID] - order[b.ExecutionID] })
	return leases, err
}

// idSize estimates the bytes that an execution ID and a lease token take in a BSON array.
func idSize(id string) int { return len(id) + 64 }

func executionIDs(leases []*Lease) []string {
	ids := make([]string, len(leases))
	for i, l := range leases {
		ids[i] = l.ExecutionID
	}
	return ids
}

// leaseIfUnchanged leases executions whose pending entries were all read, provided those entries have not
// changed since. If every execution is leased, no second read is needed.
func (s *Store) leaseIfUnchanged(ctx context.Context, read []*Lease, terms document.ClaimParams) ([]*Lease, error) {
	var entries document.EntrySet
	for _, l := range read {
		entries.Add(l.ExecutionID, keysOf(l.entries()))
	}
	token := rand.Text()
	filter, update := s.rules.FastClaim(&entries, s.now(), terms, token)
	taken, err := s.updateUnlessLocked(ctx, filter, update)
	if err != nil {
		return s.readBackLeases(ctx, read, token, terms, err)
	}
	if taken == 0 {
		return nil, nil
	}
	if taken < len(read) {
		return s.readBackLeases(ctx, read, token, terms, nil)
	}
	for _, l := range read {
		l.Token, l.Until, l.Attempt = token, document.Time(terms.Until), 1
		l.queued = terms.Queued
		l.stampEntries()
	}
	return read, nil
}

// leaseIfFree leases the candidates that are still due and unleased, and then reads their entries.
func (s *Store) leaseIfFree(ctx context.Context, candidates []*Lease, terms document.ClaimParams) ([]*Lease, error) {
	token, now := rand.Text(), s.now()
	filter := append(document.AnyID(executionIDs(candidates)), terms.ClaimableFilter(now)...)
	taken, err := s.updateUnlessLocked(ctx, filter, s.rules.ClaimUpdate(now, terms, token, document.FullLease))
	if err == nil && taken == 0 {
		return nil, nil
	}
	return s.readBackLeases(ctx, candidates, token, terms, err)
}

// updateUnlessLocked runs UpdateMany, but gives up soon if a transaction has locked a document. The filter
// must select by _id.
func (s *Store) updateUnlessLocked(ctx context.Context, filter bson.D, update any) (modified int, err error) {
	err = s.withLockTimeout(ctx, func(ctx context.Context) error {
		res, err := s.executions.UpdateMany(ctx, filter, update, options.UpdateMany().SetHint(document.OnlyID))
		if err == nil {
			modified = int(res.ModifiedCount)
		}
		return err
	})
	return modified, err
}

// readBackLeases reads which candidates a batched claim has leased, because the write's reply does not say.
// cause is the write's error, or nil. If one locked or full document may have failed the whole batch, the
// remaining candidates are claimed again.
func (s *Store) readBackLeases(ctx context.Context, candidates []*Lease, token string, terms document.ClaimParams, cause error) ([]*Lease, error) {
	timeout := s.lockTimeout()
	switch {
	case cause != nil && !isOutcomeUnknown(cause) && !isDocumentFull(cause):
		return nil, cause
	case isOutcomeUnknown(cause):
		if err := s.awaitWrites(ctx); err != nil { // otherwise the read could miss a lease that was granted
			return nil, err
		}
	}
	docs, err := s.readDurable(ctx, document.LeasedQuery(executionIDs(candidates), token), candidates...)
	if err != nil {
		return nil, err
	}
	leases := s.readLeases(ctx, docs, executionIDs(candidates), s.now())
	if cause == nil {
		return leases, nil
	}
	var more []*Lease
	rest := notTaken(candidates, leases)
	if isOutcomeUnknown(cause) {
		s.expectLateLeases(token, executionIDs(rest)...)
	}
	switch {
	case len(rest) == 0:
	case mongo.IsTimeout(cause) && s.lockTimeout() >= 2*timeout: // the write latency has risen, so the cause was a slow server and not a lock
		more, err = s.leaseIfFree(ctx, rest, terms)
	case mongo.IsTimeout(cause) || isDocumentFull(cause):
		more, err = s.claimEach(ctx, rest, terms)
	default:
		err = unclaimedError{cause}
	}
	return append(leases, more...), err
}

func notTaken(candidates, taken []*Lease) []*Lease {
	ids := make(map[string]bool, len(taken))
	for _, l := range taken {
		ids[l.ExecutionID] = true
	}
	return slices.DeleteFunc(slices.Clone(candidates), func(l *Lease) bool { return ids[l.ExecutionID] })
}

// readDurable reads leased executions and waits until the result is durable, because a standalone server
// shows a commit before journaling it. An execution whose version matches a lease in known needs no wait.
func (s *Store) readDurable(ctx context.Context, leased document.Query, known ...*Lease) ([]bson.Raw, error) {
	docs, err := s.find(ctx, leased)
	if err != nil {
		return nil, err
	}
	durable := make(map[string]int64, len(known))
	for _, l := range known {
		durable[l.ExecutionID] = l.version
	}
	var newer []int
	for i, doc := range docs {
		if r := document.ReadFound(doc); r.Version() != durable[r.ID] {
			newer = append(newer, i)
		}
	}
	errs := make([]error, len(newer))
	runner.RunConcurrently(len(newer), func(i int) {
		doc := docs[newer[i]]
		var stillCommitted bool
		if stillCommitted, errs[i] = s.awaitDurable(ctx, document.StillCommittedFilter(doc), document.ReadFound(doc).ID); !stillCommitted {
			docs[newer[i]] = nil
		}
	})
	return slices.DeleteFunc(docs, func(doc bson.Raw) bool { return doc == nil }), cmp.Or(errs...)
}

// isDocumentFull reports whether the server rejected an update because the document would exceed 16 MiB.
func isDocumentFull(err error) bool {
	return mongox.HasCode(err, mongox.CodeObjectTooLarge, mongox.CodeUpdateTooLarge)
}

// claimEach claims the candidates individually and concurrently. It is the fallback for a batch in which one
// document has no space for a lease or is locked by a user's transaction.
func (s *Store) claimEach(ctx context.Context, candidates []*Lease, terms document.ClaimParams) ([]*Lease, error) {
	leases, errs := make([]*Lease, len(candidates)), make([]error, len(candidates))
	runner.RunConcurrently(len(candidates), func(i int) { leases[i], errs[i] = s.claimOne(ctx, candidates[i].ExecutionID, terms) })
	return slices.DeleteFunc(leases, func(l *Lease) bool { return l == nil }), firstFatalError(errs...)
}

// claimOne claims one execution, or returns nil if the execution is not due or already leased. A document
// near the 16 MiB limit gets a lease with fewer fields; if none fits, the execution is postponed.
func (s *Store) claimOne(ctx context.Context, id string, terms document.ClaimParams) (*Lease, error) {
	const shortTokenLen, postponeSeconds = 8, 60
	l, err := s.leaseOne(ctx, id, rand.Text(), terms, document.FullLease)
	for size := document.CompactLease; isDocumentFull(err) && size <= document.MinimalLease; size++ {
		s.rateLimitedLog.Warn("mongostore: document has no space for a full-size lease, trying a smaller lease", "execution", id)
		l, err = s.leaseOne(ctx, id, rand.Text()[:shortTokenLen], terms, size)
		if l != nil {
			l.compact = true
		}
	}
	if isDocumentFull(err) {
		s.reportDamage(&DamagedError{ExecutionID: id, Field: "lease", Reason: "does not fit within the 16 MiB document limit; acknowledge an entry or commit a smaller snapshot", cause: err})
		_, err = s.updateWithRetry(ctx, document.ByID(id), document.SetDueAt(s.now()+postponeSeconds))
	}
	return l, err
}

// leaseOne leases one execution and reads its entries in a single round trip.
func (s *Store) leaseOne(ctx context.Context, id, token string, terms document.ClaimParams, size document.LeaseSize) (*Lease, error) {
	now := s.now()
	var doc bson.Raw
	err := s.withLockTimeout(ctx, func(ctx context.Context) (err error) {
		doc, err = s.executions.FindOneAndUpdate(ctx, append(document.ByID(id), terms.ClaimableFilter(now)...), s.rules.ClaimUpdate(now, terms, token, size),
			options.FindOneAndUpdate().SetReturnDocument(options.After).SetProjection(document.LeasedFields)).Raw()
		return err
	})
	switch {
	case errors.Is(err, mongo.ErrNoDocuments):
		return nil, nil
	case mayHaveApplied(err) && !isDocumentFull(err):
		if doc, err = s.readBackOne(ctx, id, token, err); err != nil {
			return nil, err
		}
	case err != nil:
		return nil, err
	}
	if document.LeaseOf(doc).Token != token {
		return nil, nil // the execution had no due entries
	}
	if leases := s.readLeases(ctx, []bson.Raw{doc}, []string{id}, now); len(leases) > 0 {
		leases[0].uniqueToken = true
		return leases[0], nil
	}
	return nil, nil
}

// readBackOne returns the leased document if the claim of one execution was applied despite the error cause.
// Otherwise it returns an error.
func (s *Store) readBackOne(ctx context.Context, id, token string, cause error) (bson.Raw, error) {
	if err := s.awaitWrites(ctx); err != nil {
		return nil, err
	}
	docs, err := s.readDurable(ctx, document.LeasedQuery([]string{id}, token))
	switch {
	case err != nil:
		return nil, err
	case len(docs) > 0:
		return docs[0], nil
	case isOutcomeUnknown(cause):
		s.expectLateLeases(token, id)
		return nil, unclaimedError{cause}
	}
	return nil, cause
}

// readLeases builds the leases of claimed documents in the order of ids, and dead-letters malformed entries.
func (s *Store) readLeases(ctx context.Context, docs []bson.Raw, ids []string, now float64) (leases []*Lease) {
	byID := make(map[string]bson.Raw, len(docs))
	for _, doc := range docs {
		id, _ := doc.Lookup("_id").StringValueOK()
		byID[id] = doc
	}
	for _, id := range ids {
		doc, ok := byID[id]
		if !ok {
			continue
		}
		l, malformed := s.readLease(id, doc, now)
		if len(malformed) == 0 || s.dropMalformed(ctx, l, malformed) {
			leases = append(leases, l)
		}
	}
	return leases
}

// dropMalformed dead-letters the malformed entries of l. It returns true if l still has entries to deliver,
// and otherwise ends the lease. Errors are only logged, so that one document cannot fail a whole batch.
func (s *Store) dropMalformed(ctx context.Context, l *Lease, malformed []document.MalformedEntry) bool {
	err := s.buryMalformed(ctx, l, malformed)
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

const (
	skipLockedFor       = 30 * time.Second
	maxLockedExecutions = 1000
)

// lockedExecutions tracks executions whose claim recently timed out, probably on a lock held by a user's
// transaction. Each such claim delays all others, so they are claimed only when nothing else is due.
type lockedExecutions struct {
	mu        sync.Mutex
	skipUntil map[string]time.Time
}

// currentIDs returns the IDs of recently locked executions, as many as fit in one command.
func (l *lockedExecutions) currentIDs() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.skipUntil, func(_ string, at time.Time) bool { return time.Now().After(at) })
	if len(l.skipUntil) == 0 {
		return nil
	}
	return mongox.SplitBatches(slices.Collect(maps.Keys(l.skipUntil)), idSize)[0]
}

func (l *lockedExecutions) update(locked []string, claimed []*Lease) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.skipUntil == nil {
		l.skipUntil = map[string]time.Time{}
	}
	for _, lease := range claimed {
		delete(l.skipUntil, lease.ExecutionID)
	}
	for _, id := range locked[:min(len(locked), maxLockedExecutions-len(l.skipUntil))] {
		l.skipUntil[id] = time.Now().Add(skipLockedFor)
	}
}

// A user's open transaction blocks every write to its execution, and so the other updates in the same
// command. A relay's batched writes therefore have a short timeout, which grows with the server's write
// latency. After a timeout, the executions are written one by one.

// lockWait is how long a claim's write waits for a transaction's lock, on top of the server's write latency.
const lockWait = time.Second

// lockTimeout is the timeout of a write that a transaction may block.
func (s *Store) lockTimeout() time.Duration {
	return min(s.cfg.OpTimeout, lockWait+2*time.Duration(s.writeLatency.Load()))
}

// assumeSlow raises the next write's timeout to about half of Config.OpTimeout (all if knownSlow).
func (s *Store) assumeSlow(knownSlow bool) {
	latency := s.cfg.OpTimeout / 5
	if knownSlow {
		latency = s.cfg.OpTimeout
	}
	s.writeLatency.Store(int64(latency))
}

// allowLongerTimeout reports whether a timed-out claim may be retried with a longer timeout. A timeout can
// mean a slow server or a lock, and waiting longer for a lock delays all other claims. So the retry is
// allowed only once a minute.
func (s *Store) allowLongerTimeout() bool {
	last, now := s.longerTimeoutAt.Load(), time.Now()
	return (last == nil || now.Sub(*last) > time.Minute) && s.longerTimeoutAt.CompareAndSwap(last, &now)
}

func (s *Store) withLockTimeout(ctx context.Context, write func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, s.lockTimeout())
	defer cancel()
	return s.recordWriteLatency(ctx, write)
}

// awaitWrites waits until all earlier writes are as durable as Config.WriteConcern requires. No transaction
// can block this wait, so its duration is recorded as the server's write latency.
func (s *Store) awaitWrites(ctx context.Context) error {
	return s.recordWriteLatency(ctx, func(ctx context.Context) error {
		_, err := s.awaitDurable(ctx, document.ByID(""), "") // a no-op write: no execution has an empty ID
		return err
	})
}

func (s *Store) recordWriteLatency(ctx context.Context, write func(context.Context) error) error {
	start := time.Now()
	err := write(ctx)
	if err == nil {
		s.writeLatency.Store(int64(time.Since(start)))
	}
	return err
}

// lateLeases tracks leases that the server may still grant although their claim has timed out. Such a lease
// would have no holder: it would hide due work until it expires, and then count as a crash.
type lateLeases struct {
	mu      sync.Mutex
	expires map[lateLease]time.Time
}

type lateLease struct{ execution, token string }

func (l *lateLeases) unexpired() map[lateLease]time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.expires, func(_ lateLease, at time.Time) bool { return time.Now().After(at) })
	return maps.Clone(l.expires)
}

// expectLateLeases records that a timed-out claim may still lease the given executions.
func (s *Store) expectLateLeases(token string, ids ...string) {
	s.late.mu.Lock()
	defer s.late.mu.Unlock()
	if s.late.expires == nil {
		s.late.expires = map[lateLease]time.Time{}
	}
	for _, id := range ids {
		s.late.expires[lateLease{id, token}] = time.Now().Add(2 * s.cfg.OpTimeout)
	}
}

// releaseLateLeases releases leases granted after their claim timed out; found is true if any were.
func (s *Store) releaseLateLeases(ctx context.Context) (found bool, err error) {
	expected := s.late.unexpired()
	var ids []string
	for l := range expected {
		ids = append(ids, l.execution)
	}
	slices.Sort(ids)
	docs, err := s.readPendingState(ctx, slices.Compact(ids)...) // sends no command if ids is empty
	var leases []*Lease
	for id, doc := range docs {
		token := document.LeaseOf(doc).Token
		if _, late := expected[lateLease{id, token}]; late {
			leases = append(leases, &Lease{ExecutionID: id, Token: token})
		}
	}
	if len(leases) > 0 {
		now := s.now() // these leases were never read, so assume that they also store the backoff of an event that timers overtook
		_, err = s.finishLeases(ctx, leases, slices.Repeat([]leaseOutcome{releaseOutcome(s.rules.WithSplitLeases(), now, nil)}, len(leases)), now)
	}
	return len(leases) > 0, err
}
