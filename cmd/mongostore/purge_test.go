package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestPurgeDryRunCountMatchesDeletions(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	store := s.setUpStore(t, mongostore.Config{})
	commit(t, store, order{Header: mongostore.Header{ID: "running"}}, mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: "unacknowledged"}}})
	for id, parent := range map[string]string{"unacknowledged": "running", "child": "running", "grandchild": "child", "orphan": "gone"} {
		commit(t, store, order{Header: mongostore.Header{ID: id, ParentID: parent, Status: "FAILED"}}, mongostore.Changes{})
	}
	s.requireDryRunThenChange(t, 2, "purge", "-older", "0s", "-keep-while-parent-runs")
	require.NoError(t, store.Load(t.Context(), "child", &order{}))
	s.requireDryRunThenChange(t, 1, "purge", "-older", "0s")
	require.NoError(t, store.Load(t.Context(), "unacknowledged", &order{}))

	r := s.run(t, "purge", "-older", "0s", "-outbox", "-keep-while-parent-runs")
	require.Equal(t, exitUsage, r.code)
	require.Contains(t, r.err, "cannot be used with -outbox")
}
