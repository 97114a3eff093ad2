package compat

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// lastReleaseWithoutCodes also lacks Ticket.Cost and cron.Register.
const lastReleaseWithoutCodes = "2417f21"

const errDeclined = flow.Code("declined")

// TestMixedVersionsCodes passes failures between a current engine and the last release that lacks flow.Code.
func TestMixedVersionsCodes(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	program := b.program(t, lastReleaseWithoutCodes, flowPeerPackage)
	for name, test := range map[string]func(*fleet){"OldDelivery": testReleaseDeliversCode, "OldFailure": testOldFailureHasNoCode} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := startFleet(t, program, flow.StepOptions{}, nil)
			test(f)
			requireOnlyScheduleIsPending(t, f.current.App)
		})
	}
}

// requireStepError checks the message and the code of a step's or a child's error. The code is nil if there must be none.
func requireStepError(t *testing.T, err error, message string, code error) {
	t.Helper()
	var failure *flow.StepError
	require.ErrorAs(t, err, &failure)
	require.Equal(t, message, failure.Message)
	require.Equal(t, code, errors.Unwrap(failure))
}

// requireWorkflowError is like requireStepError for the result of a run.
func requireWorkflowError(t *testing.T, app *wf.App, id, message string, code error) {
	t.Helper()
	_, err := app.Scripts().Handle(id).Result(t.Context())
	var failure *flow.WorkflowError
	require.ErrorAs(t, err, &failure)
	require.Equal(t, message, failure.Message)
	require.Equal(t, code, errors.Unwrap(failure))
}

// testReleaseDeliversCode uses pauses, so that only the release can deliver the child's outcome, and only the current engine replay it.
func testReleaseDeliversCode(f *fleet) {
	var childErr error
	f.current.Deployed["order"] = func(c *flow.Context) error {
		childErr = f.current.Interpret(c, wf.Child("", "pay"))
		return nil
	}
	f.current.Deployed["order/pay"] = func(*flow.Context) error {
		if _, err := f.current.Engines[""].Store().Pause(context.Background(), "order/pay"); err != nil {
			return err
		}
		return fmt.Errorf("card 42: %w", errDeclined)
	}
	storedErrors := func() (texts []string) {
		run, err := f.current.Read(f.t.Context(), "", "order")
		require.NoError(f.t, err)
		for _, c := range run.Checkpoints {
			if c.Error != "" {
				texts = append(texts, c.Error)
			}
		}
		return texts
	}
	f.startWith("order", flow.StartOptions{})
	f.drain("new")
	f.requireStatus("order/pay", "FAILED")
	f.sendByOld("pause", "order")
	f.sendByOld("end pause", "order/pay")
	require.Empty(f.t, storedErrors())

	f.drain("old")
	require.Equal(f.t, []string{`[flow code "declined"] card 42: declined`}, storedErrors())

	f.sendByOld("end pause", "order")
	f.drain("new")
	f.requireState("order", "DONE deployed")
	require.ErrorIs(f.t, childErr, errDeclined)
	requireStepError(f.t, childErr, "card 42: declined", errDeclined)
}

func testOldFailureHasNoCode(f *fleet) {
	const cause = "402 Payment Required"
	child := wf.Child("", "pay", wf.Broken("charge"))
	f.startWith("order", flow.StartOptions{}, wf.Parallel([]wf.Call{awaitGo}, []wf.Call{child}))
	f.drain("old")
	f.requireAttempts("order/pay charge", "old")
	stored := f.inspect("order/pay").Summary.Outcome
	require.Equal(f.t, `flow: step "charge" failed: `+cause, stored)
	requireWorkflowError(f.t, f.current.App, "order/pay", stored, nil)

	var childErr error
	f.current.Deployed["order"] = func(c *flow.Context) error {
		childErr = f.current.Interpret(c, child)
		return nil
	}
	f.signal("old", "order")
	f.drain("new")
	requireStepError(f.t, childErr, stored, nil)
}
