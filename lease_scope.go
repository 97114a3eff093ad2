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
// In a workflow with an event between steps, each handler commits to the execution that it was called for.
// The scope records the snapshot and the pending events after that commit, so that neither the next step nor
// the relay has to read the document.
type leaseScope struct {
	store         *Store
	job           *runner.Job
	lease         *Lease
	continuations int     // how many times the relay has continued with new entries under this lease
	startedAt     float64 // when a worker started on the lease, in Unix seconds by Config.Clock

	mu         sync.Mutex
	cached     *cachedExecution // the execution after the last commit; nil if unknown
	nextEvents []OutboxEntry    // all pending entries after the last commit; nil if unknown or a timer is armed
	version    int64            // version of the last commit under this lease; 0 if there was none
	definition string           // definition ID after the last commit
	wakeups    int              // number of commits under this lease that woke the relay
	armedTimer bool             // a commit under this lease has armed a timer
	removed    []document.Key   // entries that handlers have dead-lettered, and timers that they have acked
}

const (
	commitCacheTTL         = 5 * time.Millisecond  // for this long after a commit, Update may use the commit's result instead of reading the document
	maxCachedCommitLatency = 50 * time.Millisecond // the result of a slower commit is too stale to cache
)

type cachedExecution struct {
	header                Header
	systemTime, clockTime time.Time // when the commit returned, by the system clock and by Config.Clock, which a test may move or stop
}

func (c *cachedExecution) isFresh(clock Clock) bool {
	return c != nil && time.Since(c.systemTime) <= commitCacheTTL && clock.Now().Sub(c.clockTime).Abs() <= commitCacheTTL
}

type leaseScopeKey struct{}

// leaseScopeFor returns the relay's delivery state from a handler's ctx, or nil if ctx belongs to no lease on
// execution id in this store.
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
	sc.cached, sc.nextEvents = nil, nil
}

// markRemoved records that a handler has removed an entry from its execution. The relay must not ack that
// entry, because it may have been requeued or armed again in the meantime.
func (sc *leaseScope) markRemoved(k document.Key) {
	if sc == nil {
		return
	}
	sc.mu.Lock()
	defer sc.mu.Unlock()
	sc.removed = append(sc.removed, k)
}

// withoutRemoved filters out the keys of entries that handlers have removed. It modifies keys in place.
func (sc *leaseScope) withoutRemoved(keys []document.Key) []document.Key {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	return slices.DeleteFunc(keys, func(k document.Key) bool { return slices.ContainsFunc(sc.removed, k.Is) })
}

// durableVersion returns a Lease that holds only the execution's ID and its newest durable version.
func (sc *leaseScope) durableVersion() *Lease {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	return &Lease{ExecutionID: sc.lease.ExecutionID, version: max(sc.lease.version, sc.version)}
}

// latestDefinition returns the execution's definition ID after the commits under this lease.
func (sc *leaseScope) latestDefinition() string {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	if sc.version == 0 {
		return sc.lease.DefinitionID
	}
	return sc.definition
}

// acksAllEvents reports whether acks covers the whole lease, and the lease holds only a few events.
func (sc *leaseScope) acksAllEvents(acks document.Acks) bool {
	if sc == nil || acks.Token != sc.lease.Token || !sc.lease.hasOnlyFewEvents() {
		return false
	}
	return !slices.ContainsFunc(sc.lease.Outbox, func(e OutboxEntry) bool { return !slices.Contains(acks.Seqs[document.Outbox], e.Seq) })
}

// recordCommit caches a handler's commit, so that the next Update and the relay can skip a read.
func (sc *leaseScope) recordCommit(h *Header, a *attempt, wokeRelay bool, took time.Duration) {
	if sc == nil {
		return
	}
	sc.mu.Lock()
	defer sc.mu.Unlock()
	sc.cached, sc.nextEvents = nil, nil
	sc.version, sc.definition = h.Version, h.DefinitionID
	if h.cache.snapshot != nil && took <= maxCachedCommitLatency {
		sc.cached = &cachedExecution{header: *h, systemTime: time.Now(), clockTime: sc.store.cfg.Clock.Now()}
	}
	for _, k := range a.Acks.Keys {
		if k.Kind == document.Timers {
			sc.removed = append(sc.removed, k)
		}
	}
	if wokeRelay {
		sc.wakeups++
	}
	sc.armedTimer = sc.armedTimer || len(a.Timers) > 0
	hasTimers := sc.armedTimer || !sc.lease.noTimers // a timer may have become due
	if !a.ReplacesEvents() || hasTimers || len(a.Spawns) > 0 || len(a.Emits) > document.MaxLeaseEntries {
		return
	}
	for i, e := range a.Emits {
		entry := OutboxEntry{ExecutionID: a.ID, TargetID: e.Target, Seq: a.FirstSeq[document.Outbox] + int64(i), Event: e.Event, carried: a.Carried}
		if !e.IsJSON {
			entry.codec = sc.store.cfg.Codec
		}
		sc.nextEvents = append(sc.nextEvents, entry)
	}
}

// loadCached fills exe from the previous commit under this lease, which saves a read, and clears the cache.
// It returns false if no commit is cached or commitCacheTTL has passed. If another writer has committed
// since, the next commit conflicts.
func (sc *leaseScope) loadCached(exe Execution) bool {
	h, err := headerOf(exe)
	if sc == nil || err != nil {
		return false
	}
	sc.mu.Lock()
	defer sc.mu.Unlock()
	cached := sc.cached
	if sc.cached = nil; !cached.isFresh(sc.store.cfg.Clock) {
		return false
	}
	codec.ZeroExceptLocks(reflect.ValueOf(exe).Elem())
	if err := decodeText(cached.header.cache.snapshot.text, exe); err != nil {
		return false
	}
	*h = cached.header
	return true
}

// nextLease returns a copy of the lease that holds the events of the last commit, and the cached execution.
// wakeups is how often the relay was woken for this execution. next is nil if the pending entries are
// unknown, or if a wakeup came from outside this lease, which means that there may be other entries.
func (sc *leaseScope) nextLease(wakeups int) (next *Lease, cached *cachedExecution) {
	sc.mu.Lock()
	defer sc.mu.Unlock()
	if sc.nextEvents == nil || wakeups != sc.wakeups {
		return nil, sc.cached
	}
	l := *sc.lease
	l.Outbox, l.Attempt, l.version, l.DefinitionID = sc.nextEvents, 1, sc.version, sc.definition
	l.stampEntries()
	return &l, sc.cached
}
