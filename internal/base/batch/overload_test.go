package batch

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// simulatedServer answers each command after its latency, unless the command has an unavailable request.
type simulatedServer struct {
	latency        time.Duration
	timePerRequest time.Duration
	isUnavailable  func(request int) bool
	batchErr       func() error

	singles, batches, probes atomic.Int64
}

func (s *simulatedServer) answer(ctx context.Context, requests ...int) error {
	for _, request := range requests {
		if s.isUnavailable != nil && s.isUnavailable(request) {
			<-ctx.Done()
		}
	}
	wait.For(ctx, s.latency+time.Duration(len(requests))*s.timePerRequest)
	return ctx.Err()
}

func (s *simulatedServer) SendOne(ctx context.Context, request int) (int, error) {
	s.singles.Add(1)
	return request, s.answer(ctx, request)
}

func (s *simulatedServer) Probe(ctx context.Context, request int) error {
	s.probes.Add(1)
	return s.answer(ctx, request)
}

func (s *simulatedServer) SendBatch(ctx context.Context, requests []int, _ time.Duration) (results []Result[int]) {
	s.batches.Add(1)
	err := s.answer(ctx, requests...)
	if s.batchErr != nil {
		err = s.batchErr()
	}
	for _, request := range requests {
		results = append(results, Result[int]{Value: request, Err: err, SendAlone: err != nil})
	}
	return results
}

// callEvery makes n calls with a timeout of 10 s, one per interval, and returns their errors.
func (s *simulatedServer) callEvery(t *testing.T, cfg Config, n int, interval time.Duration) []error {
	cfg.MaxInFlight = 4
	cfg.WithTimeout = func(ctx context.Context) (context.Context, context.CancelFunc) {
		return context.WithTimeout(ctx, 10*time.Second)
	}
	group, errs := New(s, cfg), make([]error, n)
	var calls sync.WaitGroup
	for i := range n {
		calls.Go(func() {
			ctx, cancel := cfg.WithTimeout(t.Context())
			defer cancel()
			_, errs[i] = group.Do(ctx, i)
		})
		time.Sleep(interval)
	}
	calls.Wait()
	require.NoError(t, group.WaitIdle(t.Context()))
	return errs
}

func TestSlowerServerGetsFewerCommands(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "computes for seconds")
	for _, isSharded := range []bool{false, true} {
		for latency, maxCommands := range map[time.Duration]int64{50 * time.Millisecond: 600, 600 * time.Millisecond: 150, 2 * time.Second: 120} {
			synctest.Test(t, func(t *testing.T) {
				s := &simulatedServer{latency: latency}
				errs := s.callEvery(t, Config{ReadOnly: true, IsSharded: func() bool { return isSharded }}, 1000, 10*time.Millisecond)
				require.NoError(t, errors.Join(errs...))
				require.Less(t, s.singles.Load()+s.batches.Load()+s.probes.Load(), maxCommands, "at a latency of %v", latency)
			})
		}
	}
}

// On a server that lacks CPU, a probe overtakes every large batch.
func TestBatchThatIsSlowForItsSizeIsNotSplit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &simulatedServer{latency: time.Millisecond, timePerRequest: 10 * time.Millisecond}
		require.NoError(t, errors.Join(s.callEvery(t, Config{ReadOnly: true}, 1000, time.Microsecond)...))
		require.Less(t, s.singles.Load(), int64(10))
	})
}

// The server takes 800 requests a second. Those that it cannot take must fail unsent, and not with an unknown outcome.
func TestLongQueueSendsNoRequestThatWouldTimeOut(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &simulatedServer{latency: 500 * time.Millisecond}
		var unsent int
		for _, err := range s.callEvery(t, Config{}, 10_000, 50*time.Microsecond) {
			if err != nil {
				require.ErrorIs(t, err, mongox.ErrNotSent)
				unsent++
			}
		}
		require.Positive(t, unsent)
		require.Less(t, unsent, 4000)
	})
}

// detachedContext reports a deadline, but does not end at it.
type detachedContext struct {
	context.Context
	deadline time.Time
}

func (c detachedContext) Deadline() (time.Time, bool) { return c.deadline, true }

func TestDroppedCallReturnsEvenIfItsContextDoesNotEnd(t *testing.T) {
	t.Parallel()
	for _, timeout := range []time.Duration{-time.Second, time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			group := New(&simulatedServer{latency: 50 * time.Millisecond}, Config{MaxInFlight: 1})
			go func() { _, _ = group.Do(t.Context(), 0) }()
			synctest.Wait()
			_, err := group.Do(detachedContext{t.Context(), time.Now().Add(timeout)}, 1)
			require.ErrorIs(t, err, context.DeadlineExceeded)
			require.ErrorIs(t, err, mongox.ErrNotSent)
			require.NoError(t, group.WaitIdle(t.Context()))
		})
	}
}

func TestUnavailableShardFailsNoRequestForAnother(t *testing.T) {
	t.Parallel()
	for _, healthyEvery := range []int{2, 50} {
		synctest.Test(t, func(t *testing.T) {
			s := &simulatedServer{latency: time.Millisecond, isUnavailable: func(request int) bool { return request%healthyEvery != 0 }}
			for i, err := range s.callEvery(t, Config{ReadOnly: true, IsSharded: func() bool { return true }}, 500, time.Millisecond) {
				assert.Equal(t, s.isUnavailable(i), err != nil, "request %d: %v", i, err)
			}
		})
	}
}

func TestShortDeadlineBehindARouterDoesNotSplitItsBatch(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &simulatedServer{latency: 300 * time.Millisecond}
		group := New(s, Config{WithTimeout: context.WithCancel, ReadOnly: true, IsSharded: func() bool { return true }})
		var calls sync.WaitGroup
		for i := range 500 {
			calls.Go(func() {
				timeout := 10 * time.Second
				if i%50 == 0 {
					timeout = 600 * time.Millisecond
				}
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				_, _ = group.Do(ctx, i)
			})
			time.Sleep(2 * time.Millisecond)
		}
		calls.Wait()
		require.NoError(t, group.WaitIdle(t.Context()))
		require.Less(t, s.singles.Load(), int64(50))
	})
}

func TestBlockedBatchIsSplitBeforeItsShortestDeadline(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const locked = 30
		s := &simulatedServer{latency: 20 * time.Millisecond, isUnavailable: func(request int) bool { return request == locked }}
		group := New(s, Config{WithTimeout: context.WithCancel, ReadOnly: true, MaxInFlight: 4})
		var calls sync.WaitGroup
		for i := range 64 {
			calls.Go(func() {
				timeout := 700 * time.Millisecond
				if i == locked {
					timeout = 10 * time.Second
				}
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				_, err := group.Do(ctx, i)
				assert.Equal(t, i == locked, err != nil, "request %d: %v", i, err)
			})
			time.Sleep(time.Microsecond)
		}
		calls.Wait()
		require.NoError(t, group.WaitIdle(t.Context()))
	})
}

func TestFailedBatchIsResentAsABatch(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &simulatedServer{latency: 10 * time.Millisecond}
		s.batchErr = func() error {
			if s.batches.Load() == 1 {
				return errors.New("connection closed")
			}
			return nil
		}
		require.NoError(t, errors.Join(s.callEvery(t, Config{ReadOnly: true}, 50, time.Microsecond)...))
		require.Less(t, s.singles.Load(), int64(10))
	})
}
