package monitor

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPanicInABulkActionBecomesAnError(t *testing.T) {
	t.Parallel()
	results := make([]runResult, 2)
	new(runBatch).apply(results, func(i int) (runOutcome, error) {
		if i == 0 {
			panic("codec")
		}
		return runResumed, nil
	})
	require.ErrorContains(t, firstActionError(results), "panic: codec")
	require.Equal(t, runResult{Outcome: runResumed}, results[1])
}
