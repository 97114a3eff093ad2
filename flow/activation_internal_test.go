package flow

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/base/wait"
)

// A fixed limit would override a longer Config.OpTimeout, and a step with a slow write would repeat forever.
func TestOnlyAShutdownEndsTheWriteOfAnOutcome(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		untilStopped, stop := context.WithCancel(t.Context())
		lease, endLease := context.WithCancel(wait.WithLimit(t.Context(), untilStopped))
		defer stop()
		ctx, cancel := (&activation{Engine: new(Engine), ctx: lease}).WriteContext()
		defer cancel()

		endLease()
		time.Sleep(time.Hour)
		require.NoError(t, ctx.Err())

		stop()
		stoppedAt := time.Now()
		<-ctx.Done()
		require.Equal(t, writeTimeoutWhenStopping, time.Since(stoppedAt))
	})
}
