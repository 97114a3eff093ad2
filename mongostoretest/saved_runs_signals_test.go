package mongostoretest_test

import (
	"encoding/json"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func registerPayout[Bill any](e *flow.Engine) *flow.Workflow[int, int] {
	return flow.Register(e, "payout", func(c *flow.Context, _ int) (int, error) {
		if _, err := flow.WaitForSignal[Bill](c, "paid", 0); err != nil {
			return 0, err
		}
		return flow.WaitForSignal[int](c, "due", 0)
	})
}

func TestCheckRunsFindsALostMemberThatARunHasReadFromASignal(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	d := newDeployment(t, nil, flow.Options{})
	_, err := registerPayout[struct{ Cents int }](d.Engine).Start(t.Context(), "r", 0)
	require.NoError(t, err)
	require.NoError(t, d.Signal(t.Context(), "r", "paid", json.RawMessage(`{"Cents":4200,"Other":1}`), ""))
	d.clock.RunUntilIdle(t, d.Engine)
	path := filepath.Join(t.TempDir(), "runs.json")
	mongostoretest.SaveRuns(t, d.Engine, path)
	require.Empty(t, d.check(t, path))

	renamed := newDeployment(t, nil, flow.Options{})
	registerPayout[struct{ Amount int }](renamed.Engine)

	require.Contains(t, renamed.check(t, path), `the checkpoint signal paid#1 has the member "Cents"`)
}
