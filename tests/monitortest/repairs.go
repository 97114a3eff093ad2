package monitortest

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// FillWrongTax stores the run "sub/7", which has failed because the first call of its step "tax" returned -1. Later calls return 190. A
// step with the given name follows that one. FillWrongTax returns the number of calls of each step, and keeps it up to date.
func (r *Runs) FillWrongTax(t testing.TB, nextStep string) map[string]int {
	t.Helper()
	calls := map[string]int{}
	count := func(name string) { calls[name]++; r.Clock.Advance(time.Second) }
	r.Start(t, "sub/7", nil, func(c *flow.Context, _ any) (any, error) {
		_ = flow.Do(c, "plan", func(context.Context) error { count("plan"); return nil })
		tax, err := flow.Step(c, "tax", func(context.Context) (int, error) {
			if count("tax"); calls["tax"] == 1 {
				return -1, nil
			}
			return 190, nil
		})
		if err != nil {
			return nil, err
		}
		_ = flow.Do(c, nextStep, func(context.Context) error { count(nextStep); return nil })
		return tax, flow.Do(c, "charge", func(context.Context) error {
			if count("charge"); tax < 0 {
				return mongostore.Permanent(errors.New("negative amount"))
			}
			return nil
		}, flow.StepOptions{IgnoreCancel: true})
	})
	r.Clock.Advance(10 * time.Minute)
	return calls
}

// FillDispute stores a run that retries its only step forever, and would return its result.
func (r *Runs) FillDispute(t testing.TB, id, step string) {
	t.Helper()
	r.Start(t, id, nil, func(c *flow.Context, _ any) (any, error) {
		return flow.Step(c, step, func(context.Context) (string, error) { return "", errors.New("the charge is disputed") })
	})
}

// Pause pauses a run.
func (r *Runs) Pause(t testing.TB, id string) {
	t.Helper()
	_, err := r.Engine.Store().Pause(t.Context(), id)
	require.NoError(t, err)
}
