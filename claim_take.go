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

// The writes of a claim, which put a lease on the executions that claim.go has selected.

// unclaimedError is the error of a claim's write that timed out or lost its connection, and took no
// lease. The execution may still be due.
type unclaimedError struct{ error }

func (e unclaimedError) Unwrap() error { return e.error }

func isUnclaimed(err error) bool { return errors.As(err, new(unclaimedError)) }

// firstFatal returns the first error that is not an unclaimedError, or else the first unclaimedError.
func firstFatal(errs ...error) error {
	if i := slices.IndexFunc(errs, func(err error) bool { return err != nil && !isUnclaimed(err) }); i >= 0 {
		return errs[i]
	}
	return cmp.Or(errs...)
}

// takeSome claims as many candidates as fit one command, and gives those that it got in their order.
func (s *Store) takeSome(ctx context.Context, candidates []candidate, terms document.Terms) (leases []*Lease, err error) {
	if len(candidates) == 0 {
		return nil, nil
	}
	var read, rest []*Lease
	place := make(map[string]int, len(candidates))
	size := func(c candidate) int { return idSize(c.ExecutionID) + document.QuickEntries*document.SeqSize }
	for i, c := range mongox.SplitBatches(candidates, size)[0] {
		place[c.ExecutionID] = i
		if c.read && !document.HeldLong(s.now(), terms.Until) {
			read = append(read, c.Lease)
		} else {
			rest = append(rest, c.Lease)
		}
	}
	if len(read) > 0 {
		leases, err = s.takeRead(ctx, read, terms)
	}
	if (err == nil || isUnclaimed(err)) && len(rest) > 0 {
		more, failed := s.take(ctx, rest, terms)
		leases, err = append(leases, more...), firstFatal(err, failed)
	}
	slices.SortFunc(leases, func(a, b *Lease) int { return place[a.ExecutionID] - place[b.ExecutionID] })
	return leases, err
}

// idSize is about how many bytes an execution's ID, and a token, take in a list.
func idSize(id string) int { return len(id) + 64 }

func executionIDs(leases []*Lease) []string {
	ids := make([]string, len(leases))
	for i, l := range leases {
		ids[i] = l.ExecutionID
	}
	return ids
}

// takeRead claims executions whose pending entries were all read. Where none has changed since, the
// leases carry what was read.
func (s *Store) takeRead(ctx context.Context, read []*Lease, terms document.Terms) ([]*Lease, error) {
	var entries document.EntrySet
	for _, l := range read {
		entries.Add(l.ExecutionID, keysOf(l.entries()))
	}
	token := rand.Text()
	filter, update := s.rules.TakeRead(&entries, s.now(), terms, token)
	taken, err := s.updateUnlessLocked(ctx, filter, update)
	if err != nil {
		return s.readBack(ctx, read, token, terms, err)
	}
	if taken == 0 {
		return nil, nil
	}
	if taken < len(read) {
		return s.readBack(ctx, read, token, terms, nil)
	}
	for _, l := range read {
		l.Token, l.Until, l.Attempt = token, document.Time(terms.Until), 1
		l.queued = terms.Queued
		l.sign()
	}
	return read, nil
}

// take claims those of the candidates that are still free, whatever is pending in them.
func (s *Store) take(ctx context.Context, candidates []*Lease, terms document.Terms) ([]*Lease, error) {
	token, now := rand.Text(), s.now()
	filter := append(document.AnyID(executionIDs(candidates)), terms.Free(now)...)
	taken, err := s.updateUnlessLocked(ctx, filter, s.rules.Take(now, terms, token, document.FullLease))
	if err == nil && taken == 0 {
		return nil, nil
	}
	return s.readBack(ctx, candidates, token, terms, err)
}

// updateUnlessLocked updates executions that a filter names by their IDs.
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

