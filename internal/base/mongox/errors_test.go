package mongox_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/topology"

	"github.com/execstore/mongostore/internal/base/mongox"
)

func writeError(code int) error {
	return mongo.WriteException{WriteErrors: mongo.WriteErrors{{Code: code}}}
}

func bulkWriteError(code int, concern *mongo.WriteConcernError) error {
	return mongo.BulkWriteException{WriteErrors: []mongo.BulkWriteError{{WriteError: mongo.WriteError{Code: code}}}, WriteConcernError: concern}
}

func TestWriteErrorClassification(t *testing.T) {
	t.Parallel()
	concern := &mongo.WriteConcernError{Code: 100} // not one of the unknown-outcome codes
	for name, c := range map[string]struct {
		err              error
		unknown, notSent bool
	}{
		"none":                     {nil, false, false},
		"context":                  {context.DeadlineExceeded, true, false},
		"connection":               {io.EOF, true, false},
		"no server":                {topology.ServerSelectionError{Wrapped: context.DeadlineExceeded}, false, true},
		"disconnected":             {mongo.ErrClientDisconnected, false, true},
		"no free connection":       {topology.WaitQueueTimeoutError{Wrapped: context.DeadlineExceeded}, false, true},
		"rejected":                 {writeError(11000), false, false},
		"interrupted":              {writeError(11600), true, false},
		"write concern":            {mongo.WriteException{WriteConcernError: concern}, true, false},
		"rejected in a batch":      {bulkWriteError(11000, nil), false, false},
		"interrupted in a batch":   {bulkWriteError(11600, nil), true, false},
		"write concern of a batch": {bulkWriteError(11000, concern), true, false},
		"command rejected":         {mongo.CommandError{Code: 2}, false, false},
		"no connection to a shard": {mongo.CommandError{Code: 407}, true, false},
		"not primary":              {mongo.CommandError{Code: 10107}, true, false},
		"retryable command":        {mongo.CommandError{Code: 2, Labels: []string{"RetryableWriteError"}}, true, false},
		"network error":            {mongo.CommandError{Code: 2, Labels: []string{"NetworkError"}}, true, false},
		"command without a code":   {mongo.CommandError{}, true, false},
		"not encodable":            {mongo.MarshalError{Err: io.EOF}, false, false},
		"invalid argument":         {mongo.InvalidArgumentError{}, false, false},
	} {
		require.Equal(t, c.unknown, mongox.IsOutcomeUnknown(c.err), name)
		require.Equal(t, c.notSent, mongox.IsNotSent(c.err), name)
		if c.err != nil {
			require.Equal(t, c.unknown, mongox.IsOutcomeUnknown(fmt.Errorf("wrapped: %w", c.err)), name)
		}
	}
}

func TestErrorCodePredicates(t *testing.T) {
	t.Parallel()
	err := fmt.Errorf("wrapped: %w", writeError(mongox.CodeUpdateTooLarge))
	require.True(t, mongox.HasCode(err, mongox.CodeObjectTooLarge, mongox.CodeUpdateTooLarge))
	require.False(t, mongox.HasCode(err, mongox.CodeBadValue))
	require.False(t, mongox.HasCode(err))
	require.False(t, mongox.HasCode(nil, mongox.CodeBadValue))
	require.False(t, mongox.HasCode(errors.New("2"), mongox.CodeBadValue))
	require.False(t, mongox.IsCommandError(nil))
	require.False(t, mongox.IsCommandError(io.EOF))
	require.True(t, mongox.IsCommandError(fmt.Errorf("wrapped: %w", mongo.CommandError{Code: 13})))
	require.False(t, mongox.IsCommandError(writeError(13)))
	unmet := mongo.WriteException{WriteConcernError: &mongo.WriteConcernError{Code: 100}}
	require.True(t, mongox.IsWriteConcernUnsatisfiable(unmet))
	require.False(t, mongox.IsWriteConcernUnsatisfiable(writeError(11000)))
	require.False(t, mongox.IsWriteConcernUnsatisfiable(nil))
}

func TestAtlasErrorsAreClassifiedByMessage(t *testing.T) {
	t.Parallel()
	for message, c := range map[string]struct{ login, unauthorized bool }{
		"bad auth : Authentication failed.":                         {true, false},
		"bad auth Authentication failed.":                           {true, false},
		"user is not allowed to do action [find] on [shop.orders]":  {false, true},
		"(Unauthorized) not authorized on admin to execute command": {false, true},
		"you are over your space quota, using 512 MB of 512 MB":     {false, false},
		"": {false, false},
	} {
		err := fmt.Errorf("load: %w", mongo.CommandError{Code: mongox.CodeAtlasError, Message: message})
		require.Equal(t, c.login, mongox.IsLoginFailure(err), message)
		require.Equal(t, c.unauthorized, mongox.HasCode(err, mongox.CodeUnauthorized), message)
		require.True(t, mongox.IsRejection(err), message)
		quoting := mongo.CommandError{Code: mongox.CodeBadValue, Message: message}
		require.False(t, mongox.HasCode(quoting, mongox.CodeAuthenticationFailed, mongox.CodeUnauthorized), "a message must match only together with CodeAtlasError")
	}
}
