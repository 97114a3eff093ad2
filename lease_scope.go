package mongostore

import (
	"context"
	"reflect"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/codec"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/runner"
)

// leaseScope is a relay's state while it delivers the entries of one lease. The handlers' ctx carries it.
//
// A handler often commits to the execution that it was called for, and emits the event that starts the next
// workflow step. The scope caches the snapshot and the pending events from that commit. The next handler and
// the relay then do not have to read the document.
type leaseScope struct {
	store           *Store
	job             *runner.Job
	lease           *Lease
	leaseReuseCount int     // how many times the relay has continued with new entries under this lease
	startedAt       float64 // when a worker started on the lease, in Unix seconds by Config.Clock

	mu                    sync.Mutex
	lastCommitted         *cachedExecution // the execution after the last commit; nil if unknown
	eventsAfterLastCommit []OutboxEntry    // the pending events after the last commit; nil if they are unknown, or if spawns or timers may be pending too
	lastCommitVersion     int64            // version of the last commit under this lease; 0 if there was none
	definitionID          string           // definition ID after the last commit
	relayWakeupCount      int              // number of commits under this lease that woke the relay
	hasArmedTimer         bool             // a commit under this lease has armed a timer
	removedEntryKeys      []document.Key   // entries that handlers have dead-lettered, and timers that they have acked
}

const (
	commitCacheTTL              = 5 * time.Millisecond  // for this long after a commit, Update may use the commit's result instead of reading the document
	maxLatencyOfCacheableCommit = 50 * time.Millisecond // the result of a slower commit is too stale to cache
)

type cachedExecution struct {
	header                                Header
	cachedAtSystemTime, cachedAtClockTime time.Time // when the commit returned, by the system clock and by Config.Clock, which a test may move or stop
}

func (c *cachedExecution) isFresh(clock Clock) bool {
	return c != nil && time.Since(c.cachedAtSystemTime) <= commitCacheTTL && clock.Now().Sub(c.cachedAtClockTime).Abs() <= commitCacheTTL
}

type leaseScopeKey struct{}

// leaseScopeFor returns the leaseScope that a relay has put into a handler's ctx. It returns nil unless the
// handler is delivering an entry of execution id in this store.
func (s *Store) leaseScopeFor(ctx context.Context, id string) *leaseScope {
	sc, _ := ctx.Value(leaseScopeKey{}).(*leaseScope)
	if sc == nil || sc.store != s || sc.lease.ExecutionID != id {
		return nil
	}
	if mongo.SessionFromContext(ctx) != nil { // the transaction may still abort, so its writes cannot be cached
		sc.invalidateCache()
		return nil
	}
	return sc
}

// invalidateCache makes the relay and the next Update read the document. sc may be nil.
func (sc *leaseScope) invalidateCache() {
	if sc == nil {
		return
	}
	sc.mu.Lock()
	defer sc.mu.Unlock()
	sc.lastCommitted, sc.eventsAfterLastCommit = nil, nil
}

// markEntryRemoved records that a handler has removed an entry from its execution. The relay must not ack that
// entry, because it may have been requeued or armed again in the meantime.
func (sc *leaseScope) markEntryRemoved(k document.Key) {
	if sc == nil {
		return
	}
	sc.mu.Lock()
	defer sc.mu.Unlock()
	sc.removedEntryKeys = append(sc.removedEntryKeys, k)
}

// withoutRemovedEntries filters out the keys of entries that handlers have removed. It modifies keys in place.
func (sc *leaseScope) withoutRemovedEntries(keys []document.Key) []document.Key {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	return slices.DeleteFunc(keys, func(k document.Key) bool { return slices.ContainsFunc(sc.removedEntryKeys, k.Is) })
}

// newestJournaledVersionAsLease returns the execution's ID and its newest version that is known to be in
// MongoDB's on-disk journal. They are wrapped in a Lease because readLeasedDocsAndAwaitJournal takes leases.
func (sc *leaseScope) newestJournaledVersionAsLease() *Lease {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	return &Lease{ExecutionID: sc.lease.ExecutionID, executionVersion: max(sc.lease.executionVersion, sc.lastCommitVersion)}
}

