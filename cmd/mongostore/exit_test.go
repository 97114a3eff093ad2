package main

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/topology"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
)

// An unknown outcome also matches its cause. Reporting only the cause would tell the operator that nothing was changed.
func TestUnknownOutcomeIsReportedWithItsCause(t *testing.T) {
	t.Parallel()
	for _, cause := range []error{
		mongostore.ErrNotFound, mongostore.ErrDamaged, context.DeadlineExceeded, topology.ServerSelectionError{},
		mongo.CommandError{Code: mongox.CodeAtlasError},
	} {
		reported := new(app).toExitError(errors.Join(mongostore.ErrUnknownOutcome, cause))
		require.Equal(t, exitServerError, reported.exitCode, cause)
		require.Contains(t, reported.problem, "may or may not have been applied", cause)
		require.Contains(t, reported.problem, cause.Error())
	}
}
