package mongostore

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/runner"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// Locked executions are claimed only if nothing else is due. A claim that skips retries cannot know that,
// because retries may be due.
func TestClaimOfFirstAttemptsSkipsLockedExecutions(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	s, err := New(client, Config{Database: database, RelayKinds: KindOutbox})
	require.NoError(t, err)
	r, err := s.NewRelay(Handlers{Outbox: func(context.Context, OutboxEntry) error { return nil }}, RelayConfig{})
	require.NoError(t, err)
	_, err = s.Commit(t.Context(), &struct{ Header }{Header{ID: "o"}}, Changes{Emits: []Emit{{Event: 1}}})
	require.NoError(t, err)
	s.lockedExecutions.recordClaimResult([]string{"o"}, nil)

	leases, _, err := relayLeaseSource{r}.Claim(t.Context(), runner.Demand{Limit: 1, FirstAttempts: true})
	require.NoError(t, err)
	require.Empty(t, leases)
	leases, _, err = relayLeaseSource{r}.Claim(t.Context(), runner.Demand{Limit: 1})
	require.NoError(t, err)
	require.Len(t, leases, 1)
}
