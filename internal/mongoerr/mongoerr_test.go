package mongoerr_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/topology"

	"github.com/execstore/mongostore/internal/mongoerr"
)

func refused(code int) error {
	return mongo.WriteException{WriteErrors: mongo.WriteErrors{{Code: code}}}
}

func bulk(code int, concern *mongo.WriteConcernError) error {
	return mongo.BulkWriteException{WriteErrors: []mongo.BulkWriteError{{WriteError: mongo.WriteError{Code: code}}}, WriteConcernError: concern}
}

func TestWhatAnErrorMeansForAWrite(t *testing.T) {
	t.Parallel()
	concern := &mongo.WriteConcernError{Code: 100} // not among the open codes
	for name, c := range map[string]struct {
		err             error
		open, neverSent bool
	}{
		"none":                         {nil, false, false},
		"context":                      {context.DeadlineExceeded, true, false},
		"connection":                   {io.EOF, true, false},
		"no server":                    {topology.ServerSelectionError{Wrapped: context.DeadlineExceeded}, false, true},
		"disconnected":                 {mongo.ErrClientDisconnected, false, true},
		"no free connection":           {topology.WaitQueueTimeoutError{Wrapped: context.DeadlineExceeded}, false, true},
		"refused":                      {refused(11000), false, false},
		"interrupted":                  {refused(11600), true, false},
		"write concern":                {mongo.WriteException{WriteConcernError: concern}, true, false},
		"refused in a batch":           {bulk(11000, nil), false, false},
		"interrupted in a batch":       {bulk(11600, nil), true, false},
		"write concern of a batch":     {bulk(11000, concern), true, false},
		"command refused":              {mongo.CommandError{Code: 2}, false, false},
		"command of a primary no more": {mongo.CommandError{Code: 10107}, true, false},
		"command to be retried":        {mongo.CommandError{Code: 2, Labels: []string{"RetryableWriteError"}}, true, false},
		"command on a broken line":     {mongo.CommandError{Code: 2, Labels: []string{"NetworkError"}}, true, false},
		"command without a code":       {mongo.CommandError{}, true, false},
		"not encodable":                {mongo.MarshalError{Err: io.EOF}, false, false},
		"no argument":                  {mongo.InvalidArgumentError{}, false, false},
	} {
		require.Equal(t, c.open, mongoerr.IsOpen(c.err), name)
		require.Equal(t, c.neverSent, mongoerr.NeverSent(c.err), name)
		if c.err != nil {
			require.Equal(t, c.open, mongoerr.IsOpen(fmt.Errorf("wrapped: %w", c.err)), name)
		}
	}
}

func TestCodes(t *testing.T) {
	t.Parallel()
	err := fmt.Errorf("wrapped: %w", refused(mongoerr.UpdateTooLarge))
	require.True(t, mongoerr.HasCode(err, mongoerr.ObjectTooLarge, mongoerr.UpdateTooLarge))
	require.False(t, mongoerr.HasCode(err, mongoerr.BadValue))
	require.False(t, mongoerr.HasCode(err))
	require.False(t, mongoerr.HasCode(nil, mongoerr.BadValue))
	require.False(t, mongoerr.HasCode(errors.New("2"), mongoerr.BadValue))
	require.False(t, mongoerr.IsCommandError(nil))
	require.False(t, mongoerr.IsCommandError(io.EOF))
	require.True(t, mongoerr.IsCommandError(fmt.Errorf("wrapped: %w", mongo.CommandError{Code: 13})))
	require.False(t, mongoerr.IsCommandError(refused(13)))
	unmet := mongo.WriteException{WriteConcernError: &mongo.WriteConcernError{Code: 100}}
	require.True(t, mongoerr.NeverMet(unmet))
	require.False(t, mongoerr.NeverMet(refused(11000)))
	require.False(t, mongoerr.NeverMet(nil))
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
		err := fmt.Errorf("load: %w", mongo.CommandError{Code: mongoerr.Atlas, Message: message})
		require.Equal(t, c.login, mongoerr.IsLoginFailure(err), message)
		require.Equal(t, c.unauthorized, mongoerr.HasCode(err, mongoerr.Unauthorized), message)
		require.True(t, mongoerr.IsRefusal(err), message)
		quoting := mongo.CommandError{Code: mongoerr.BadValue, Message: message}
		require.False(t, mongoerr.HasCode(quoting, mongoerr.LoginFailed, mongoerr.Unauthorized), "messages count only with the code of Atlas")
	}
}
