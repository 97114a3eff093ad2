package flow_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func returnInput(_ *flow.Context, in string) (string, error) { return in, nil }

func TestResultNeverReturnsTheResultOfAReplacedRun(t *testing.T) {
	onLaggingEngine(t, func(f *fixture, e *laggingEngine, worker *flow.Engine) {
		w := flow.Register(worker, "echo", returnInput)
		lagging := flow.Register[string, string](e.Engine, "echo", nil)
		start(f, w, "run", "old")
		f.drain(worker)
		rerunWith := func(in string) {
			_, err := w.Start(f.ctx(), "run", in, rerun)
			require.NoError(f.t, err)
			f.drain(worker)
		}

		e.lagBehind(func() { rerunWith("new") })
		require.Equal(f.t, "new", result(f, lagging.Handle("run")))

		e.lagBehind(func() { rerunWith("newer") })
		require.Equal(f.t, "newer", result(f, start(f, lagging, "run", "newer")))
	})
}

func TestResultNeverReturnsTheResultOfADeletedRun(t *testing.T) {
	onLaggingEngine(t, func(f *fixture, e *laggingEngine, worker *flow.Engine) {
		start(f, flow.Register(worker, "echo", returnInput), "run", "old")
		f.drain(worker)
		var h *flow.Handle[string]
		e.lagBehind(func() {
			require.NoError(f.t, worker.Delete(f.ctx(), "run"))
			f.clock.Advance(time.Second)
			h = start(f, flow.Register[string, string](e.Engine, "echo", nil), "run", "new")
			f.drain(worker)
		})

		require.Equal(f.t, "new", result(f, h))
	})
}

func TestResultConfirmsOnlyForAHandleThatNoStartHasReturned(t *testing.T) {
	onLaggingEngine(t, func(f *fixture, e *laggingEngine, worker *flow.Engine) {
		flow.Register(worker, "echo", func(c *flow.Context, in string) (string, error) {
			if in == "continue" {
				return "", flow.ContinueAsNew("continued")
			}
			return returnInput(c, in)
		})
		w := flow.Register[string, string](e.Engine, "echo", nil)
		var confirmations atomic.Int64
		e.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			const notWritablePrimary = 10107
			if isLinearizable(m) && confirmations.Add(1) <= 3 { // more than the driver retries
				return mongotest.Reject(notWritablePrimary)
			}
			return mongotest.Pass
		})
		created := start(f, w, "run", "continue")
		repeated := start(f, w, "run", "continue")
		f.drain(worker)
		require.Equal(f.t, "continued", result(f, created))
		require.Equal(f.t, "continued", result(f, repeated))
		replaced, err := w.Start(f.ctx(), "run", "new", rerun)
		require.NoError(f.t, err)
		f.drain(worker)
		require.Equal(f.t, "new", result(f, replaced))
		require.Zero(f.t, confirmations.Load())

		require.Equal(f.t, "new", result(f, w.Handle("run")))
		require.EqualValues(f.t, 4, confirmations.Load(), "Result waits until a confirmation succeeds")
	})
}
