package mongostoretest_test

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/mongostoretest"
)

func TestStateReturnsSnapshotAndPendingEntries(t *testing.T) {
	t.Parallel()
	clock := mongostoretest.NewClock(time.Now())
	store := newStore(t, clock)
	placeOrder(t, store, clock)
	state, err := mongostoretest.State(t.Context(), store, "order-1")
	require.NoError(t, err)
	text, err := json.Marshal(state)
	require.NoError(t, err)
	require.JSONEq(t, `{
		"data": {"id": "order-1", "definition_id": "", "status": "PAYING", "cents": 4200},
		"events": ["{\"cents\":4200} for account-1"], "children": null, "timers": ["Pay.Late"]
	}`, string(text))
	_, err = mongostoretest.State(t.Context(), store, "order-2")
	require.ErrorContains(t, err, "not found")
}
