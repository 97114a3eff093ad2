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

// Pool keeps the writes of all DurableCollections from taking every connection of a client. The driver serves waiting
// commands in order, so a lease renewal would otherwise queue behind the work that it protects. Pool limits nothing
// until it has seen a cursor, such as that of a claim. It is safe for concurrent use.
type Pool struct {
	learn sync.Once
	// slots are for writes. Both fields are nil if there is no limit.
	slots, transactionSlots atomic.Pointer[chan struct{}]
}

// spareConnections are one for the cursor that waits for notifications, and one for leases.
const spareConnections = 2

var poolsByClient sync.Map // from weak.Pointer[mongo.Client] to *Pool

// PoolOf returns the Pool of a client.
func PoolOf(client *mongo.Client) *Pool {
	key := weak.Make(client)
	pool, existed := poolsByClient.LoadOrStore(key, new(Pool))
	if !existed {
		runtime.AddCleanup(client, poolsByClient.Delete, any(key))
	}
	return pool.(*Pool)
}

// LearnSize sets the limit from a cursor of the Pool's client.
func (p *Pool) LearnSize(cursor *mongo.Cursor) {
	p.learn.Do(func() {
		if size, known := PoolSize(cursor); known && size <= math.MaxInt32 {
			// In a tiny pool, a few writes that wait for a lock would stop all others.
			slots := make(chan struct{}, size-min(spareConnections, size/4))
			transactionSlots := make(chan struct{}, cap(slots))
			p.slots.Store(&slots)
			p.transactionSlots.Store(&transactionSlots)
		}
	})
}

// MaxWrites returns how many writes may be in flight.
func (p *Pool) MaxWrites() int {
	if slots := p.slots.Load(); slots != nil {
		return cap(*slots)
	}
	return math.MaxInt32
}

type priorityKey struct{}

// WithPriority returns a context whose writes may use the connections that a Pool keeps spare.
func WithPriority(ctx context.Context) context.Context {
	return context.WithValue(ctx, priorityKey{}, true)
}

// acquire waits until a write may be sent.
func (p *Pool) acquire(ctx context.Context) (release func(), err error) {
	if ctx.Value(priorityKey{}) != nil {
		return func() {}, nil
	}
	return takeSlot(ctx, p.slots.Load())
}

// maxTransactionSlotTime is how long a transaction counts as in flight. A slower one is probably waiting for its
// callback or a lock.
const maxTransactionSlotTime = 500 * time.Millisecond

// AdmitTransaction waits until a transaction may begin. Without a limit, each command of each transaction would queue
// for a connection behind all others, and under overload none would finish in time.
func (p *Pool) AdmitTransaction(ctx context.Context) (release func(), err error) {
	if release, err = takeSlot(ctx, p.transactionSlots.Load()); err != nil {
		return nil, ctx.Err()
	}
	once := sync.OnceFunc(release)
	timer := time.AfterFunc(maxTransactionSlotTime, once)
	return func() { timer.Stop(); once() }, nil
}

func takeSlot(ctx context.Context, slots *chan struct{}) (release func(), err error) {
	if slots == nil {
		return func() {}, nil
	}
	select {
	case *slots <- struct{}{}:
	default:
		select {
		case *slots <- struct{}{}:
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: all connections are in use: %w", ErrNotSent, ctx.Err())
		}
	}
	return func() { <-*slots }, nil
}

// PoolSize returns the MaxPoolSize of a cursor's client. The driver has no getter, so the size is read by
// reflection from a private struct. That struct is immutable, so no lock is needed.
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
