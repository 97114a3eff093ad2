package sequence

import (
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/mongox"
)

// gate is a counter in memory whose calls wait to be let through.
type gate struct {
	mu      sync.Mutex
	n       int64
	counts  []int64
	entered chan struct{}
	pass    chan error
}

func newGate() *gate {
	return &gate{entered: make(chan struct{}, 100), pass: make(chan error, 100)}
}

func (g *gate) increment(ctx context.Context, count, _ Counts) numbered {
	g.entered <- struct{}{}
	select {
	case err := <-g.pass:
		if err != nil {
			return numbered{errs: [2]error{0: err}}
		}
	case <-ctx.Done():
		return numbered{errs: [2]error{0: ctx.Err()}}
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.n += count[0]
	g.counts = append(g.counts, count[0])
	return numbered{last: Counts{0: g.n}}
}

// allocator makes one that asks a function in place of a Source.
func allocator(increment func(ctx context.Context, count, above Counts) numbered, block int64) *Allocator {
	return &Allocator{increment: increment, open: mongox.IsOutcomeUnknown, block: block}
}

// events is so many numbers for events.
func events(n int64) Counts { return Counts{0: n} }

// given is what a caller got who waits in the background.
type given struct {
	first int64
	err   error
}

// waiting is a caller who asks for n events and waits for them.
func waiting(ctx context.Context, a *Allocator, n int64) <-chan given {
	got, ticket := make(chan given, 1), a.ask(events(n), Counts{})
	go func() {
		first, err := a.wait(ctx, ticket)
		got <- given{first[0], err}
	}()
	return got
}

func TestWhoWaitsTogetherIsServedTogether(t *testing.T) {
	t.Parallel()
	g := newGate()
	a := allocator(g.increment, 1)
	first := waiting(t.Context(), a, 1)
	<-g.entered // the first call is on its way: nobody joins it
	var others []<-chan given
	for range 5 {
		others = append(others, waiting(t.Context(), a, 2))
	}
	g.pass <- nil
	require.Equal(t, given{first: 1}, <-first)
	<-g.entered
	g.pass <- nil
	for i, other := range others {
		require.Equal(t, given{first: int64(2 + 2*i)}, <-other)
	}
	require.NoError(t, a.Idle(t.Context()))
	require.Equal(t, []int64{1, 10}, g.counts, "one increment of the sum")
}

func TestAWaiterWhoLeavesLeavesAGap(t *testing.T) {
	t.Parallel()
	g := newGate()
	a := allocator(g.increment, 1)
	holding := waiting(t.Context(), a, 1)
	<-g.entered
	ctx, leave := context.WithCancel(t.Context())
	gone, stays := waiting(ctx, a, 3), waiting(t.Context(), a, 2)
	leave()
	require.ErrorIs(t, (<-gone).err, context.Canceled)
	g.pass <- nil
	require.NoError(t, (<-holding).err)
	<-g.entered
	g.pass <- nil
	require.Equal(t, given{first: 5}, <-stays)
}

// Whoever is the last to wait takes the call along: it goes on for nobody.
func TestTheLastWaiterTakesTheCallAlong(t *testing.T) {
	t.Parallel()
	for name, before := range map[string]int{"alone": 0, "behind another": 1} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := newGate()
			a := allocator(g.increment, 1)
			for range before {
				holding := waiting(t.Context(), a, 1)
				<-g.entered
				defer func() { require.NoError(t, (<-holding).err) }()
			}
			ctx, leave := context.WithCancel(t.Context())
			got := waiting(ctx, a, 1)
			for range before {
				g.pass <- nil
			}
			<-g.entered
			leave()
			require.ErrorIs(t, (<-got).err, context.Canceled)
			require.NoError(t, a.Idle(t.Context()), "no goroutine stays behind")
			require.Len(t, g.counts, before)
		})
	}
}

// A command monitor of the caller's runs on its goroutine, and may panic.
func TestAPanicEndsNobodyElsesNumbers(t *testing.T) {
	t.Parallel()
	a := allocator(func(context.Context, Counts, Counts) numbered { panic("a bug") }, 1)
	require.Panics(t, func() { _, _ = a.Allocate(t.Context(), events(1), Counts{}) })
	require.NoError(t, a.Idle(t.Context()))
	a.increment = func(context.Context, Counts, Counts) numbered { return numbered{last: events(7)} }
	n, err := a.Allocate(t.Context(), events(1), Counts{})
	require.NoError(t, err)
	require.EqualValues(t, 7, n[0])
}

func TestALostReplyOfACounterIsRepeatedOnce(t *testing.T) {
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
			g := newGate()
			for _, err := range c.replies {
				g.pass <- err
			}
			a := allocator(g.increment, 1)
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

func TestABlockServesUntilItIsUsedUpOrBehind(t *testing.T) {
	t.Parallel()
	g := newGate()
	for range 10 {
		g.pass <- nil
	}
	a := allocator(g.increment, 10)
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
