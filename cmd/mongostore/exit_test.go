package main

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// An unknown outcome also matches its cause. Reporting only the cause would tell the operator that nothing was changed.
func TestUnknownOutcomeIsReportedInsteadOfItsCause(t *testing.T) {
	t.Parallel()
	for _, cause := range []error{
		mongostore.ErrNotFound, mongostore.ErrDamaged, mongostore.ErrInvalid, mongostore.ErrConflict, mongostore.ErrTooLarge,
		flow.ErrFinished, flow.ErrTooManySignals,
	} {
		a := new(app)
		reported := a.toExitError(a.skipIfRunRejects("r", skipIfRefused(errors.Join(mongostore.ErrUnknownOutcome, cause), "")))
		require.Equal(t, exitServerError, reported.exitCode, cause)
		require.Contains(t, reported.problem, "may or may not have been applied", cause)
	}
}
