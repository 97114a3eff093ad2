package sharded_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestOutboxRemediesBehindARouter(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a cluster")
	f := newOutboxFixture(t, mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1}), "hashed")
	t.Run("APauseHoldsOnAllShards", f.testPauseHandler)
	t.Run("EarlierDeadLettersAreFound", f.testEarlierDeadLetters)
}

func (f *outboxFixture) testPauseHandler(t *testing.T) {
	var paused []outbox.Message
	for shard := range 2 {
		key := f.keyOn(shard)
		paused = append(paused, f.message(0, "carrier", key), f.message(1, "carrier", key))
	}
	require.NoError(t, f.append(t.Context(), paused...))
	changed, err := f.store.PauseHandler(t.Context(), "carrier", "down")
	require.NoError(t, err)
	require.True(t, changed)

	bus := newOutboxRecorder(t, f.newStore(t), "carrier")
	delivered, err := bus.Drain(t.Context())
	require.NoError(t, err)
	require.Zero(t, delivered)
	stats, err := f.store.Backlog(t.Context())
	require.NoError(t, err)
	require.Equal(t, outbox.Stats{Pending: 2, Waiting: 2, Paused: 2}, stats)

	bus.start(t)
	changed, err = f.store.ResumeHandler(t.Context(), "carrier")
	require.NoError(t, err)
	require.True(t, changed)
	bus.awaitFirstAttempts(t, paused...)
	await(t, "all are completed", func() bool { return f.count(t, bson.M{"handler": "carrier", "status": "completed"}) == len(paused) })
}

func (f *outboxFixture) testEarlierDeadLetters(t *testing.T) {
	key := f.keyOn(1)
	first := f.message(0, "buried", key)
	second := f.message(1, "buried", key)
	require.NoError(t, f.append(t.Context(), first, second))
	for range 2 {
		require.NoError(t, f.store.Bury(t.Context(), outboxClaim(t, f.store, "buried", 1)[0], nil))
	}
	earlier, err := admin.ForOutbox(f.store).EarlierDeadLetters(t.Context(), []string{"buried:" + second.ID})
	require.NoError(t, err)
	require.Len(t, earlier, 1)
	require.Equal(t, "buried:"+first.ID, earlier[0].ID)
}
