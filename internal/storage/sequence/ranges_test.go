package sequence

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// memoryBlocks is an in-memory BlockSource.
type memoryBlocks struct {
	mu         sync.Mutex
	n          int64
	writes     int
	beforeTake func(context.Context) error // may be nil
}

func (m *memoryBlocks) TakeBlock(ctx context.Context, _ int, _, maxSize, _ int64) (Block, error) {
	if m.beforeTake != nil {
		if err := m.beforeTake(ctx); err != nil {
			return Block{}, err
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.n, m.writes = m.n+maxSize, m.writes+1
	return Block{First: m.n - maxSize + 1, Last: m.n}, nil
}

func (*memoryBlocks) IsOutcomeUnknown(error) bool { return false }

func TestRangesNeedFewWritesInEveryPattern(t *testing.T) {
	t.Parallel()
	const commits = 20_000
	for _, executions := range []int{1, 3, 30, 1000, commits} {
		for _, maxCount := range []int64{1, 5, 100} {
			source, random := &memoryBlocks{}, rand.New(rand.NewPCG(1, 2))
			var processes [4]*RangeAllocator
			for i := range processes {
				processes[i] = NewRangeAllocator(source, 0, 1000)
			}
			state, issued := make([]RangeRequest, executions), map[int64]bool{}
			for range commits {
				r := &state[random.IntN(executions)]
				r.Count = 1 + random.Int64N(maxCount)
				first, rangeLast, err := processes[random.IntN(len(processes))].Allocate(t.Context(), *r)
				require.NoError(t, err)
				last := first + r.Count - 1
				require.True(t, first > r.Highest && last <= rangeLast && !issued[first] && !issued[last])
				issued[first], issued[last], r.Highest, r.RangeLast = true, true, last, rangeLast
			}
			require.LessOrEqual(t, source.writes, commits/200, "%d executions, up to %d numbers", executions, maxCount)
		}
	}
}

func TestConcurrentRangesShareABlock(t *testing.T) {
	t.Parallel()
	source := &memoryBlocks{}
	a := NewRangeAllocator(source, 0, 1000)
	var wg sync.WaitGroup
	var seen sync.Map
	for range 100 {
		wg.Go(func() {
			first, _, err := a.Allocate(t.Context(), RangeRequest{Count: 1})
			_, twice := seen.LoadOrStore(first, true)
			assert.False(t, twice)
			assert.NoError(t, err)
		})
	}
	wg.Wait()
	require.Equal(t, 1, source.writes)
}

func TestNumbersAtHandOutliveAStalledCounter(t *testing.T) {
	t.Parallel()
	source := &memoryBlocks{}
	a := NewRangeAllocator(source, 0, 1000)
	allocate := func(ctx context.Context, r RangeRequest) error { _, _, err := a.Allocate(ctx, r); return err }
	require.NoError(t, allocate(t.Context(), RangeRequest{Count: 1}))

	entered, failed := make(chan struct{}), make(chan error)
	source.beforeTake = func(ctx context.Context) error { close(entered); <-ctx.Done(); return errors.New("unavailable") }
	ctx, cancel := context.WithCancel(t.Context())
	go func() { failed <- allocate(ctx, RangeRequest{Count: 1, Fresh: true}) }()
	<-entered
	require.NoError(t, allocate(t.Context(), RangeRequest{Count: 1}))
	cancel()
	require.ErrorIs(t, <-failed, context.Canceled)
	require.NoError(t, allocate(t.Context(), RangeRequest{Count: 1}))
}