// readBack reads what a claim that ended with cause, or with none, has taken: only the documents show
// who holds them. It tries the other candidates again if one of them may have failed the batch.
func (s *Store) readBack(ctx context.Context, candidates []*Lease, token string, terms document.Terms, cause error) ([]*Lease, error) {
	timeout := s.lockTimeout()
	switch {
	case cause != nil && !isOpen(cause) && !isFull(cause):
		return nil, cause
	case isOpen(cause):
		if err := s.awaitWrites(ctx); err != nil { // else a lease that was taken may not be seen yet
			return nil, err
		}
	}
	docs, err := s.readDurable(ctx, document.Leased(executionIDs(candidates), token), candidates...)
	if err != nil {
		return nil, err
	}
	leases := s.leases(ctx, docs, executionIDs(candidates), s.now())
	if cause == nil {
		return leases, nil
	}
	var more []*Lease
	rest := notTaken(candidates, leases)
	if isOpen(cause) {
		s.expectLate(token, executionIDs(rest)...)
	}
	switch {
	case len(rest) == 0:
	case mongo.IsTimeout(cause) && s.lockTimeout() >= 2*timeout: // the server is slow for all writes
		more, err = s.take(ctx, rest, terms)
	case mongo.IsTimeout(cause) || isFull(cause):
		more, err = s.takeEach(ctx, rest, terms)
	default:
		err = unclaimedError{cause}
	}
	return append(leases, more...), err
}

// notTaken gives the candidates whose executions are not among those taken.
func notTaken(candidates, taken []*Lease) []*Lease {
	ids := make(map[string]bool, len(taken))
	for _, l := range taken {
		ids[l.ExecutionID] = true
	}
	return slices.DeleteFunc(slices.Clone(candidates), func(l *Lease) bool { return ids[l.ExecutionID] })
}

// readDurable reads leased executions, and waits until what it read is durable: a standalone shows a
// commit before its journal has it. The versions in known are durable already.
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
	runner.SideBySide(len(newer), func(i int) {
		doc := docs[newer[i]]
		var still bool
		if still, errs[i] = s.touch(ctx, document.StillCommitted(doc), document.ReadFound(doc).ID); !still {
			docs[newer[i]] = nil
		}
	})
	return slices.DeleteFunc(docs, func(doc bson.Raw) bool { return doc == nil }), cmp.Or(errs...)
}

// isFull reports an update that the server refused because the document would pass 16 MiB.
func isFull(err error) bool {
	return mongox.HasCode(err, mongox.CodeObjectTooLarge, mongox.CodeUpdateTooLarge)
}

// takeEach claims one by one, concurrently, what a batch did not: one of its documents has no space for a
// lease, or is locked by a user's transaction.
func (s *Store) takeEach(ctx context.Context, candidates []*Lease, terms document.Terms) ([]*Lease, error) {
	leases, errs := make([]*Lease, len(candidates)), make([]error, len(candidates))
	runner.SideBySide(len(candidates), func(i int) { leases[i], errs[i] = s.claimOne(ctx, candidates[i].ExecutionID, terms) })
	return slices.DeleteFunc(leases, func(l *Lease) bool { return l == nil }), firstFatal(errs...)
}

// claimOne claims one execution if it is due and free; nil: it is not. A full document gets a smaller
// lease. One without space for the smallest is postponed.
func (s *Store) claimOne(ctx context.Context, id string, terms document.Terms) (*Lease, error) {
	const shortToken, postponement = 8, 60 // characters; seconds
	l, err := s.takeOne(ctx, id, rand.Text(), terms, document.FullLease)
	for size := document.CompactLease; isFull(err) && size <= document.MinimalLease; size++ {
		s.seldom.Warn("mongostore: the document has no space for an ordinary lease, trying a smaller one", "execution", id)
		l, err = s.takeOne(ctx, id, rand.Text()[:shortToken], terms, size)
		if l != nil {
			l.compact = true
		}
	}
	if isFull(err) {
		s.reportDamage(&DamagedError{ExecutionID: id, Field: "lease", Reason: "does not fit a document of 16 MiB; acknowledge an entry or commit a smaller snapshot", cause: err})
		_, err = s.updateTwice(ctx, document.ByID(id), document.DueAgain(s.now()+postponement))
	}
	return l, err
}

