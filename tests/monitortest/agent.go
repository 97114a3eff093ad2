package monitortest

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

// AgentDraft is the text that the run "chat-7" of FillAgent streams, one word per item.
const AgentDraft = "Heat pumps move heat instead of making it, so they deliver three to four times the energy that they use.\n\n" +
	"In a well insulated house they pay for themselves within about nine years. In older houses, larger radiators come first."

// AddQueue returns the engine of a further queue. Use it only in a database of the test's own.
func (r *Runs) AddQueue(t testing.TB, name string) *flow.Engine {
	t.Helper()
	e := storetest.NewEngine(t, r.Store, flow.Options{Queue: name})
	require.NoError(t, e.Setup(t.Context()))
	return e
}

// BeginAttempt leases the only due run as an engine would, and publishes an attempt of one of its steps.
func (r *Runs) BeginAttempt(t testing.TB, step string, number int) {
	t.Helper()
	leases, err := r.Engine.Store().Claim(t.Context(), mongostore.ClaimOptions{})
	require.NoError(t, err)
	require.Len(t, leases, 1)
	attempts := []runformat.Attempt{{Name: "step " + step, Number: number, At: r.Clock.Now()}}
	require.NoError(t, runquery.Open(r.Engine.Store()).PublishAttempts(t.Context(), leases[0].Outbox[0], attempts))
}

// FillAgent stores the run "chat-7" of an AI agent, which needs ServiceLimits. It holds a slot and has a deadline. Its researcher
// has children in the queue of tools, of which one has failed. Its draft has succeeded at the third attempt, and it now selects
// among two signals.
func (r *Runs) FillAgent(t testing.TB, tools *flow.Engine) {
	t.Helper()
	const ms = time.Millisecond
	fetch := flow.Register(tools, "fetch page", func(c *flow.Context, i int) (any, error) {
		if i == 1 {
			return nil, r.Step(c, "get", 90*ms, nil, mongostore.Permanent(errors.New("GET https://energy.example/pumps: 404 Not Found")))
		}
		return nil, r.Step(c, "get", 310*ms, nil, nil)
	})
	research := flow.Register(r.Engine, "researcher", func(c *flow.Context, _ any) (any, error) {
		return nil, flow.ForEach(c, make([]int, 7), 7, func(c *flow.Context, i, _ int) error {
			_, _ = flow.RunChild(c, fetch, fmt.Sprint("chat-7/page-", i), i)
			return nil
		})
	})
	draft := r.newDrafter()
	agent := flow.Register(r.Engine, "agent", func(c *flow.Context, _ any) (any, error) {
		_ = flow.Do(c, "plan", func(ctx context.Context) error {
			r.Clock.Advance(420 * ms)
			return flow.Emit(ctx, map[string]string{"stage": "research"})
		})
		_, _ = flow.RunChild(c, research, "chat-7/research", nil)
		_ = flow.Do(c, "draft", draft, flow.StepOptions{Backoff: func(int) time.Duration { return 40 * time.Second }})
		_ = r.Step(c, "moderate", 230*ms, "ok", nil)
		_, err := flow.Select(c, "review", 48*time.Hour, flow.OnSignal[any]("approve"), flow.OnSignal[any]("reject"))
		return nil, err
	})
	opts := flow.StartOptions{Timeout: 72 * time.Hour, Ticket: flow.Ticket{Limit: "imports", Key: "acme"}}
	_, err := agent.Start(t.Context(), "chat-7", map[string]string{"question": "Is a heat pump worth it?"}, opts)
	require.NoError(t, err)
	r.Clock.Advance(4 * time.Minute)
	r.Clock.RunFor(t, 10*time.Minute, r.Engine, tools)
}

// newDrafter returns a step that streams AgentDraft. Its first two attempts fail.
func (r *Runs) newDrafter() func(context.Context) error {
	attempt := 0
	return func(ctx context.Context) error {
		if attempt++; attempt == 2 {
			return errors.New("POST https://model.example/v1/messages: 529 Overloaded\n{\"type\": \"overloaded_error\"}")
		}
		for i, word := range strings.SplitAfter(AgentDraft, " ") {
			if attempt == 1 && i == 6 {
				return errors.New("read tcp 10.0.3.7:51234: connection reset by peer")
			}
			r.Clock.Advance(30 * time.Millisecond)
			if err := flow.Emit(ctx, map[string]string{"text": word}); err != nil {
				return err
			}
		}
		return nil
	}
}
