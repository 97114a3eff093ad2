package monitortest

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// AnswerBudgets is a workflow that calls Now, and answers the requests "budget". Its state and its replies contain note.
// After a cancellation, it sleeps for an hour and succeeds.
func AnswerBudgets(c *flow.Context, note any) (any, error) {
	flow.Now(c, "opened")
	var err error
	for err == nil {
		err = flow.Answer(c, "budget", 0, func(budget int) any {
			c.SetState(map[string]any{"budget": budget, "note": note})
			return map[string]any{"accepted": true, "note": note}
		})
	}
	return nil, flow.Sleep(c, "wind down", time.Hour)
}

// SendRequest stores a request, and does not wait for its answer. No engine may be running.
func SendRequest(t testing.TB, e *flow.Engine, id, name string, payload any, key string) {
	t.Helper()
	before, err := e.Describe(t.Context(), id)
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	result := make(chan error, 1)
	go func() { result <- e.Ask(ctx, id, name, payload, key, nil) }()
	assert.Eventually(t, func() bool {
		d, err := e.Describe(t.Context(), id)
		return len(result) > 0 || err == nil && d.UnreadSignals > before.UnreadSignals
	}, mongotest.Timeout, 5*time.Millisecond)
	cancel()
	require.ErrorIs(t, <-result, context.Canceled)
}
