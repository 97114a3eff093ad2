package flow_test

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// effectLog records the steps that have had an effect.
type effectLog struct {
	mu   sync.Mutex
	done []string
}

func (l *effectLog) step(name string) func(context.Context) error {
	return func(context.Context) error {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.done = append(l.done, name)
		return nil
	}
}

func (l *effectLog) all() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return append([]string(nil), l.done...)
}

func (f *fixture) awaitClosed(ch <-chan struct{}) {
	f.t.Helper()
	select {
	case <-ch:
	case <-f.ctx().Done():
		f.t.Fatal("timed out")
	}
}

// drainAside drains e in the background. The channel is closed when that ends.
func (f *fixture) drainAside(e *flow.Engine) <-chan struct{} {
	ctx, done := f.ctx(), make(chan struct{})
	go func() {
		defer close(done)
		_, _ = e.Drain(ctx)
	}()
	return done
}

func TestCancelDoesNotAbandonACompensationInProgress(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var log effectLog
		var isDown atomic.Bool
		e := f.engine(flow.Options{Step: flow.StepOptions{Backoff: func(int) time.Duration { return time.Minute }}})
		start(f, flow.Register(e, "order", func(c *flow.Context, _ int) (string, error) {
			if err := flow.Do(c, "charge", log.step("charge")); err != nil {
				return "", err
			}
			parcel, err := flow.WaitForSignal[string](c, "shipped", 48*time.Hour)
			if err != nil {
				return "", errors.Join(err, flow.Do(c, "refund", func(ctx context.Context) error {
					if isDown.Load() {
						return errors.New("503")
					}
					return log.step("refund")(ctx)
				}, flow.StepOptions{IgnoreCancel: true}))
			}
			return parcel, nil
		}), "r", 0)
		f.drain(e)
		isDown.Store(true)
		f.clock.Advance(48 * time.Hour)
		f.drain(e)
		f.requireStatus(e, "r", "RETRYING")
		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.drain(e)
		isDown.Store(false)
		f.clock.RunFor(t, time.Hour, e)
		require.Equal(t, []string{"charge", "refund"}, log.all(), "%v", f.checkpoints(e, "r"))
	})
}

func TestFormerLeaseHolderCannotCancelAStepThatTheNewHolderHasBegun(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var log effectLog
		paused, unpause, charged, finishCharge := make(chan struct{}), make(chan struct{}), make(chan struct{}), make(chan struct{})
		engine := func(afterReserve func()) (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engineThatStalls()
			return e, flow.Register(e, "order", func(c *flow.Context, _ int) (int, error) {
				if err := flow.Do(c, "reserve", log.step("reserve")); err != nil {
					return 0, err
				}
				afterReserve()
				if err := flow.Do(c, "charge", func(ctx context.Context) error {
					_ = log.step("charge")(ctx)
					close(charged)
					<-finishCharge
					return nil
				}); err != nil {
					return 0, err
				}
				_, err := flow.WaitForSignal[string](c, "shipped", 0)
				return 0, errors.Join(err, flow.Do(c, "refund", log.step("refund")))
			})
		}
		former, w := engine(sync.OnceFunc(func() { close(paused); <-unpause }))
		current, _ := engine(func() {})
		start(f, w, "r", 0)
		formerDone := f.drainAside(former)
		f.awaitClosed(paused)
		require.NoError(t, current.Cancel(f.ctx(), "r"))
		f.clock.Advance(2 * time.Hour)
		currentDone := f.drainAside(current)
		f.awaitClosed(charged)
		close(unpause)
		f.awaitClosed(formerDone)
		close(finishCharge)
		f.awaitClosed(currentDone)
		f.requireStatus(current, "r", "CANCELLED")
		require.Equal(t, []string{"reserve", "charge", "refund"}, log.all(), "%v", f.checkpoints(current, "r"))
	})
}

func TestFormerLeaseHolderDoesNotRepeatAStepAfterItsCompensation(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var log effectLog
		paused, unpause := make(chan struct{}), make(chan struct{})
		engine := func(inFirstStep func()) (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engineThatStalls()
			return e, flow.Register(e, "order", func(c *flow.Context, _ int) (int, error) {
				_ = flow.Do(c, "check", func(context.Context) error { inFirstStep(); return nil })
				_ = flow.Do(c, "reserve", log.step("reserve"))
				if _, err := flow.WaitForSignal[int](c, "paid", time.Minute); err != nil {
					_ = flow.Do(c, "release", log.step("release"))
				}
				return flow.WaitForSignal[int](c, "closed", 0)
			})
		}
		former, w := engine(sync.OnceFunc(func() { close(paused); <-unpause }))
		current, _ := engine(func() {})
		start(f, w, "r", 0)
		formerDone := f.drainAside(former)
		f.awaitClosed(paused)
		f.clock.Advance(2 * time.Hour)
		f.clock.RunFor(t, time.Minute, current)
		require.Equal(t, []string{"reserve", "release"}, log.all())
		close(unpause)
		f.awaitClosed(formerDone)
		require.Equal(t, []string{"reserve", "release"}, log.all())
	})
}

func TestDeferredCompensationDoesNotRunAfterGoexit(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var log effectLog
		e := f.engine(flow.Options{})
		start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			defer func() { _ = flow.Do(c, "refund", log.step("refund")) }()
			runtime.Goexit()
			return 0, nil
		}), "r", 0)
		f.drain(e)
		f.requireStatus(e, "r", "RETRYING")
		require.Empty(t, log.all())
	})
}

func TestCancelledBranchCompensatesWhileASiblingRetries(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var log effectLog
		e := f.engineOn(f.client, mongostore.Config{}, flow.Options{Step: flow.StepOptions{Backoff: constantBackoff(50 * time.Millisecond)}})
		*internalsOf(e).TimeSlice = time.Hour
		start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			return 0, flow.Parallel(c, func(c *flow.Context) error {
				_ = flow.Do(c, "reserve", log.step("reserve"), flow.StepOptions{IgnoreCancel: true})
				err := flow.Do(c, "ship", log.step("ship"))
				return errors.Join(err, flow.Do(c, "release", log.step("release")))
			}, func(c *flow.Context) error {
				return flow.Do(c, "charge", func(context.Context) error { return errors.New("503") }, flow.StepOptions{IgnoreCancel: true})
			})
		}), "r", 0)
		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.run(e)
		require.Eventually(t, func() bool { return len(log.all()) == 2 }, mongotest.Timeout, 20*time.Millisecond)
		require.Equal(t, []string{"reserve", "release"}, log.all())
	})
}

func TestStepWhoseCancellationIsCommittedIsNotAttemptedAfterACrash(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		var log effectLog
		crashing, proxy := engineBehindProxy(f, flow.Options{StopTimeout: time.Millisecond})
		ctx, crash := context.WithCancel(f.ctx())
		defer crash()
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if commandTarget(m.Request) != "insert flow_checkpoints" {
				return mongotest.Pass
			}
			crash()
			return mongotest.Cut
		})
		start(f, registerProcedure(crashing, "w", func(c *flow.Context) error { return flow.Do(c, "charge", log.step("charge")) }), "r", 0)
		require.NoError(t, crashing.Cancel(f.ctx(), "r"))
		require.NoError(t, crashing.Run(ctx))
		require.Empty(t, f.checkpoints(crashing, "r"))

		e := f.engine(flow.Options{})
		registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Do(c, "charge", log.step("charge"), flow.StepOptions{IgnoreCancel: true})
		})
		f.clock.RunUntilIdle(t, e)

		require.Empty(t, log.all())
		f.requireStatus(e, "r", "CANCELLED")
	})
}
