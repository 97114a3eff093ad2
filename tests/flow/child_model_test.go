package flow_test

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// This file has faults that tests/flowmodel has found.

// newProcessFrozenAt returns a process with one worker, which freezes before its first command that contains all the texts.
func newProcessFrozenAt(f *fixture, texts ...string) (p *freezingProcess) {
	var once sync.Once
	monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		for _, text := range texts {
			if !strings.Contains(string(e.Command), text) {
				return
			}
		}
		once.Do(p.freeze)
	}}
	p = newFreezingProcessOn(f, f.server.Client(f.t, options.Client().SetMonitor(monitor)), 1)
	return p
}

// registerAttachedPair adds a workflow that waits for its attached child, which has the ID "the-child".
func registerAttachedPair(e *flow.Engine, fn func(*flow.Context, int) (int, error)) *flow.Workflow[int, int] {
	child := flow.Register(e, "child", fn)
	return flow.Register(e, "parent", func(c *flow.Context, in int) (int, error) {
		started, err := flow.StartChild(c, child, "the-child", in)
		if err != nil {
			return 0, err
		}
		return started.Wait(c)
	})
}

func TestCheckReplayAcceptsAChildsResultWithoutItsStart(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		echo := func(_ *flow.Context, in int) (int, error) { return in, nil }
		p, e := newProcessFrozenAt(f, "start the-child"), f.engine(flow.Options{})
		registerAttachedPair(e, echo)
		start(f, registerAttachedPair(p.Engine, echo), "r", 1)
		require.True(t, p.drainUntilFrozen(1))
		_, err := e.Store().Pause(f.ctx(), "r")
		require.NoError(t, err)
		f.drain(e)
		require.Equal(t, []string{"child the-child: result"}, f.checkpoints(e, "r"))

		require.NoError(t, e.CheckReplay(f.ctx(), "r"))
	})
}

func TestAFormerLeaseHolderCancelsTheChildThatItStartsLate(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		waits := func(c *flow.Context, _ int) (int, error) { return flow.WaitForSignal[int](c, "never", 0) }
		p, e := newProcessFrozenAt(f, "the-child", "parent_id"), f.engine(flow.Options{})
		registerAttachedPair(e, waits)
		start(f, registerAttachedPair(p.Engine, waits), "r", 1)
		require.True(t, p.drainUntilFrozen(1))
		require.NoError(t, e.Terminate(f.ctx(), "r", ""))
		f.drain(e)

		p.thaw()
		f.drain(e)

		f.requireStatus(e, "the-child", "CANCELLED")
	})
}

// failsOnceAndWaits returns a function that fails until Resume, and then waits forever.
func failsOnceAndWaits() func(*flow.Context, int) (int, error) {
	var attempts atomic.Int64
	return func(c *flow.Context, _ int) (int, error) {
		err := flow.Do(c, "try", func(context.Context) error {
			if attempts.Add(1) == 1 {
				return mongostore.Permanent(errors.New("down"))
			}
			return nil
		})
		if err != nil {
			return 0, err
		}
		return flow.WaitForSignal[int](c, "never", 0)
	}
}

func TestCancelReachesAChildThatIsReopenedAfterIt(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	opts := flow.Options{Limits: map[string]flow.Limit{"runs": {Total: flow.Quota{Concurrency: 1}}}}
	f := newFixtureFor(t, mongotest.ReplicaSet(t), "flow with a limit for runs", opts)
	e := f.engine(opts)
	_, err := registerAttachedPair(e, failsOnceAndWaits()).Start(f.ctx(), "r", 1, flow.StartOptions{Ticket: flow.Ticket{Limit: "runs"}})
	require.NoError(t, err)
	f.drain(e)
	f.requireStatus(e, "r", "FAILED")

	require.NoError(t, e.Resume(f.ctx(), "r")) // the child is reopened only once the parent has its slot
	require.NoError(t, e.Cancel(f.ctx(), "r"))
	f.drain(e)

	f.requireStatus(e, "the-child", "CANCELLED")
	f.requireStatus(e, "r", "CANCELLED")
}

func TestASecondTimeoutReachesAResumedChild(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		child := flow.Register(e, "child", failsOnceAndWaits())
		parent := flow.Register(e, "parent", func(c *flow.Context, in int) (int, error) {
			started, err := flow.StartChild(c, child, "the-child", in)
			if err != nil {
				return 0, err
			}
			_, _ = flow.WaitForSignal[int](c, "go", 0)
			return started.Wait(c)
		})
		_, err := parent.Start(f.ctx(), "r", 1, flow.StartOptions{Timeout: time.Minute})
		require.NoError(t, err)
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "r", "go", 1, ""))
		f.clock.Advance(time.Minute)
		f.drain(e)
		f.requireStatus(e, "r", "FAILED") // without having seen the timeout
		require.NoError(t, e.Resume(f.ctx(), "r"))
		f.drain(e)

		f.clock.Advance(time.Minute)
		f.drain(e)

		f.requireStatus(e, "the-child", "CANCELLED")
		f.requireStatus(e, "r", "CANCELLED")
	})
}
