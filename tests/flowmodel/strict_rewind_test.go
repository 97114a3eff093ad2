package flowmodel

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestStrictResolveOfRewoundException repeats a rare case of TestStrictActionModel. The resolved step follows a wait that an earlier rewind
// has dropped, so a replay cannot reach it yet.
func TestStrictResolveOfRewoundException(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	w := &orderWorld{scenario: newEmptyScenario(t, mongotest.ReplicaSet(t), defaultSeed, 0, theme{})}
	code := []statement{{kind: "wait", name: "approval"}, {kind: "step", name: "pay"}, {kind: "sleep", name: "last"}}
	w.isStrict, w.states = true, map[string]*orderState{"order": {code: code, trace: trace{}}}
	w.setUpDatabase(defaultSeed, 0)
	w.register()
	_, err := w.orders.Start(w.ctx, "order", 0)
	require.NoError(t, err)
	orders := []*order{{id: "order"}}
	w.wakeAll(orders)
	w.wakeAll(orders)
	require.Equal(t, "sleep last", w.runs["order"].ActivePath)

	_, err = w.operator.Store().Pause(w.ctx, "order")
	require.NoError(t, err)
	require.NoError(t, w.operator.Rewind(w.ctx, "order", "signal approval#1", "step pay"))
	require.NoError(t, w.operator.Rewind(w.ctx, "order", "step pay"))
	require.NoError(t, w.operator.ResolveStep(w.ctx, "order", "step pay", 1, nil))
	_, err = w.operator.Store().Resume(w.ctx, "order")
	require.NoError(t, err)

	w.finishOrders(orders)
	require.Equal(t, "DONE", w.runs["order"].Status)
	require.Equal(t, []string{"pay"}, w.stateOf("order").effects)
}
