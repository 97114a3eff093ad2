package mongostore

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestACachedExecutionExpiresAfterFiveMilliseconds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cached := &cachedExecution{at: time.Now(), clock: stillClock{}.Now()}
		time.Sleep(5 * time.Millisecond)
		require.True(t, cached.fresh(stillClock{}))
		time.Sleep(time.Nanosecond)
		require.False(t, cached.fresh(stillClock{}))
	})
}
