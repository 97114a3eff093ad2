package mongostore

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/runner"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestTimerPassingBackoffIsClaimedAsFirstAttempt(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	s, err := New(client, Config{Database: database, Clock: fixedClock{}, RelayKinds: KindOutbox | KindTimer})
	require.NoError(t, err)
	r, err := s.NewRelay(Handlers{
		Outbox: func(context.Context, OutboxEntry) error { return RetryAfter(time.Hour, errors.New("down")) },
		Timer:  func(context.Context, Timer) error { return nil },
	}, RelayConfig{TimersPassBackoff: true})
	require.NoError(t, err)
	exe := &struct{ Header }{Header{ID: "o"}}
	_, err = s.Commit(t.Context(), exe, Changes{Emits: []Emit{{Event: 1}}})
	require.NoError(t, err)
	_, err = r.Drain(t.Context())
	require.NoError(t, err)
	_, err = s.Commit(t.Context(), exe, Changes{Timers: []TimerOp{{Path: "late", FireAt: fixedClock{}.Now()}}})
	require.NoError(t, err)

	leases, _, err := relayLeaseSource{r}.Claim(t.Context(), runner.Demand{Limit: 1, Idle: 1, FirstAttempts: true})
	require.NoError(t, err)
	require.Len(t, leases, 1)
	require.Len(t, leases[0].Timers, 1)
}
