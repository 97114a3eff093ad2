package mongostore

import (
	"context"
	"reflect"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// leaseScope is a relay's state while it delivers the entries of one lease. The handlers' ctx carries it.
//
// The scope also caches the result of a handler's last commit to the leased execution. The relay can then
// deliver the events of that commit, and the next handler can update the execution, without reading it again.
type leaseScope struct {
	store        *Store
	schedulerJob *runner.Job
	lease        *Lease
	leaseReuses  int     // how many times the relay has continued with new entries under this lease
	startedAt    float64 // when a worker started on the lease, in Unix seconds by Config.Clock

	mu                       sync.Mutex
	executionAfterLastCommit *cachedExecution // the execution after the last commit; nil if unknown
	eventsAfterLastCommit    []OutboxEntry    // events that the last commit left pending; nil if there are none, or if other entries may be pending too
	lastCommitVersion        int64            // version of the last commit under this lease; 0 if there was none
	definitionID             string           // definition ID after the last commit
	relayWakeupCount         int              // number of commits under this lease that woke the relay
	hasArmedTimer            bool             // a commit under this lease has armed a timer
	hasEndedLease            bool             // a commit has also removed the lease
	mayHaveEndedLease        bool             // a commit whose reply was lost may have removed the lease
	removedEntryKeys         []document.Key   // entries that handlers have dead-lettered, and timers that they have acked
}

const (
	commitCacheTTL                = 5 * time.Millisecond  // how long Update may reuse a commit's result instead of reading
	maxCommitLatencyToCacheResult = 50 * time.Millisecond // the result of a slower commit is too stale to cache
)

type cachedExecution struct {
	header                                      Header
	cachedAtSystemTime, cachedAtConfigClockTime time.Time // Config.Clock is recorded too, because a test may move or stop it
}

func (s *Store) newCachedExecution(h Header) *cachedExecution {
	return &cachedExecution{header: h, cachedAtSystemTime: time.Now(), cachedAtConfigClockTime: s.cfg.Clock.Now()}
}

// unlessStale returns c if Update may use it instead of a read. It returns nil if c has no JSON snapshot, or if the
// commit was so slow that c is too stale. The parameter took is the commit's duration.
func (c *cachedExecution) unlessStale(took time.Duration) *cachedExecution {
	if c.header.cache.storedSnapshotJSON == nil || took > maxCommitLatencyToCacheResult {
		return nil
	}
	return c
}

// decodeInto fills exe as Load would, and reports whether it could.
func (c *cachedExecution) decodeInto(exe Execution) bool {
	h, err := headerOf(exe)
	if err != nil {
		return false
	}
	codec.ZeroExceptLocks(reflect.ValueOf(exe).Elem())
	if err := decodeJSONSnapshot(c.header.cache.storedSnapshotJSON.text, exe); err != nil {
		return false
	}
	*h = c.header
	return true
}

func (c *cachedExecution) isFresh(clock Clock) bool {
	return c != nil && time.Since(c.cachedAtSystemTime) <= commitCacheTTL && clock.Now().Sub(c.cachedAtConfigClockTime).Abs() <= commitCacheTTL
}

type leaseScopeKey struct{}

// leaseScopeFor returns the leaseScope that a relay has put into a handler's ctx. It returns nil unless the
// handler is delivering an entry of execution id in this store.
func (s *Store) leaseScopeFor(ctx context.Context, id string) *leaseScope {
	sc, _ := ctx.Value(leaseScopeKey{}).(*leaseScope)
	if sc == nil || sc.store != s || sc.lease.ExecutionID != id {
		return nil
	}
	if mongo.SessionFromContext(ctx) != nil { // a session may be in a transaction that aborts, so do not cache its commits
		sc.invalidateCache()
		return nil
	}
	return sc
}

// invalidateCache forgets the cached result of the last commit, so that the relay and the next Update read
// the execution from the database. sc may be nil.
func (sc *leaseScope) invalidateCache() {
	if sc == nil {
		return
	}
	sc.mu.Lock()
	defer sc.mu.Unlock()
	sc.executionAfterLastCommit = nil
	sc.eventsAfterLastCommit = nil
}

// markEntryRemoved tells the relay not to ack an entry that a handler has already removed. The entry may have
// been added again since, and the ack would delete it undelivered.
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

// leaseWithLatestDurableVersion builds the argument for readDurableLeasedDocuments: a Lease with only the
// execution's ID and its newest version known to be on disk. A read that finds this version need not wait for
// the disk.
func (sc *leaseScope) leaseWithLatestDurableVersion() *Lease {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	return &Lease{ExecutionID: sc.lease.ExecutionID, executionVersion: max(sc.lease.executionVersion, sc.lastCommitVersion)}
}

func (sc *leaseScope) hasHandlerCommitted() bool {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	return sc.lastCommitVersion != 0
}

func (sc *leaseScope) hasHandlerArmedTimer() bool {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	return sc.hasArmedTimer
}

func (sc *leaseScope) latestDefinitionID() string {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	if sc.lastCommitVersion == 0 {
		return sc.lease.DefinitionID
	}
	return sc.definitionID
}

// acksAllEvents reports whether a commit acks every event of the lease and can use a faster update. The lease
// must hold no spawn, no timer and at most document.MaxFastPathEntries events, and the claim must have
// included every entry that was due.
func (sc *leaseScope) acksAllEvents(acks document.Acks) bool {
	if sc == nil || acks.Token != sc.lease.Token || !sc.lease.onlyFewEventsWereDue() {
		return false
	}
	return !slices.ContainsFunc(sc.lease.Outbox, func(e OutboxEntry) bool { return !slices.Contains(acks.Seqs[document.Outbox], e.Seq) })
}

// mayEndLease reports whether a commit may also remove the lease, which saves a write. The commit must ack the lease's
// only entry and add no entries.
//
// Only the handlers of package flow qualify, because they do nothing after that commit. Another handler may go on
// working, and without the lease a second relay could start a handler for the same execution meanwhile.
func (sc *leaseScope) mayEndLease(c *document.Contents) bool {
	addsNothing := len(c.Emits)+len(c.Spawns)+len(c.Timers) == 0
	return c.Acks.CoversAllPending && addsNothing && sc.store.flow.handlersEndWithAck && sc.lease.numEntries() == 1
}

// leaseEndedByCommit reports whether a handler's commit has surely removed the lease, and whether a commit whose reply
// was lost has possibly done so.
func (sc *leaseScope) leaseEndedByCommit() (surely, possibly bool) {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	return sc.hasEndedLease, sc.mayHaveEndedLease
}

// recordCommit caches a handler's commit, so that the next Update and the relay can skip a read.
func (sc *leaseScope) recordCommit(h *Header, a *commitAttempt, wokeRelay bool, took time.Duration) {
	if sc == nil {
		return
	}
	sc.mu.Lock()
	defer sc.mu.Unlock()
	sc.executionAfterLastCommit = sc.store.newCachedExecution(*h).unlessStale(took)
	sc.eventsAfterLastCommit = nil
	sc.lastCommitVersion = h.Version
	sc.definitionID = h.DefinitionID
	sc.hasEndedLease = sc.hasEndedLease || a.isConfirmedByReply && a.EndsLease()
	sc.mayHaveEndedLease = sc.mayHaveEndedLease || !a.isConfirmedByReply && a.Acks.MayEndLease
	for _, k := range a.Acks.Keys {
		if k.Kind == document.Timers {
			sc.removedEntryKeys = append(sc.removedEntryKeys, k)
		}
	}
	if wokeRelay {
		sc.relayWakeupCount++
	}
	sc.hasArmedTimer = sc.hasArmedTimer || len(a.Timers) > 0
	hasTimers := sc.hasArmedTimer || !sc.lease.hadNoTimersAtClaim // any timer could be due by now, and only a read would find it
	if !a.ReplacesEvents() || hasTimers || len(a.Spawns) > 0 || len(a.Emits) > document.MaxLeaseEntries {
		return
	}
	sc.eventsAfterLastCommit = sc.store.emittedEvents(a)
}

// tryLoadCachedExecution fills exe from the last commit instead of the database, and reports whether it
// could. Each cached commit is used only once. Stale data is safe: if another writer has committed since, the
// next commit fails with a conflict.
func (sc *leaseScope) tryLoadCachedExecution(exe Execution) bool {
	if sc == nil {
		return false
	}
	sc.mu.Lock()
	defer sc.mu.Unlock()
	cached := sc.executionAfterLastCommit
	sc.executionAfterLastCommit = nil
	return cached.isFresh(sc.store.cfg.Clock) && cached.decodeInto(exe)
}

// copyLeaseWithCommittedEvents lets the relay deliver the events of a handler's last commit without a read. It
// returns a copy of the lease with those events in it, and the execution as committed. The copy is nil if the
// commit left no events, or if anything besides those events may be pending.
func (sc *leaseScope) copyLeaseWithCommittedEvents(wakeups int) (next *Lease, cached *cachedExecution) {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	// A commit that adds entries wakes the relay. If there were more wakeups than this lease's handlers caused, another
	// writer has added entries that the cache lacks.
	if sc.eventsAfterLastCommit == nil || wakeups != sc.relayWakeupCount {
		return nil, sc.executionAfterLastCommit
	}
	l := *sc.lease
	l.Outbox = sc.eventsAfterLastCommit
	l.Attempt = 1
	l.executionVersion = sc.lastCommitVersion
	l.DefinitionID = sc.definitionID
	l.handover = nil
	l.setEntryTokensAndAttempts()
	return &l, sc.executionAfterLastCommit
}

// PassedEntries returns the pending spawns and events that a timer has overtaken. With RelayConfig.TimersPassBackoff, a
// timer can fire while a failed entry waits for its retry. ctx must be the ctx of the timer's handler. The result is
// empty for any other ctx, or if no entry is waiting. PassedEntries does not contact the server.
//
// The entries are in delivery order, starting with the failed entry. There are at most 100 of each kind;
// [Store.Inspect] lists all.
//
// To withdraw an entry, put it in Changes.Acks of the commit that handles the timer. Once that commit succeeds, no
// relay delivers the entry, and the entries behind it are due at once. The entry's earlier attempts may still have
// reached the receiver even though they failed, for example with a timeout. The commit fails with ErrLeaseLost if the
// timer's lease was lost, because another relay may then have delivered the entry.
//
// See docs/store/relay.md#letting-timers-pass-a-backoff.
func PassedEntries(ctx context.Context) []Entry {
	if sc, _ := ctx.Value(leaseScopeKey{}).(*leaseScope); sc != nil && sc.lease.entriesInBackoffBypassedByTimer != nil {
		return sc.lease.entriesInBackoffBypassedByTimer.entries()
	}
	return nil
}

// DefinitionID returns the Header.DefinitionID of the execution whose entry is being delivered, given the ctx
// of a relay's handler. For a spawn, that execution is the parent. It returns "" for any other ctx.
func DefinitionID(ctx context.Context) string {
	if sc, _ := ctx.Value(leaseScopeKey{}).(*leaseScope); sc != nil {
		return sc.lease.DefinitionID
	}
	return ""
}
