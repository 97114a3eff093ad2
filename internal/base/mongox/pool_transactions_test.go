package mongox

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func newPoolOfTen(commitLatency time.Duration) *Pool {
	var p Pool
	p.setSize(10)
	for range 100 {
		p.RecordCommit(commitLatency)
	}
	return &p
}

// countAdmissions begins transactions that never end, for the given time.
func countAdmissions(t *testing.T, p *Pool, within time.Duration) int {
	ctx, cancel := context.WithTimeout(t.Context(), within)
	defer cancel()
	for n := 0; ; n++ {
		if _, err := p.AdmitTransaction(ctx); err != nil {
			require.ErrorIs(t, err, context.DeadlineExceeded)
			return n
		}
	}
}

func TestOnlySlowCommitsDelayTransactions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		require.Greater(t, countAdmissions(t, newPoolOfTen(time.Millisecond), time.Second), 2500)
		require.Equal(t, 32, countAdmissions(t, newPoolOfTen(100*time.Millisecond), time.Second))
		require.Equal(t, 16, countAdmissions(t, newPoolOfTen(time.Minute), time.Second))
	})
}

func TestBacklogHalvesTransactionsForASecond(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newPoolOfTen(100 * time.Millisecond)
		p.RecordBacklog()
		require.Equal(t, 4, countAdmissions(t, p, time.Millisecond))
		time.Sleep(time.Second)
		require.Equal(t, 8, countAdmissions(t, p, time.Millisecond))
	})
}

func TestSlowCommitsAreForgottenOnlyWhileIdle(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		idle, stalled := newPoolOfTen(100*time.Millisecond), newPoolOfTen(100*time.Millisecond)
		_, err := stalled.AdmitTransaction(t.Context())
		require.NoError(t, err)
		time.Sleep(10 * time.Second)
		require.Greater(t, countAdmissions(t, idle, time.Second), 400)
		require.Equal(t, 32, countAdmissions(t, stalled, time.Second))
	})
}
