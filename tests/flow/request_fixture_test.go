package flow_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

// askedRun is the run "r", and an engine that has no workflows and only asks.
type askedRun struct {
	*fixture
	caller, e *flow.Engine
	w         *flow.Workflow[int, int]
}

type intFunc = func(*flow.Context, int) (int, error)

func withAskedRun(t *testing.T, test func(t *testing.T, r *askedRun)) {
	t.Helper()
	onAnyServer(t, func(t *testing.T, f *fixture) { test(t, &askedRun{fixture: f, caller: f.engine(flow.Options{})}) })
}

func (r *askedRun) deployOn(e *flow.Engine, fn intFunc) { r.e, r.w = e, flow.Register(e, "w", fn) }

func (r *askedRun) deploy(fn intFunc) { r.deployOn(r.engineThatStalls(), fn) }

func (r *askedRun) start(fn intFunc, opts ...flow.StartOptions) {
	r.deploy(fn)
	_, err := r.w.Start(r.ctx(), "r", 0, opts...)
	require.NoError(r.t, err)
}

// answerAdd answers one request "add" with the new sum.
func answerAdd(c *flow.Context, sum *int) error {
	return flow.Answer(c, "add", 0, func(n int) int { *sum += n; return *sum })
}

// addForever sets its state after each Answer, instead of inside, which must make no difference.
func addForever(c *flow.Context, sum int) (int, error) {
	for {
		c.SetState(sum)
		if err := answerAdd(c, &sum); err != nil {
			return 0, err
		}
	}
}

func returnAtOnce(*flow.Context, int) (int, error) { return 0, nil }

func stepThatCalls(c *flow.Context, name string, fn func()) error {
	return flow.Do(c, name, func(context.Context) error { fn(); return nil })
}

// askAside returns once the request is stored. The channel gets the error of Ask.
func (r *askedRun) askAside(ctx context.Context, key string, payload any) <-chan error {
	done := make(chan error, 1)
	go func() { done <- r.caller.Ask(ctx, "r", "add", payload, key, nil) }()
	pollUntil(r.fixture, "the request is stored", func() bool {
		isStored, err := r.caller.Store().IsProcessed(ctx, "r", key)
		return isStored && err == nil
	})
	return done
}

// send stores a request whose caller then stops waiting.
func (r *askedRun) send(key string, payload any) {
	require.NoError(r.t, askUntilStored(r.ctx(), r.caller, key, payload))
}

func (r *askedRun) askAgain(key string, reply any) error {
	return r.caller.Ask(r.ctx(), "r", "add", 1000, key, reply)
}

func (r *askedRun) requireReply(key string, want int) {
	r.t.Helper()
	var got int
	require.NoError(r.t, r.askAgain(key, &got))
	require.Equal(r.t, want, got)
}

const noState = -1

func (r *askedRun) state() int {
	state := noState
	_, err := r.caller.State(r.ctx(), "r", &state)
	require.NoError(r.t, err)
	return state
}

func (r *askedRun) signalAndDrain(name string) {
	require.NoError(r.t, r.caller.Signal(r.ctx(), "r", name, 1, ""))
	r.drain(r.e)
}
