package mongostore

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestCachedExecutionExpiresAfterFiveMilliseconds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cached := &cachedExecution{cachedAtSystemTime: time.Now(), cachedAtConfigClockTime: fixedClock{}.Now()}
		time.Sleep(5 * time.Millisecond)
		require.True(t, cached.isFresh(fixedClock{}))
		time.Sleep(time.Nanosecond)
		require.False(t, cached.isFresh(fixedClock{}))
	})
}
