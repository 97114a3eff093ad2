package groupcommit

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestMatchedKeepsResultForWait(t *testing.T) {
	t.Parallel()
	for _, result := range []Result{{Matched: true}, {Rejected: true}} {
		pending := &PendingError{resultCh: make(chan Result, 1)}
		require.False(t, pending.Matched())
		pending.resultCh <- result
		require.Equal(t, result.Matched, pending.Matched())
		require.Equal(t, result, pending.Wait(t.Context()))
	}
}