// takeOne claims one execution in one round trip.
func (s *Store) takeOne(ctx context.Context, id, token string, terms document.Terms, size document.LeaseSize) (*Lease, error) {
	now := s.now()
	var doc bson.Raw
	err := s.withLockTimeout(ctx, func(ctx context.Context) (err error) {
		doc, err = s.executions.FindOneAndUpdate(ctx, append(document.ByID(id), terms.Free(now)...), s.rules.Take(now, terms, token, size),
			options.FindOneAndUpdate().SetReturnDocument(options.After).SetProjection(document.LeasedFields)).Raw()
		return err
	})
	switch {
	case errors.Is(err, mongo.ErrNoDocuments):
		return nil, nil
	case mayHaveLanded(err) && !isFull(err):
		if doc, err = s.readTaken(ctx, id, token, err); err != nil {
			return nil, err
		}
	case err != nil:
		return nil, err
	}
	if document.LeaseOf(doc).Token != token {
		return nil, nil // nothing was pending
	}
	if leases := s.leases(ctx, []bson.Raw{doc}, []string{id}, now); len(leases) > 0 {
		leases[0].single = true
		return leases[0], nil
	}
	return nil, nil
}

// readTaken reads what a claim of one execution has leased though it ended with cause. If that is
// nothing, it returns the cause.
func (s *Store) readTaken(ctx context.Context, id, token string, cause error) (bson.Raw, error) {
	if err := s.awaitWrites(ctx); err != nil {
		return nil, err
	}
	docs, err := s.readDurable(ctx, document.Leased([]string{id}, token))
	switch {
	case err != nil:
		return nil, err
	case len(docs) > 0:
		return docs[0], nil
	case isOpen(cause):
		s.expectLate(token, id)
		return nil, unclaimedError{cause}
	}
	return nil, cause
}

// leases reads what was claimed, in the order of ids.
func (s *Store) leases(ctx context.Context, docs []bson.Raw, ids []string, now float64) (leases []*Lease) {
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
		l, misfits := s.lease(id, doc, now)
		if len(misfits) == 0 || s.setAside(ctx, l, misfits) {
			leases = append(leases, l)
		}
	}
	return leases
}

// setAside buries what cannot be read, and reports whether l is still worth having. What goes wrong
// with one document must not cost the others of the batch their leases.
func (s *Store) setAside(ctx context.Context, l *Lease, misfits []document.Misfit) bool {
	err := s.buryMisfits(ctx, l, misfits)
	switch {
	case err != nil:
		s.cfg.Logger.Warn("mongostore: what cannot be read cannot be buried either", "execution", l.ExecutionID, "error", err)
		_ = s.Retry(ctx, l, time.Minute, err) // else the lease runs out
		return false
	case len(l.entries()) == 0:
		_ = s.Complete(ctx, l) // the same
		return false
	}
	return true
}

const (
	skipLockedFor = 30 * time.Second
	maxLocked     = 1000
)

// lockedExecutions are those whose claim has lately timed out, probably on the lock of a user's transaction.
// Each such claim delays all others, so they are claimed only when nothing else is due.
type lockedExecutions struct {
	mu    sync.Mutex
	until map[string]time.Time
}

// current returns as many as fit one command.
func (l *lockedExecutions) current() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.until, func(_ string, at time.Time) bool { return time.Now().After(at) })
	if len(l.until) == 0 {
		return nil
	}
	return mongox.SplitBatches(slices.Collect(maps.Keys(l.until)), idSize)[0]
}

// update records the result of a claim.
func (l *lockedExecutions) update(locked []string, claimed []*Lease) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.until == nil {
		l.until = map[string]time.Time{}
	}
	for _, lease := range claimed {
		delete(l.until, lease.ExecutionID)
	}
	for _, id := range locked[:min(len(locked), maxLocked-len(l.until))] {
		l.until[id] = time.Now().Add(skipLockedFor)
	}
}

