package flow

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func TestChildTakesTheOutcomeOfTheFirstWakeThatBeginsAfterIt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var wakes parentWakes
		outcomes, results := make(chan error), make(chan error, 4)
		arrive := func(ctx context.Context) {
			go func() { results <- wakes.share(ctx, generationID{Run: "r"}, func() error { return <-outcomes }) }()
			synctest.Wait()
		}
		impatient, cancel := context.WithCancel(t.Context())
		for _, ctx := range []context.Context{t.Context(), t.Context(), t.Context(), impatient} {
			arrive(ctx)
		}
		require.NoError(t, wakes.share(t.Context(), generationID{Run: "other"}, func() error { return nil }))
		cancel()
		require.ErrorIs(t, <-results, context.Canceled)

		outcomes <- nil
		synctest.Wait()
		require.Len(t, results, 1, "the first wake began before the other children's results were stored")
		require.NoError(t, <-results)

		failure := errors.New("no primary")
		outcomes <- failure
		synctest.Wait()
		require.Len(t, results, 2)
		require.ErrorIs(t, <-results, failure)
		require.ErrorIs(t, <-results, failure)
		require.Empty(t, wakes.latest)
	})
}
