package runquery_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
)

func TestFindTargets(t *testing.T) {
	f := newFixture(t)
	w := flow.Register(f.e, "w", func(*flow.Context, any) (any, error) { return nil, nil })
	lookalike := map[string]any{"a": 1, "cancel": true, "generation": "000000000000000000000000", "input": 1}
	for _, id := range []string{"asked", "plain", "damaged"} {
		_, err := w.Start(t.Context(), id, lookalike)
		require.NoError(t, err)
	}
	require.NoError(t, f.e.Cancel(t.Context(), "asked"))
	_, err := f.db.Collection("flow_executions").UpdateByID(t.Context(), "damaged", bson.M{"$set": bson.M{"data": 7}})
	require.NoError(t, err)
	var others []storedRun
	for i := range 500 {
		others = append(others, storedRun{id: fmt.Sprint("other ", i), workflow: "w", status: "DONE"})
	}
	f.insert(others...)
	f.sent.Reset()

	found, err := f.FindTargets(t.Context(), []string{"asked", "plain", "damaged", "missing"})
	require.NoError(t, err)
	require.Len(t, found, 3)
	require.True(t, found["asked"].IsAskedToCancel)
	require.False(t, found["plain"].IsAskedToCancel)
	require.Len(t, found["plain"].Generation, 24)
	require.NotEqual(t, found["asked"].Generation, found["plain"].Generation)
	require.Empty(t, found["damaged"].Generation)
	f.requireCost(3)
}
