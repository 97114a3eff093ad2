package store_test

import (
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	driverevent "go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// heartbeatLease is the LeaseFor of tests that wait for a heartbeat. A relay renews a lease after a quarter of
// that time and abandons it after half, both by the system clock, so this lease survives a stall of up to 3 s.
const heartbeatLease = 12 * time.Second

type entryHandler = func(context.Context, mongostore.Entry) error

// enqueue creates executions that are due in the order of ids.
func (b *bundle) enqueue(t *testing.T, ch mongostore.Changes, ids ...string) {
	t.Helper()
	for _, id := range ids {
		b.create(t, id, ch)
		b.clock.Advance(time.Millisecond)
	}
}

func emitN(n int) mongostore.Changes { return emit(make([]any, n)...) }

// monitored returns another store on the same database, whose client reports to monitor.
func (b *bundle) monitored(t *testing.T, monitor *driverevent.CommandMonitor) *mongostore.Store {
	t.Helper()
	return b.newStoreOn(t, b.server.Client(t, options.Client().SetMonitor(monitor)), func(*mongostore.Config) {})
}

func newRelay(t *testing.T, store *mongostore.Store, cfg mongostore.RelayConfig, handle entryHandler) *mongostore.Relay {
	t.Helper()
	r, err := store.NewRelay(handleAll(handle), cfg)
	require.NoError(t, err)
	return r
}

// startRelay runs a relay until cancel is called or the test ends. ended is closed when Run has returned.
func startRelay(t *testing.T, r *mongostore.Relay) (cancel func(), ended <-chan struct{}) {
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		assert.NoError(t, r.Run(ctx))
	}()
	t.Cleanup(func() { <-done })
	return cancel, done
}

func attemptOf(e mongostore.Entry) int {
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		return e.Attempt
	case mongostore.SpawnEntry:
		return e.Attempt
	case mongostore.Timer:
		return e.Attempt
	}
	return 0
}

// callLog records the entries that handlers were called with.
type callLog struct {
	mu      sync.Mutex
	entries []mongostore.Entry
}

func (l *callLog) add(e mongostore.Entry) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.entries = append(l.entries, e)
}

func (l *callLog) accept(_ context.Context, e mongostore.Entry) error {
	l.add(e)
	return nil
}

func (l *callLog) all() []mongostore.Entry {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.entries)
}

// owners returns the execution of each call.
func (l *callLog) owners() (ids []string) {
	for _, e := range l.all() {
		ids = append(ids, ownerOf(e))
	}
	return ids
}

func entryIDs(entries []mongostore.Entry) (ids []string) {
	for _, e := range entries {
		ids = append(ids, e.EntryID())
	}
	return ids
}

// blockingHandler reports each call on started, and returns when the test ends.
func blockingHandler(t *testing.T) (handle entryHandler, started <-chan mongostore.Entry) {
	calls := make(chan mongostore.Entry, 1000)
	return func(_ context.Context, e mongostore.Entry) error {
		calls <- e
		<-t.Context().Done()
		return nil
	}, calls
}

// slowdown is the handler of a relay with one worker. It returns at once until the relay has prefetched
// two leases. That call blocks until Resume is closed or the test ends.
type slowdown struct {
	callLog
	*mongotest.Stall
	claimed sync.Map // execution IDs
}

func newSlowdown() *slowdown { return &slowdown{Stall: mongotest.NewStall()} }

func (s *slowdown) relay(t *testing.T, store *mongostore.Store, cfg mongostore.RelayConfig) *mongostore.Relay {
	t.Helper()
	cfg.Workers, cfg.Batch = 1, 4
	cfg.Observe = func(e mongostore.RelayEvent) {
		if e.What == "claimed" {
			s.claimed.Store(e.Key, true)
		}
	}
	return newRelay(t, store, cfg, func(_ context.Context, e mongostore.Entry) error {
		if s.add(e); len(s.prefetched()) >= 2 {
			s.BlockOnce(t)
		}
		return nil
	})
}

// prefetched returns the executions that were claimed and not started.
func (s *slowdown) prefetched() (ids []string) {
	for id := range s.claimed.Range {
		ids = append(ids, id.(string))
	}
	return mongotest.Except(ids, s.owners())
}

// crashableStore is the store of a simulated process. After Crash, none of its commands reach the server.
type crashableStore struct {
	*mongostore.Store
	*mongotest.Process
}

func (b *bundle) newCrashableStore(t *testing.T) *crashableStore {
	t.Helper()
	proxy := mongotest.NewProxy(t, b.server.Addr(t))
	process := mongotest.NewProcess(proxy)
	client := b.server.Client(t, b.through(t, proxy).SetMonitor(process.Monitor()))
	return &crashableStore{Store: b.newStoreOn(t, client, func(c *mongostore.Config) { c.Logger = discardLogger }), Process: process}
}

// drainUntilCrash reports whether the process crashed before r had drained the store. If so, it lets
// the leases expire.
func (b *bundle) drainUntilCrash(t *testing.T, m *crashableStore, r *mongostore.Relay) (crashed bool) {
	t.Helper()
	if crashed = m.DrainUntilCrash(t, r.Drain); crashed {
		b.clock.Advance(time.Minute)
	}
	return crashed
}
