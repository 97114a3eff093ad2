package flow_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestWaitsEndOnTimeOnAClockBetweenMicroseconds(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	for _, offset := range []time.Duration{1, 123_456_400, 123_456_999, 999_999_999} {
		t.Run(fmt.Sprint(offset), func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				f.clock.Advance(offset)
				testWaitsEndAfterAnHour(t, f)
			})
		})
	}
}

func testWaitsEndAfterAnHour(t *testing.T, f *fixture) {
	e, end := f.engine(flow.Options{}), f.clock.Now().Add(time.Hour)
	options := map[string]flow.StartOptions{"delay": {At: end}, "timeout": {Timeout: time.Hour}}
	waits := map[string]func(c *flow.Context){
		"sleep":   func(c *flow.Context) { _ = flow.Sleep(c, "s", time.Hour) },
		"until":   func(c *flow.Context) { _ = flow.SleepUntil(c, "s", end) },
		"signal":  func(c *flow.Context) { _, _ = flow.WaitForSignal[int](c, "never", time.Hour) },
		"timeout": func(c *flow.Context) { _ = awaitBareSignal(c, "never") },
		"delay":   func(*flow.Context) {},
		"backoff": func(c *flow.Context) {
			opts := flow.StepOptions{MaxAttempts: 2, Backoff: func(int) time.Duration { return time.Hour }}
			_ = flow.Do(c, "s", func(context.Context) error { return errors.New("down") }, opts)
		},
	}
	for name, wait := range waits {
		var activations atomic.Int64
		_, err := registerProcedure(e, name, func(c *flow.Context) error {
			if activations.Add(1) > 5 {
				return errors.New("woken again and again")
			}
			wait(c)
			return nil
		}).Start(f.ctx(), name, 0, options[name])
		require.NoError(t, err)
	}
	f.drain(e)
	f.clock.Advance(time.Hour - time.Microsecond)
	woken, err := e.Drain(f.ctx())
	require.NoError(t, err)
	require.Zero(t, woken)

	f.clock.Advance(time.Microsecond)
	f.drain(e)

	for name := range waits {
		f.requireStatus(e, name, "DONE")
	}
	f.clock.RunUntilIdle(t, e)
}

func TestRateLimitAdmitsOnAClockBetweenMicroseconds(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	opts := flow.Options{Limits: map[string]flow.Limit{"runs": {Total: flow.Quota{Rate: 1, Per: 32 * time.Second}}}}
	f := newFixtureFor(t, mongotest.ReplicaSet(t), "flow with a limit for runs", opts)
	f.clock.Advance(time.Second - time.Nanosecond)
	e := f.engine(opts)
	w := registerProcedure(e, "w", func(*flow.Context) error { return nil })
	for _, id := range []string{"first", "second"} {
		_, err := w.Start(f.ctx(), id, 0, flow.StartOptions{Ticket: flow.Ticket{Limit: "runs"}})
		require.NoError(t, err)
		f.drain(e)
	}
	f.requireStatus(e, "second", "WAITING")

	f.clock.Advance(32 * time.Second)
	f.drain(e)

	f.requireStatus(e, "second", "DONE")
}
