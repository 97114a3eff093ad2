package batch

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPendingErrorReportsLateReply(t *testing.T) {
	t.Parallel()
	pending := &PendingError[bool]{reply: &reply[bool]{done: make(chan struct{})}}
	_, inFlight := pending.Poll()
	require.True(t, inFlight)
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	require.Equal(t, Result[bool]{Err: pending}, pending.Wait(ended))

	pending.reply.result.Value = true
	close(pending.reply.done)
	got, inFlight := pending.Poll()
	require.False(t, inFlight)
	require.True(t, got.Value)
	require.Equal(t, got, pending.Wait(ended), "a reply that has arrived takes precedence over ctx")
}
