package mongox

import (
	"context"
	"fmt"
	"math"
	"reflect"
	"runtime"
	"sync"
	"sync/atomic"
	"time"
	"weak"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

// Pool keeps the writes of all DurableCollections from taking every connection of a client. The driver hands out
// connections in order of arrival. Without a limit, a lease renewal would wait behind all queued writes, and the lease
// could expire under load. Pool imposes no limit until LearnSize has read the client's pool size from a cursor. It is safe
// for concurrent use.
//
// Pool also closes the client's dead connections; see pool_check.go.
type Pool struct {
	client          weak.Pointer[mongo.Client]
	connectionCheck connectionCheck
	learn           sync.Once
	slots           atomic.Pointer[poolSlots] // nil if there is no limit
	abortResends    chan struct{}             // a semaphore that limits concurrent resends of aborts

	commitLatency              atomic.Int64 // moving average, in nanoseconds
	openTransactions           atomic.Int64
	committedAt, backlogSeenAt atomic.Pointer[time.Time]
}

// poolSlots are the semaphores of a Pool.
type poolSlots struct{ writes, transactions, transactionsDuringBacklog chan struct{} }

// spareConnections is the number of connections that ordinary writes leave free: one for notifications, and one for leases.
const spareConnections = 2

var poolsByClient sync.Map // from weak.Pointer[mongo.Client] to *Pool

// PoolOf returns the Pool of a client.
func PoolOf(client *mongo.Client) *Pool {
	key := weak.Make(client)
	pool, existed := poolsByClient.LoadOrStore(key, &Pool{client: key, abortResends: make(chan struct{}, maxAbortResends)})
	if !existed {
		runtime.AddCleanup(client, poolsByClient.Delete, any(key))
	}
	return pool.(*Pool)
}

// LearnSize sets the limit from a cursor of the Pool's client.
func (p *Pool) LearnSize(cursor *mongo.Cursor) {
	p.learn.Do(func() {
		if size, known := PoolSize(cursor); known && size <= math.MaxInt32 {
			p.setSize(int(size))
		}
	})
}

func (p *Pool) setSize(connections int) {
	// Keep at most a quarter of the connections spare. Otherwise a tiny pool would allow so few writes that one or two,
	// waiting for a lock, would stop all others.
	n := connections - min(spareConnections, connections/4)
	p.slots.Store(&poolSlots{make(chan struct{}, n), make(chan struct{}, n), make(chan struct{}, (n+1)/2)})
}

// MaxWrites returns how many writes may be in flight.
func (p *Pool) MaxWrites() int {
	if slots := p.slots.Load(); slots != nil {
		return cap(slots.writes)
	}
	return math.MaxInt32
}

type priorityKey struct{}

// WithPriority returns a context whose writes may use the connections that a Pool keeps spare.
func WithPriority(ctx context.Context) context.Context {
	return context.WithValue(ctx, priorityKey{}, true)
}

// Reserve waits until a write may be sent. Writes with the returned context do not wait again.
func (p *Pool) Reserve(ctx context.Context) (reserved context.Context, release func(), err error) {
	release, err = p.acquire(ctx)
	return WithPriority(ctx), release, err
}

// acquire waits until a write may be sent.
func (p *Pool) acquire(ctx context.Context) (release func(), err error) {
	slots := p.slots.Load()
	if slots == nil || ctx.Value(priorityKey{}) != nil {
		return func() {}, nil
	}
	return takeSlot(ctx, slots.writes)
}

func takeSlot(ctx context.Context, slots chan struct{}) (release func(), err error) {
	select {
	case slots <- struct{}{}:
	default:
		select {
		case slots <- struct{}{}:
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: all connections are in use: %w", ErrNotSent, ctx.Err())
		}
	}
	return func() { <-slots }, nil
}

// PoolSize returns the MaxPoolSize of a cursor's client. The driver has no getter, so the size is read by
// reflection from a private struct. That struct is immutable, so no lock is needed. If a later driver moves the field, known is false. The
// store then polls for new work instead of listening for notifications, and says so in the log.
func PoolSize(cursor *mongo.Cursor) (size uint64, known bool) {
	v := reflect.ValueOf(cursor)
	for _, field := range []string{"bc", "server", "Server", "cfg", "maxConns"} {
		for v.Kind() == reflect.Pointer || v.Kind() == reflect.Interface {
			v = v.Elem()
		}
		if v.Kind() != reflect.Struct {
			return 0, false
		}
		v = v.FieldByName(field)
	}
	switch {
	case !v.CanUint():
		return 0, false
	case v.Uint() == 0: // unlimited
		return math.MaxUint64, true
	}
	return v.Uint(), true
}
