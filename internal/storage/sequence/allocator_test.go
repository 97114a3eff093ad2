package sequence

import (
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
)

// gatedCounter is an in-memory counter whose increments block until the test releases them.
type gatedCounter struct {
	mu      sync.Mutex
	n       int64
	counts  []int64
	entered chan struct{}
	pass    chan error
}

func newGatedCounter() *gatedCounter {
	return &gatedCounter{entered: make(chan struct{}, 100), pass: make(chan error, 100)}
}

func (g *gatedCounter) increment(ctx context.Context, count, _ Counts) incrementResult {
	g.entered <- struct{}{}
	select {
	case err := <-g.pass:
		if err != nil {
			return incrementResult{eventAndSpawnCounterErrs: [2]error{0: err}}
		}
	case <-ctx.Done():
		return incrementResult{eventAndSpawnCounterErrs: [2]error{0: ctx.Err()}}
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.n += count[0]
	g.counts = append(g.counts, count[0])
	return incrementResult{lastAllocated: Counts{0: g.n}}
}

func newTestAllocator(increment func(ctx context.Context, count, above Counts) incrementResult, block int64) *Allocator {
	return &Allocator{incrementCounters: increment, isOutcomeUnknown: mongox.IsOutcomeUnknown, blockSize: block}
}

// events returns a request for n event sequence numbers.
func events(n int64) Counts { return Counts{0: n} }

// allocation is the result of a request that ran in the background.
type allocation struct {
	first int64
	err   error
}

// allocateAsync requests n event sequence numbers and waits for them in the background.
func allocateAsync(ctx context.Context, a *Allocator, n int64) <-chan allocation {
	got, ticket := make(chan allocation, 1), a.enqueueRequest(ctx, events(n), Counts{})
	go func() {
		first, err := a.awaitNumbers(ctx, ticket)
		got <- allocation{first[0], err}
	}()
	return got
}

func TestConcurrentCallersShareOneIncrement(t *testing.T) {
	t.Parallel()
	g := newGatedCounter()
	a := newTestAllocator(g.increment, 1)
	first := allocateAsync(t.Context(), a, 1)
	<-g.entered // the first increment is in flight, so later callers form a new batch
	var others []<-chan allocation
	for range 5 {
		others = append(others, allocateAsync(t.Context(), a, 2))
	}
	g.pass <- nil
	require.Equal(t, allocation{first: 1}, <-first)
	<-g.entered
	g.pass <- nil
	for i, other := range others {
		require.Equal(t, allocation{first: int64(2 + 2*i)}, <-other)
	}
	require.NoError(t, a.WaitIdle(t.Context()))
	require.Equal(t, []int64{1, 10}, g.counts, "one increment of the sum")
}

func TestCancelledCallerLeavesAGap(t *testing.T) {
	t.Parallel()
	g := newGatedCounter()
	a := newTestAllocator(g.increment, 1)
	holding := allocateAsync(t.Context(), a, 1)
	<-g.entered
	ctx, leave := context.WithCancel(t.Context())
	gone, stays := allocateAsync(ctx, a, 3), allocateAsync(t.Context(), a, 2)
	leave()
	require.ErrorIs(t, (<-gone).err, context.Canceled)
	g.pass <- nil
	require.NoError(t, (<-holding).err)
	<-g.entered
	g.pass <- nil
	require.Equal(t, allocation{first: 5}, <-stays)
}

func TestIncrementIsCancelledWithItsLastCaller(t *testing.T) {
	t.Parallel()
	for name, before := range map[string]int{"alone": 0, "behind another": 1} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := newGatedCounter()
			a := newTestAllocator(g.increment, 1)
			for range before {
				holding := allocateAsync(t.Context(), a, 1)
				<-g.entered
				defer func() { require.NoError(t, (<-holding).err) }()
			}
			ctx, leave := context.WithCancel(t.Context())
			got := allocateAsync(ctx, a, 1)
			for range before {
				g.pass <- nil
			}
			<-g.entered
			leave()
			require.ErrorIs(t, (<-got).err, context.Canceled)
			require.NoError(t, a.WaitIdle(t.Context()), "no goroutine stays behind")
			require.Len(t, g.counts, before)
		})
	}
}

// The user's command monitor runs on the caller's goroutine, and may panic.
func TestPanicDoesNotBlockLaterCallers(t *testing.T) {
	t.Parallel()
	a := newTestAllocator(func(context.Context, Counts, Counts) incrementResult { panic("a bug") }, 1)
	require.Panics(t, func() { _, _ = a.Allocate(t.Context(), events(1), Counts{}) })
	require.NoError(t, a.WaitIdle(t.Context()))
	a.incrementCounters = func(context.Context, Counts, Counts) incrementResult {
		return incrementResult{lastAllocated: events(7)}
	}
	n, err := a.Allocate(t.Context(), events(1), Counts{})
	require.NoError(t, err)
	require.EqualValues(t, 7, n[0])
}

func TestIncrementIsRetriedOnceAfterALostReply(t *testing.T) {
	t.Parallel()
	lost := mongo.CommandError{Labels: []string{"NetworkError"}}
	refused := mongo.CommandError{Code: 13}
	for name, c := range map[string]struct {
		replies []error
		want    error
	}{
		"once":    {[]error{lost, nil}, nil},
		"twice":   {[]error{lost, lost}, lost},
		"refused": {[]error{refused}, refused},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := newGatedCounter()
			for _, err := range c.replies {
				g.pass <- err
			}
			a := newTestAllocator(g.increment, 1)
			_, err := a.Allocate(t.Context(), events(1), Counts{})
			if c.want == nil {
				require.NoError(t, err)
			} else {
				require.Error(t, err)
			}
			require.Empty(t, g.pass, "every reply was asked for")
		})
	}
}

func TestBlockIsUsedUntilExhaustedOrStale(t *testing.T) {
	t.Parallel()
	g := newGatedCounter()
	for range 10 {
		g.pass <- nil
	}
	a := newTestAllocator(g.increment, 10)
	take := func(count, above int64) int64 {
		n, err := a.Allocate(t.Context(), events(count), events(above))
		require.NoError(t, err)
		return n[0]
	}
	require.EqualValues(t, 1, take(3, 0))
	require.EqualValues(t, 4, take(3, 3), "from the block")
	require.EqualValues(t, 7, take(1, 6))
	require.EqualValues(t, 11, take(5, 0), "the rest of a block that is too small is a gap")
	require.EqualValues(t, 21, take(1, 16), "another process numbered this execution: a fresh block")
	require.EqualValues(t, 31, take(25, 0), "more than a block")
	require.Equal(t, []int64{10, 10, 10, 25}, g.counts)
}
