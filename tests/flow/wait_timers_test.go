package flow_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestWaitTimesOutAfterExactly48Hours(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		began := f.clock.Now()
		e, run := startFunc(f, func(c *flow.Context) (bool, error) {
			_, err := flow.WaitForSignal[int](c, "approval", 48*time.Hour)
			return errors.Is(err, flow.ErrTimeout), nil
		})
		f.clock.RunFor(t, 48*time.Hour-time.Millisecond, e)

		d := f.describe(e, "run")
		require.Equal(t, []string{"WAITING", "signal approval#1"}, []string{d.Summary.Status, d.Summary.ActivePath})
		require.Equal(t, []flow.Pending{{Name: "signal approval#1", Since: began, Until: began.Add(48 * time.Hour)}}, d.Pending)

		f.clock.RunFor(t, time.Millisecond, e)
		f.requireStatus(e, "run", "DONE")
		require.True(t, result(f, run))
		mongostoretest.RequireNothingPending(t, e)
	})
}

func TestWaitsAtExtremeDeadlines(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		waitFor := func(timeout time.Duration) func(*flow.Context) error {
			return func(c *flow.Context) error { _, err := flow.WaitForSignal[int](c, "x", timeout); return err }
		}
		sleepUntil := func(t time.Time) func(*flow.Context) error {
			return func(c *flow.Context) error { return flow.SleepUntil(c, "x", t) }
		}
		waits := map[string]struct {
			status string
			fn     func(*flow.Context) error
		}{
			"no timeout":       {"WAITING", waitFor(0)},
			"longest timeout":  {"WAITING", waitFor(math.MaxInt64)},
			"negative timeout": {"FAILED", waitFor(-1)},
			"lowest timeout":   {"FAILED", waitFor(math.MinInt64)},
			"zero sleep":       {"DONE", func(c *flow.Context) error { return flow.Sleep(c, "x", 0) }},
			"negative sleep":   {"DONE", func(c *flow.Context) error { return flow.Sleep(c, "x", math.MinInt64) }},
			"zero time":        {"DONE", sleepUntil(time.Time{})},
			"last second":      {"WAITING", sleepUntil(time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC))},
		}
		e := f.engine(flow.Options{})
		w := registerFunc(e, func(c *flow.Context) (int, error) { return 0, waits[c.RunID()].fn(c) })
		for id := range waits {
			start(f, w, id, 0)
		}
		activations, err := e.Drain(f.ctx())
		require.NoError(t, err)
		require.Equal(t, len(waits), activations, "an expired wait does not suspend")

		for id, wait := range waits {
			f.requireStatus(e, id, wait.status)
		}
		mongostoretest.RequireTimers(t, e.Store(), "no timeout")
	})
}

func TestDeadlineIsFixedWhenCallIsFirstReached(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		version := func(d time.Duration) func(*flow.Context) (int, error) {
			return func(c *flow.Context) (int, error) {
				_ = flow.Sleep(c, "first", time.Hour)
				return 0, flow.Parallel(c,
					func(c *flow.Context) error { return flow.Sleep(c, "replay", time.Minute) },
					func(c *flow.Context) error { return flow.Sleep(c, "for", d) },
					func(c *flow.Context) error { return flow.SleepUntil(c, "until", f.clock.Now().Add(2*d)) },
					func(c *flow.Context) error { _, _ = flow.WaitForSignal[int](c, "x", 3*d); return nil },
				)
			}
		}
		began := f.clock.Now()
		e, _ := startFunc(f, version(time.Hour))
		f.clock.RunFor(t, time.Hour, e)
		f.clock.RunUntilIdle(t, deployFunc(f, version(time.Second)))

		ended := map[string]time.Duration{}
		for _, cp := range f.describe(e, "run").Checkpoints {
			ended[cp.Name] = cp.At.Sub(began)
		}
		require.Equal(t, map[string]time.Duration{
			"sleep first": time.Hour, "sleep replay": 61 * time.Minute,
			"sleep for": 2 * time.Hour, "sleep until": 3 * time.Hour, "signal x#1": 4 * time.Hour,
		}, ended)
	})
}

