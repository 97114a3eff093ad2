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

func receive[T any](t *testing.T, c <-chan T, what string) (v T) {
	t.Helper()
	select {
	case v = <-c:
	case <-time.After(mongotest.Timeout):
		require.FailNow(t, "timed out waiting for "+what)
	}
	return v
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

func except(ids, excluded []string) []string {
	return slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return slices.Contains(excluded, id) })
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
// two leases. That call blocks until resume is closed or the test ends.
type slowdown struct {
	callLog
	blocked, resume chan struct{}
	beforeBlocking  func()

	once    sync.Once
	claimed sync.Map // execution IDs
}

func newSlowdown() *slowdown {
	return &slowdown{blocked: make(chan struct{}), resume: make(chan struct{}), beforeBlocking: func() {}}
}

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
			s.once.Do(func() {
				s.beforeBlocking()
				close(s.blocked)
				select {
				case <-s.resume:
				case <-t.Context().Done():
				}
			})
		}
		return nil
	})
}

// prefetched returns the executions that were claimed and not started.
func (s *slowdown) prefetched() (ids []string) {
	for id := range s.claimed.Range {
		ids = append(ids, id.(string))
	}
	return except(ids, s.owners())
}

// crashableStore is the store of a simulated process. After crash, none of its commands reach the server.
type crashableStore struct {
	*mongostore.Store
	crashed chan struct{}
	crash   func()
}

func (b *bundle) newCrashableStore(t *testing.T) *crashableStore {
	t.Helper()
	var inFlight sync.RWMutex // a crash waits for commands in flight, so that none is applied after it
	proxy := mongotest.NewProxy(t, b.server.Addr(t))
	client := b.server.Client(t, b.through(t, proxy).SetMonitor(&driverevent.CommandMonitor{
		Started:   func(context.Context, *driverevent.CommandStartedEvent) { inFlight.RLock() },
		Succeeded: func(context.Context, *driverevent.CommandSucceededEvent) { inFlight.RUnlock() },
		Failed:    func(context.Context, *driverevent.CommandFailedEvent) { inFlight.RUnlock() },
	}))
	m := &crashableStore{Store: b.newStoreOn(t, client, func(c *mongostore.Config) { c.Logger = discardLogger }), crashed: make(chan struct{})}
	m.crash = sync.OnceFunc(func() {
		inFlight.Lock()
		defer inFlight.Unlock()
		proxy.OnRequest(mongotest.Always(mongotest.Drop))
		close(m.crashed)
	})
	return m
}

// drainUntilCrash reports whether the process crashed before r had drained the store. If so, it lets
// the leases expire.
func (b *bundle) drainUntilCrash(t *testing.T, m *crashableStore, r *mongostore.Relay) (crashed bool) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var err error
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_, err = r.Drain(ctx)
	}()
	t.Cleanup(func() { <-ended })
	select {
	case <-m.crashed:
		b.clock.Advance(time.Minute)
		return true
	case <-ended:
		require.NoError(t, err)
	case <-time.After(mongotest.Timeout):
		require.FailNow(t, "the relay neither crashed nor drained the store")
	}
	return false
}