func (sc *leaseScope) latestDefinitionID() string {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	if sc.lastCommitVersion == 0 {
		return sc.lease.DefinitionID
	}
	return sc.definitionID
}

// acksAllEvents reports whether the lease holds only a few events and the given acks cover all of them.
func (sc *leaseScope) acksAllEvents(acks document.Acks) bool {
	if sc == nil || acks.Token != sc.lease.Token || !sc.lease.holdsOnlySmallEventBatch() {
		return false
	}
	return !slices.ContainsFunc(sc.lease.Outbox, func(e OutboxEntry) bool { return !slices.Contains(acks.Seqs[document.Outbox], e.Seq) })
}

// recordCommit caches a handler's commit, so that the next Update and the relay can skip a read.
func (sc *leaseScope) recordCommit(h *Header, a *commitAttempt, wokeRelay bool, took time.Duration) {
	if sc == nil {
		return
	}
	sc.mu.Lock()
	defer sc.mu.Unlock()
	sc.lastCommitted, sc.eventsAfterLastCommit = nil, nil
	sc.lastCommitVersion, sc.definitionID = h.Version, h.DefinitionID
	if h.cache.snapshot != nil && took <= maxLatencyOfCacheableCommit {
		sc.lastCommitted = &cachedExecution{header: *h, cachedAtSystemTime: time.Now(), cachedAtClockTime: sc.store.cfg.Clock.Now()}
	}
	for _, k := range a.Acks.Keys {
		if k.Kind == document.Timers {
			sc.removedEntryKeys = append(sc.removedEntryKeys, k)
		}
	}
	if wokeRelay {
		sc.relayWakeupCount++
	}
	sc.hasArmedTimer = sc.hasArmedTimer || len(a.Timers) > 0
	hasTimers := sc.hasArmedTimer || !sc.lease.hadNoTimersAtClaim // a timer may have become due
	if !a.ReplacesEvents() || hasTimers || len(a.Spawns) > 0 || len(a.Emits) > document.MaxLeaseEntries {
		return
	}
	for i, e := range a.Emits {
		entry := OutboxEntry{ExecutionID: a.ID, TargetID: e.Target, Seq: a.FirstSeq[document.Outbox] + int64(i), Event: e.Event, metadataJSON: a.Carried}
		if !e.IsJSON {
			entry.codec = sc.store.cfg.Codec
		}
		sc.eventsAfterLastCommit = append(sc.eventsAfterLastCommit, entry)
	}
}

// loadCachedExecution saves a read by filling exe from the cached result of the last commit under this lease.
// The result is used only once. It returns false if nothing is cached or the cache has expired. Stale data is
// safe: if another writer has committed since, the next commit fails with a conflict.
func (sc *leaseScope) loadCachedExecution(exe Execution) bool {
	h, err := headerOf(exe)
	if sc == nil || err != nil {
		return false
	}
	sc.mu.Lock()
	defer sc.mu.Unlock()
	cached := sc.lastCommitted
	if sc.lastCommitted = nil; !cached.isFresh(sc.store.cfg.Clock) {
		return false
	}
	codec.ZeroExceptLocks(reflect.ValueOf(exe).Elem())
	if err := decodeJSONSnapshot(cached.header.cache.snapshot.text, exe); err != nil {
		return false
	}
	*h = cached.header
	return true
}

// leaseForEventsOfLastCommit saves the relay a read. It returns a copy of the lease that holds the events
// emitted by a handler's last commit, and the execution as that commit left it.
//
// The lease is nil if other entries may be pending too. wakeups is how often the relay was woken for this
// execution. A wakeup that the handlers' commits did not cause means that another writer has added entries.
func (sc *leaseScope) leaseForEventsOfLastCommit(wakeups int) (next *Lease, cached *cachedExecution) {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	if sc.eventsAfterLastCommit == nil || wakeups != sc.relayWakeupCount {
		return nil, sc.lastCommitted
	}
	l := *sc.lease
	l.Outbox, l.Attempt, l.executionVersion, l.DefinitionID = sc.eventsAfterLastCommit, 1, sc.lastCommitVersion, sc.definitionID
	l.setEntryTokensAndAttempts()
	return &l, sc.lastCommitted
}