func TestTimerArmedAgainForSameTimeFiresAgain(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, funcOfOneStep(failTimes(3), flow.StepOptions{Backoff: constantBackoff(0)}))
		f.drain(e)

		requireOnlyCheckpoint(f, e, "result", 4)
		mongostoretest.RequireNothingPending(t, e)
	})
}

func TestDeadlineBetweenMicrosecondsWakesRunOnce(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var reached []time.Time
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			if reached = append(reached, f.clock.Now()); len(reached) > 3 {
				return 0, errors.New("woken again and again")
			}
			return 0, flow.Sleep(c, "pause", time.Hour+400*time.Nanosecond)
		})
		f.drain(e)
		require.Equal(t, reached[0].Add(time.Hour+time.Microsecond), f.describe(e, "run").Pending[0].Until)

		f.clock.RunUntilIdle(t, e)
		f.requireStatus(e, "run", "DONE")
		require.Len(t, reached, 2)
	})
}

func TestTimelySignalIsSeenBehindStepThatDeployAdded(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		wait := func(c *flow.Context) (string, error) { return flow.WaitForSignal[string](c, "approval", time.Hour) }
		old, run := startFunc(f, func(c *flow.Context) (int, error) {
			return 0, flow.Parallel(c,
				func(c *flow.Context) error { _, err := wait(c); return err },
				func(c *flow.Context) error { return flow.Sleep(c, "just before", time.Hour-time.Millisecond) },
			)
		})
		f.drain(old)

		f.clock.Advance(time.Hour - time.Millisecond)
		f.drain(deployFunc(f, func(c *flow.Context) (int, error) {
			_ = flow.Do(c, "added", func(ctx context.Context) error {
				defer f.clock.Advance(time.Millisecond) // too short for the snapshot to count as old
				return old.Signal(ctx, "run", "approval", "yes", "")
			})
			approval, err := wait(c)
			return len(approval), err
		}))

		f.requireStatus(old, "run", "DONE")
		require.Equal(t, len("yes"), result(f, run))
	})
}

// stallLeaseHolder lets an engine with the given clock claim the due run, and holds it before fn, like a paused
// process. Its lease lasts for an hour. resume lets it continue, and waits until it has finished.
func stallLeaseHolder[Out any](f *fixture, clock *mongostoretest.Clock, fn func(*flow.Context) (Out, error)) (resume func()) {
	e := f.engineOn(f.client, mongostore.Config{Clock: clock}, flow.Options{LeaseFor: time.Hour})
	ctx := f.ctx()
	claimed, markClaimed := context.WithCancel(ctx)
	released, release := context.WithCancel(ctx)
	registerFunc(e, func(c *flow.Context) (Out, error) {
		markClaimed()
		<-released.Done()
		return fn(c)
	})
	var drained sync.WaitGroup
	drained.Go(func() {
		_, err := e.Drain(ctx)
		assert.NoError(f.t, err)
	})
	<-claimed.Done()
	resume = func() { release(); drained.Wait() }
	f.t.Cleanup(resume)
	return resume
}

// recordApproval returns a workflow that appends the outcome of a wait to seen, and then stays unfinished.
func recordApproval(seen *[]string, clock *mongostoretest.Clock, deadline time.Time) func(*flow.Context) (int, error) {
	return func(c *flow.Context) (int, error) {
		approval, err := flow.WaitForSignal[string](c, "approval", deadline.Sub(clock.Now()))
		*seen = append(*seen, fmt.Sprintf("%q %v", approval, err))
		return flow.WaitForSignal[int](c, "never", 0)
	}
}

