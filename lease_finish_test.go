package mongostore

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// Half of the executions gain an entry after the claim. That must cost two extra commands for the whole
// batch, not for each execution.
func TestFinishLeasesBatchesExecutionsWithNewEntries(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	var sent mongotest.Commands
	s, err := New(server.Client(t, options.Client().SetMonitor(sent.Monitor())), Config{Database: database, OpTimeout: mongotest.Timeout})
	require.NoError(t, err)
	const executions = 20
	all := make([]*fuzzExecution, executions)
	for i := range all {
		all[i] = &fuzzExecution{Header: Header{ID: fmt.Sprintf("x-%d", i)}}
		_, err := s.Commit(t.Context(), all[i], Changes{Emits: []Emit{{Event: 1}}})
		require.NoError(t, err)
	}
	s.extendTimeoutForClaimRetry(true) // a claim that times out on a slow machine may return fewer leases
	leases, err := s.Claim(t.Context(), ClaimOptions{Limit: executions})
	require.NoError(t, err)
	require.Len(t, leases, executions)
	for i := 0; i < executions; i += 2 {
		_, err := s.Commit(t.Context(), all[i], Changes{Timers: []TimerOp{{Path: "Wait", FireAt: time.Now().Add(time.Hour)}}})
		require.NoError(t, err)
	}
	var finishUpdates []leaseFinishUpdate
	for _, l := range leases {
		keys := storedKeysOfEntries(l.entries())
		finishUpdates = append(finishUpdates, leaseFinishUpdate{ackedKeys: keys, newLeaseExpr: document.NoLease, acksAllEntries: canCompleteWithoutUpdatePipeline(l, keys)})
	}
	sent.Reset()
	lost, err := s.finishLeases(t.Context(), leases, finishUpdates, s.now())
	require.NoError(t, err)
	require.Empty(t, lost)
	require.Equal(t, []string{"update", "find", "update"}, sent.Names())
	st, err := s.Stats(t.Context())
	require.NoError(t, err)
	require.Equal(t, Stats{Pending: executions / 2}, st, "only the executions with timers should be pending")
}