// A user's open transaction blocks every write to its execution, and with it the other executions
// in the same command. A relay's batched writes therefore time out early, and the executions are
// then written one by one. What is early depends on how long the server takes for any write.

// lockWait is how long such a write waits for a lock.
const lockWait = time.Second

// lockTimeout is the timeout of a write that a transaction may block.
func (s *Store) lockTimeout() time.Duration {
	return min(s.cfg.OpTimeout, lockWait+2*time.Duration(s.writeLatency.Load()))
}

// assumeSlow gives the next write about half of Config.OpTimeout, or all of it if the server is known to be slow.
func (s *Store) assumeSlow(known bool) {
	latency := s.cfg.OpTimeout / 5
	if known {
		latency = s.cfg.OpTimeout
	}
	s.writeLatency.Store(int64(latency))
}

// mayTryLonger is true once a minute. A server that is slow only for writes that change a document looks like
// a lock, and waiting for a lock delays all other claims.
func (s *Store) mayTryLonger() bool {
	last, now := s.longerTry.Load(), time.Now()
	return (last == nil || now.Sub(*last) > time.Minute) && s.longerTry.CompareAndSwap(last, &now)
}

// withLockTimeout runs such a write.
func (s *Store) withLockTimeout(ctx context.Context, write func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, s.lockTimeout())
	defer cancel()
	return s.measure(ctx, write)
}

// awaitWrites waits until all earlier writes are as durable as Config.WriteConcern asks. No
// transaction can block it, so it also shows how slow the server is.
func (s *Store) awaitWrites(ctx context.Context) error {
	return s.measure(ctx, func(ctx context.Context) error {
		_, err := s.touch(ctx, document.ByID(""), "") // matches nothing
		return err
	})
}

func (s *Store) measure(ctx context.Context, write func(context.Context) error) error {
	start := time.Now()
	err := write(ctx)
	if err == nil {
		s.writeLatency.Store(int64(time.Since(start)))
	}
	return err
}

// lateLeases are the leases that the server may still grant, although their claim has timed out. Nobody
// would hold such a lease: it would hide due work until it expires, and then count as a crash.
type lateLeases struct {
	mu      sync.Mutex
	expires map[lateLease]time.Time
}

type lateLease struct{ execution, token string }

// current gives those that are still expected.
func (l *lateLeases) current() map[lateLease]time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.expires, func(_ lateLease, at time.Time) bool { return time.Now().After(at) })
	return maps.Clone(l.expires)
}

// expectLate notes executions that a claim with an unknown outcome has not leased so far.
func (s *Store) expectLate(token string, ids ...string) {
	s.late.mu.Lock()
	defer s.late.mu.Unlock()
	if s.late.expires == nil {
		s.late.expires = map[lateLease]time.Time{}
	}
	for _, id := range ids {
		s.late.expires[lateLease{id, token}] = time.Now().Add(2 * s.cfg.OpTimeout)
	}
}

// releaseLate releases the leases that were granted late, and reports whether there were any.
func (s *Store) releaseLate(ctx context.Context) (found bool, err error) {
	expected := s.late.current()
	var ids []string
	for l := range expected {
		ids = append(ids, l.execution)
	}
	slices.Sort(ids)
	docs, err := s.owedBy(ctx, slices.Compact(ids)...) // no command for no IDs
	var leases []*Lease
	for id, doc := range docs {
		token := document.LeaseOf(doc).Token
		if _, late := expected[lateLease{id, token}]; late {
			leases = append(leases, &Lease{ExecutionID: id, Token: token})
		}
	}
	if len(leases) > 0 {
		now := s.now() // the leases were never read, so they may be split
		_, err = s.handOver(ctx, leases, slices.Repeat([]handover{released(s.rules.Passing(), now, nil)}, len(leases)), now)
	}
	return len(leases) > 0, err
}