func TestOldLeaseHolderPastDeadlineSeesSignalThatNewHolderTook(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var seenByOld, seenByNew []string
		deadline := f.clock.Now().Add(time.Minute)
		e, _ := startFunc(f, recordApproval(&seenByNew, f.clock, deadline))
		f.drain(e)
		oldClock := mongostoretest.NewClock(deadline)
		resumeOld := stallLeaseHolder(f, oldClock, recordApproval(&seenByOld, oldClock, deadline))

		require.NoError(t, e.Signal(t.Context(), "run", "approval", "yes", ""))
		f.clock.Advance(2 * time.Hour)
		f.drain(e)
		resumeOld()

		require.Equal(t, []string{`"yes" <nil>`}, seenByOld)
		require.Equal(t, seenByOld, slices.Compact(seenByNew))
		require.Equal(t, []string{"signal approval#1: signal"}, f.checkpoints(e, "run"))
	})
}

func TestOldLeaseHolderBeforeDeadlineSeesTimeoutOfNewHolder(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var seenByOld, seenByNew []string
		deadline, oldClock := f.clock.Now().Add(time.Minute), mongostoretest.NewClock(f.clock.Now())
		e, _ := startFunc(f, recordApproval(&seenByNew, f.clock, deadline))
		resumeOld := stallLeaseHolder(f, oldClock, recordApproval(&seenByOld, oldClock, deadline))

		f.clock.Advance(2 * time.Hour)
		f.drain(e)
		require.NoError(t, e.Signal(t.Context(), "run", "approval", "too late", ""))
		oldClock.Advance(2 * time.Second) // so that it reads the run again, and finds the signal
		resumeOld()

		require.Equal(t, []string{`"" flow: timeout`}, seenByOld)
		require.Equal(t, seenByOld, slices.Compact(seenByNew))
		require.Equal(t, 1, f.describe(e, "run").UnreadSignals)
		f.requireStatus(e, "run", "WAITING")
	})
}

func TestRelayOfUserAndEngineOnOneStoreSeeOnlyTheirOwnTimers(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		store, err := mongostore.New(f.client, mongostore.Config{
			Database: f.db, Clock: f.clock, RelayKinds: mongostore.KindOutbox | mongostore.KindTimer,
		})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, store.Close(context.Background())) })
		var delivered []string
		relay, err := store.NewRelay(mongostore.Handlers{
			Outbox: func(context.Context, mongostore.OutboxEntry) error {
				delivered = append(delivered, "event")
				return nil
			},
			Timer: func(_ context.Context, t mongostore.Timer) error { delivered = append(delivered, t.Path); return nil },
		}, mongostore.RelayConfig{})
		require.NoError(t, err)
		e, err := flow.New(store, flow.Options{})
		require.NoError(t, err)
		own := &struct{ mongostore.Header }{mongostore.Header{ID: "run", DefinitionID: "job", Status: "OPEN"}}
		_, err = store.Commit(t.Context(), own, mongostore.Changes{Timers: []mongostore.TimerOp{{Path: "reminder", FireAt: f.clock.Now()}}})
		require.NoError(t, err)
		start(f, registerFunc(e, func(c *flow.Context) (int, error) { return 0, flow.Sleep(c, "pause", time.Hour) }), "run", 0)

		f.drain(e)
		f.clock.RunFor(t, 2*time.Hour, relay)
		f.drain(e)

		require.Equal(t, []string{"reminder"}, delivered)
		f.requireStatus(e, "run", "DONE")
		mongostoretest.RequireStatus(t, store, "run", "OPEN")
	})
}

func TestExpiredWaitSeesASignalThatWasAcknowledgedBeforeIt(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		h := start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			_ = flow.Do(c, "ask", func(ctx context.Context) error { return e.Signal(ctx, "r", "answer", 7, "k") })
			return flow.WaitForSignal[int](c, "answer", -time.Second)
		}), "r", 0)
		f.drain(e)
		require.Equal(t, 7, result(f, h))
	})
}
