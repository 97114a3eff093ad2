package main

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
)

// An unknown outcome also matches its cause. Reporting only the cause would tell the operator that nothing was changed.
func TestUnknownOutcomeIsReportedWithItsCause(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		cause    error
		exitCode int
		want     string
	}{
		{mongostore.ErrNotFound, exitServerError, "not found: run the command again"},
		{context.Canceled, exitInterrupted, "interrupted"},
		{context.DeadlineExceeded, exitServerError, "timed out"},
		{mongo.CommandError{Code: mongox.CodeAtlasError}, exitServerError, "docs/servers.md#atlas"},
	} {
		reported := new(app).toExitError(errors.Join(mongostore.ErrUnknownOutcome, c.cause))
		require.Equal(t, c.exitCode, reported.exitCode, c.cause)
		require.ErrorContains(t, reported, "may or may not have been applied")
		require.ErrorContains(t, reported, c.want)
	}
}
