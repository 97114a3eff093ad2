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

// A workflow with events between its steps has a handler that commits to the very execution which it
// is called for. The commit knows what stands in the document by then and what the execution owes, so
// that neither the next step nor the relay has to read it.

// turn is the work of a relay on what one lease carries. It travels in the ctx of the handlers.
type turn struct {
	store  *Store
	job    *runner.Job
	lease  *Lease
	rounds int     // how often the relay has gone on under the lease
	began  float64 // when it got its worker

	mu         sync.Mutex
	left       *cachedExecution // as the last commit has left it; nil: not known
	next       []OutboxEntry    // all that it owes since then, if no timer is armed; nil: not known
	version    int64            // of the last commit; 0: there was none
	definition string           // since the last commit
	woke       int              // how many commits have woken the relay
	armed      bool             // a commit has armed a timer
	resolved   []document.Key   // entries that the handlers have buried, and timers that they have acked
}

const (
	cacheFor   = 5 * time.Millisecond  // after a commit's return, in which Update may use its result in place of a read
	slowCommit = 50 * time.Millisecond // the result of one that takes longer is too old when it returns
)

// cachedExecution is the result of a commit, and when that returned.
type cachedExecution struct {
	header    Header
	at, clock time.Time // by the machine, and by Config.Clock, which a test may move or stop
}

func (c *cachedExecution) fresh(clock Clock) bool {
	return c != nil && time.Since(c.at) <= cacheFor && clock.Now().Sub(c.clock).Abs() <= cacheFor
}

type turnKey struct{}

// turnOn gives the turn in which ctx works on an execution; nil: none.
func (s *Store) turnOn(ctx context.Context, id string) *turn {
	t, _ := ctx.Value(turnKey{}).(*turn)
	if t == nil || t.store != s || t.lease.ExecutionID != id {
		return nil
	}
	if mongo.SessionFromContext(ctx) != nil { // nobody can tell yet what a transaction will leave
		t.forget()
		return nil
	}
	return t
}

// forget makes the relay and the next step read the document.
func (t *turn) forget() {
	if t == nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.left, t.next = nil, nil
}

// resolve records that a handler has taken an entry out of its execution. The relay must not ack it: it
// may be back by then, requeued or armed again.
func (t *turn) resolve(k document.Key) {
	if t == nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.resolved = append(t.resolved, k)
}

// unresolved gives those of some entries that are left for the relay to ack.
func (t *turn) unresolved(keys []document.Key) []document.Key {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.DeleteFunc(keys, func(k document.Key) bool { return slices.ContainsFunc(t.resolved, k.Is) })
}

// durable is the lease with the newest version that is known to be durable.
func (t *turn) durable() *Lease {
	t.mu.Lock()
	defer t.mu.Unlock()
	return &Lease{ExecutionID: t.lease.ExecutionID, version: max(t.lease.version, t.version)}
}

// latestDefinition is that of the execution after the commits of this turn.
func (t *turn) latestDefinition() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.version == 0 {
		return t.lease.DefinitionID
	}
	return t.definition
}

// consumes reports whether a commit acks all that the lease carries, which is a few events.
func (t *turn) consumes(acks document.Acks) bool {
	if t == nil || acks.Token != t.lease.Token || !t.lease.onlyEvents() {
		return false
	}
	return !slices.ContainsFunc(t.lease.Outbox, func(e OutboxEntry) bool { return !slices.Contains(acks.Seqs[document.Outbox], e.Seq) })
}

// landed keeps what a commit has left.
func (t *turn) landed(h *Header, a *attempt, woke bool, took time.Duration) {
	if t == nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.left, t.next = nil, nil
	t.version, t.definition = h.Version, h.DefinitionID
	if h.known.kept != nil && took <= slowCommit {
		t.left = &cachedExecution{header: *h, at: time.Now(), clock: t.store.cfg.Clock.Now()}
	}
	for _, k := range a.Acks.Keys {
		if k.Kind == document.Timers {
			t.resolved = append(t.resolved, k)
		}
	}
	if woke {
		t.woke++
	}
	t.armed = t.armed || len(a.Timers) > 0
	timed := t.armed || !t.lease.untimed // one may be due by now
	if !a.ReplacesEvents() || timed || len(a.Spawns) > 0 || len(a.Emits) > document.LeaseEntries {
		return
	}
	for i, e := range a.Emits {
		entry := OutboxEntry{ExecutionID: a.ID, TargetID: e.Target, Seq: a.Firsts[document.Outbox] + int64(i), Event: e.Event, carried: a.Carried}
		if !e.Text {
			entry.codec = t.store.cfg.Codec
		}
		t.next = append(t.next, entry)
	}
}

// recall makes exe what the last commit has left, once, and only within cacheFor. Another writer may have
// committed since: then the next commit conflicts.
func (t *turn) recall(exe Execution) bool {
	h, err := headerOf(exe)
	if t == nil || err != nil {
		return false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	left := t.left
	if t.left = nil; !left.fresh(t.store.cfg.Clock) {
		return false
	}
	codec.Clear(reflect.ValueOf(exe).Elem())
	if err := decodeText(left.header.known.kept.text, exe); err != nil {
		return false
	}
	*h = left.header
	return true
}

// follow gives the lease with what the execution owes next, if the relay was woken by nobody but the
// commits of this turn, and the execution as they have left it; nil: that is not known.
func (t *turn) follow(woken int) (next *Lease, left *cachedExecution) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.next == nil || woken != t.woke {
		return nil, t.left
	}
	l := *t.lease
	l.Outbox, l.Attempt, l.version, l.DefinitionID = t.next, 1, t.version, t.definition
	l.sign()
	return &l, t.left
}
