package otelmongostore

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestASlowServerIsAskedSeldom(t *testing.T) {
	t.Parallel()
	synctest.Test(t, testASlowServerIsAskedSeldom)
}

func testASlowServerIsAskedSeldom(t *testing.T) {
	asked := 0
	slow := &question{ask: func(context.Context) (amounts, error) {
		asked++
		time.Sleep(50 * time.Millisecond) // the server works
		return amounts{due: int64(asked)}, nil
	}}
	for range 5 {
		answer, err := slow.latest(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, 1, answer.due, "the last answer serves")
	}
	time.Sleep(rest * 50 * time.Millisecond)
	answer, err := slow.latest(t.Context())
	require.NoError(t, err)
	require.EqualValues(t, 2, answer.due)
}
