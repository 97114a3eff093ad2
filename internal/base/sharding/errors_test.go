package sharding_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/sharding"
)

func TestOnlyDocumentErrorsOfARouterAreFinal(t *testing.T) {
	t.Parallel()
	const duplicateKey, maxTimeMSExpired, unheardOf = 11000, 50, 424242
	router := sharding.For(true)
	single := func(code int) error { return mongo.WriteException{WriteErrors: mongo.WriteErrors{{Code: code}}} }
	require.NoError(t, router.WriteError(nil))
	require.False(t, mongox.IsOutcomeUnknown(router.WriteError(single(duplicateKey))))
	require.False(t, mongox.IsOutcomeUnknown(sharding.Direct.WriteError(single(unheardOf))))
	require.True(t, mongox.IsOutcomeUnknown(router.WriteError(single(unheardOf))))
	require.False(t, mongo.IsTimeout(router.WriteError(single(unheardOf))))
	require.True(t, mongo.IsTimeout(router.WriteError(single(maxTimeMSExpired))))
	const poolTimeLimit = 407
	require.True(t, mongo.IsTimeout(router.WriteError(single(poolTimeLimit))))

	mixed := router.WriteError(mongo.BulkWriteException{WriteErrors: []mongo.BulkWriteError{
		{WriteError: mongo.WriteError{Code: duplicateKey}}, {WriteError: mongo.WriteError{Index: 1, Code: unheardOf}},
	}})
	shared := mongox.WithoutRejectedWrites(mixed)
	require.True(t, mongox.IsOutcomeUnknown(shared))
	require.True(t, mongox.HasCode(shared, unheardOf))
	require.False(t, mongo.IsDuplicateKeyError(shared))
}
