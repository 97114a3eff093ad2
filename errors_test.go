package mongostore

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
)

func TestWrapErr(t *testing.T) {
	t.Parallel()
	driver := mongo.WriteException{WriteErrors: mongo.WriteErrors{{Code: mongox.CodeUpdateTooLarge}}, Labels: []string{"mine"}}
	err := wrapDriverError("commit", "o", driver)
	require.ErrorIs(t, err, ErrTooLarge)
	var labelled mongo.LabeledError
	require.True(t, errors.As(err, &labelled) && labelled.HasErrorLabel("mine"), "the driver error and its labels stay reachable")
	require.Same(t, err, wrapDriverError("again", "o", err), "an error is not wrapped twice")
}
