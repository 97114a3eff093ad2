package codec

import (
	"reflect"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

type (
	noCopy   struct{}
	spinLock struct{ held atomic.Int32 }
	chanLock chan struct{}
	// cache has an exported field, so it counts as data that contains a lock, not as a lock.
	cache struct {
		mu    sync.Mutex
		Items []int
	}
	wrapper struct {
		sync.Mutex
		n int
	}
)

func (*noCopy) Lock()       {}
func (*noCopy) Unlock()     {}
func (s *spinLock) Lock()   { s.held.Store(1) }
func (s *spinLock) Unlock() { s.held.Store(0) }
func (g chanLock) Lock()    { g <- struct{}{} }
func (g chanLock) Unlock()  { <-g }
func (c *cache) Lock()      { c.mu.Lock() }
func (c *cache) Unlock()    { c.mu.Unlock() }

func TestContainsLock(t *testing.T) {
	t.Parallel()
	for want, types := range map[bool][]reflect.Type{
		true: {
			reflect.TypeFor[sync.Mutex](), reflect.TypeFor[sync.RWMutex](), reflect.TypeFor[sync.Cond](), reflect.TypeFor[sync.WaitGroup](),
			reflect.TypeFor[sync.Once](), reflect.TypeFor[spinLock](), reflect.TypeFor[chanLock](), reflect.TypeFor[cache](), reflect.TypeFor[wrapper](),
			reflect.TypeFor[[3]sync.Mutex](), reflect.TypeFor[struct{ A, B struct{ C [2]wrapper } }](),
		},
		false: {
			reflect.TypeFor[int](), reflect.TypeFor[noCopy](), reflect.TypeFor[atomic.Int64](), reflect.TypeFor[atomic.Value](), reflect.TypeFor[[0]sync.Mutex](),
			reflect.TypeFor[*sync.Mutex](), reflect.TypeFor[sync.Locker](), reflect.TypeFor[[]sync.Mutex](), reflect.TypeFor[map[string]*wrapper](),
			reflect.TypeFor[struct {
				noCopy
				N int
			}](),
		},
	} {
		for _, typ := range types {
			for range 2 { // the second result comes from the cache
				require.Equal(t, want, containsLock(typ), "%s", typ)
			}
		}
	}
}

func TestZeroExceptLocksKeepsLocks(t *testing.T) {
	t.Parallel()
	var v struct {
		spin    spinLock
		gate    chanLock
		cache   cache
		wrapper wrapper
		Number  int
		rest    map[string]int
		pointer *sync.Mutex
	}
	v.gate, v.pointer, v.rest, v.Number = make(chanLock, 1), new(sync.Mutex), map[string]int{}, 1
	v.cache.Items, v.wrapper.n = []int{1}, 1
	all := []sync.Locker{&v.spin, v.gate, &v.cache, &v.wrapper}
	for _, l := range all {
		l.Lock()
	}
	ZeroExceptLocks(reflect.ValueOf(&v).Elem())
	require.Equal(t, []any{0, 0, 0, 0}, []any{v.Number, len(v.cache.Items), v.wrapper.n, len(v.rest)})
	require.Nil(t, v.pointer)
	require.EqualValues(t, 1, v.spin.held.Load())
	require.Len(t, v.gate, 1)
	for _, l := range all {
		l.Unlock()
	}
}

func TestZeroExceptLocksKeepsWaiters(t *testing.T) {
	t.Parallel()
	var v struct {
		mu      sync.Mutex
		byValue sync.Cond
		workers sync.WaitGroup
	}
	v.byValue.L = &v.mu
	waits, done := make(chan bool), make(chan bool)
	v.workers.Add(1)
	go func() {
		v.mu.Lock()
		close(waits)
		v.byValue.Wait()
		v.mu.Unlock()
		v.workers.Done()
	}()
	<-waits
	v.mu.Lock() // succeeds once the goroutine is in Wait
	ZeroExceptLocks(reflect.ValueOf(&v).Elem())
	v.byValue.Signal()
	v.mu.Unlock()
	go func() { v.workers.Wait(); close(done) }()
	<-done
}

func TestZeroExceptLocksDoesNotAllocate(t *testing.T) {
	v := reflect.ValueOf(&struct {
		N     int
		Items []string
	}{}).Elem()
	require.Zero(t, testing.AllocsPerRun(100, func() { ZeroExceptLocks(v) }))
}
