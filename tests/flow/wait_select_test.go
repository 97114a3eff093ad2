package flow_test

import (
	"context"
	"fmt"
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

// selectSignal returns the name of the signal that wins, or the error's text.
func selectSignal(c *flow.Context, timeout time.Duration, names ...string) string {
	var sources []flow.Source
	for _, name := range names {
		sources = append(sources, flow.OnSignal[int](name))
	}
	i, err := flow.Select(c, "decision", timeout, sources...)
	if err != nil {
		return fmt.Sprint(i, " ", err)
	}
	return names[i]
}

func TestSelectPrefersTheFirstSourceAndConsumesNothing(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, func(c *flow.Context) (string, error) {
			winner := selectSignal(c, 0, "a", "b", "c")
			return winner, inOrder(waitFor("c"), waitFor("b"))(c)
		})
		f.drain(e)
		requireWaitsFor(f, e, "run", "select decision", "select decision: signal a", "select decision: signal b", "select decision: signal c")

		require.NoError(t, e.Signal(f.ctx(), "run", "c", 1, ""))
		require.NoError(t, e.Signal(f.ctx(), "run", "b", 1, ""))
		f.drain(e)

		require.Equal(t, "b", result(f, run))
	})
}

func TestSelectRemovesAllItsPendingCalls(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerUndoingChild(e, new(stepJournal))
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			child, _ := flow.StartChild(c, w, "child", 0)
			_, _ = flow.Select(c, "s", time.Hour, child, flow.OnSignal[int]("a"), flow.OnSignal[int]("b"))
			return awaitBareSignal(c, "end")
		}), "run", 0)
		f.drain(e)

		require.NoError(t, e.Signal(f.ctx(), "run", "a", 1, ""))
		f.drain(e)

		require.Equal(t, "signal end#1", f.describe(e, "run").Summary.ActivePath)
		require.Len(t, snapshotFields(f, e, "run")["calls"], 1)
		require.NoError(t, e.Signal(f.ctx(), "run", "b", 1, ""))
		f.requireStatus(e, "run", "WAITING")
	})
}

func TestSelectTimesOutAndIsCancelled(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerFunc(e, func(c *flow.Context) (string, error) { return selectSignal(c, time.Hour, "a"), nil })
		for _, id := range []string{"in time", "late", "undecodable", "cancelled"} {
			start(f, w, id, 0)
		}
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "undecodable", "a", "text", ""))
		require.NoError(t, e.Cancel(f.ctx(), "cancelled"))
		f.drain(e)
		require.Len(t, f.describe(e, "undecodable").RejectedSignals, 1)
		require.NoError(t, e.Signal(f.ctx(), "in time", "a", 1, ""))
		f.clock.Advance(2 * time.Hour)
		require.NoError(t, e.Signal(f.ctx(), "late", "a", 1, ""))

		f.drain(e)

		for id, want := range map[string]string{
			"in time": "a", "late": "-1 flow: timeout", "undecodable": "-1 flow: timeout", "cancelled": "-1 flow: cancelled",
		} {
			require.Equal(t, want, result(f, w.Handle(id)), id)
		}
	})
}

func TestSelectRacesChildrenAndTheLoserIsCancelled(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var undone stepJournal
		e := f.engine(flow.Options{})
		w := registerUndoingChild(e, &undone)
		run := start(f, registerFunc(e, func(c *flow.Context) (int, error) {
			slow, _ := flow.StartChild(c, w, "slow", 0)
			fast, _ := flow.StartChild(c, w, "fast", 0)
			i, err := flow.Select(c, "race", 0, slow, fast)
			if err != nil {
				return 0, err
			}
			return []*flow.Child[int]{slow, fast}[i].Wait(c)
		}), "run", 0)
		f.drain(e)

		require.NoError(t, e.Signal(f.ctx(), "fast", "go", 7, ""))
		f.drain(e)

		require.Equal(t, 7, result(f, run))
		require.Equal(t, []string{"slow"}, undone.all())
	})
}

func TestSelectSeesAChildThatFinishedDuringTheActivation(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := flow.Register(e, "child", func(*flow.Context, int) (int, error) { return 0, nil })
		run := start(f, registerFunc(e, func(c *flow.Context) (int, error) {
			child, _ := flow.StartChild(c, w, "child", 0)
			_ = new(stepJournal).do(c, "long", func() {
				pollUntil(f, "the child has notified", func() bool { return snapshotFields(f, e, "run")["wakeups"] != nil })
			})
			return flow.Select(c, "poll", -1, child)
		}), "run", 0)
		f.run(e)

		require.Equal(t, 0, result(f, run))
	})
}

func TestDeployMayReorderTheSourcesOfSelectButNotRemoveTheWinner(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		version := func(names ...string) func(*flow.Context) (string, error) {
			return func(c *flow.Context) (string, error) { return selectSignal(c, 0, names...), awaitBareSignal(c, "end") }
		}
		e, run := startFunc(f, version("a", "b"))
		require.NoError(t, e.Signal(f.ctx(), "run", "b", 1, ""))
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "run", "end", 1, ""))

		f.drain(deployFunc(f, version("a", "c")))
		requireBlockedBy(f, e, "run", `"select decision" has chosen "signal b", which is no longer among its sources`)
		f.clock.RunFor(t, time.Minute, deployFunc(f, version("b", "a")))

		require.Equal(t, "b", result(f, run))
	})
}

func TestSelectSeesAChildThatFinishedInTime(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		reader := f.engine(flow.Options{})
		var isArmed atomic.Bool
		monitor := &event.CommandMonitor{Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if e.CommandName != "find" && isArmed.Load() && snapshotFields(f, reader, "child")["status"] == "DONE" && isArmed.Swap(false) {
				f.clock.Advance(2 * time.Minute) // the notification waits for a worker
			}
		}}
		e := f.engineOn(f.server.Client(t, options.Client().SetMonitor(monitor)), mongostore.Config{Clock: f.clock},
			flow.Options{Workers: 1, LeaseFor: time.Hour})
		w := registerUndoingChild(e, new(stepJournal))
		start(f, registerProcedure(e, "parent", func(c *flow.Context) error {
			child, _ := flow.StartChild(c, w, "child", 0)
			_, err := flow.Select(c, "race", time.Minute, child)
			return err
		}), "run", 0)
		f.drain(e)
		require.NoError(t, reader.Signal(f.ctx(), "child", "go", 1, ""))
		isArmed.Store(true)
		f.drain(e)
		f.requireStatus(e, "child", "DONE")
		f.requireStatus(e, "run", "DONE")
	})
}
