package mongox

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver"
)

func TestOverloadIsTransient(t *testing.T) {
	t.Parallel()
	for _, err := range []error{
		mongo.CommandError{Code: 463},
		fmt.Errorf("handshake: %w", driver.Error{Labels: []string{"NetworkError"}, Wrapped: driver.Error{Code: 462}}),
		fmt.Errorf("wrapped: %w", mongo.CommandError{Code: CodeAtlasError, Labels: []string{"SystemOverloadedError"}}),
		mongo.WriteException{WriteErrors: mongo.WriteErrors{{Code: 462}}},
	} {
		require.True(t, IsOverloaded(err), err)
		require.True(t, IsOutcomeUnknown(err), err)
		require.False(t, IsRejection(err), err)
	}
	require.False(t, IsOverloaded(mongo.CommandError{Labels: []string{"SystemOverloadedError", "NetworkError"}}), "a failed handshake")
}

func TestOverloadBackoff(t *testing.T) {
	t.Parallel()
	var backoff Backoff
	for _, millis := range []time.Duration{125, 250, 500, 1000, 2000, 2000} {
		delay := backoff.Delay(mongo.CommandError{Code: 462}, 0)
		require.GreaterOrEqual(t, delay, millis*time.Millisecond)
		require.Less(t, delay, 2*millis*time.Millisecond)
	}
	require.Equal(t, time.Millisecond, backoff.Delay(errors.New("other"), time.Millisecond))
	require.Less(t, backoff.Delay(mongo.CommandError{Code: 462}, 0), 250*time.Millisecond)
}

func TestOverloadRetriesUntilShortlyBeforeTheDeadline(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		var tries []time.Time
		err := RetryWhileOverloaded(ctx, func() error { tries = append(tries, time.Now()); return mongo.CommandError{Code: 462} })
		require.True(t, IsOverloaded(err))
		require.Less(t, len(tries), 16)
		require.LessOrEqual(t, time.Since(tries[len(tries)-1]), minOverloadDelay)
	})
}

type poolClearedError struct{ error }

func (poolClearedError) Retryable() bool { return true }

func TestOverloadRetriesAfterThePoolIsCleared(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		results, tries := []error{poolClearedError{errors.New("cleared")}, nil}, 0
		require.NoError(t, RetryWhileOverloaded(t.Context(), func() error { tries++; return results[tries-1] }))
	})
}
