package mongostore_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/containers"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) {
	mongotest.UseDocker(containers.Source)
	mongotest.Main(m)
}

// TestStore follows one order through a commit, a conflict, a load and the delivery of its
// events. Read it first; the full contract is in tests/store.
//
// The servers are real. Unless MONGOSTORE_TEST_URI names one, package mongotest starts them with
// testcontainers-go if a Docker engine answers, and as local processes otherwise.
func TestStore(t *testing.T) {
	t.Parallel()
	t.Run("Standalone", func(t *testing.T) { testOrderLifecycle(t, mongotest.Standalone(t)) })
	t.Run("ReplicaSet", func(t *testing.T) { testOrderLifecycle(t, mongotest.ReplicaSet(t)) })
}

func testOrderLifecycle(t *testing.T, server *mongotest.Server) {
	t.Parallel()
	type Order struct {
		mongostore.Header
		Total int `json:"total"`
	}
	emit := func(event string) mongostore.Changes {
		return mongostore.Changes{Emits: []mongostore.Emit{{Event: event}}}
	}
	ctx := t.Context()
	client, database := server.Database(t)
	store, err := mongostore.New(client, mongostore.Config{Database: database, RelayKinds: mongostore.KindOutbox}) // no timers or children
	require.NoError(t, err)
	require.NoError(t, store.Setup(ctx))

	// Commit: the state and the event are stored in one atomic write.
	order := Order{ID: "order-1", Status: "PLACED", Total: 42}
	_, err = store.Commit(ctx, &order, emit("placed"))
	require.NoError(t, err)
	require.EqualValues(t, 1, order.Version)

	// Conflict: two writers start from version 1, and only the first commit is applied.
	var stale Order
	require.NoError(t, store.Load(ctx, "order-1", &stale))
	order.Status, stale.Status = "PAID", "CANCELLED"
	_, err = store.Commit(ctx, &order, emit("paid"))
	require.NoError(t, err)
	_, err = store.Commit(ctx, &stale, emit("cancelled"))
	require.ErrorIs(t, err, mongostore.ErrConflict)

	// Load: the rejected commit changed nothing.
	var loaded Order
	require.NoError(t, store.Load(ctx, "order-1", &loaded))
	require.Equal(t, "PAID", loaded.Status)
	require.Equal(t, 42, loaded.Total)
	require.EqualValues(t, 2, loaded.Version)

	// Deliver: the relay passes the committed events to the handler in order, then removes them.
	var delivered []string
	relay, err := store.NewRelay(mongostore.Handlers{Outbox: func(_ context.Context, entry mongostore.OutboxEntry) error {
		var event string
		err := entry.Decode(&event)
		delivered = append(delivered, event)
		return err
	}}, mongostore.RelayConfig{})
	require.NoError(t, err)
	_, err = relay.Drain(ctx)
	require.NoError(t, err)
	require.Equal(t, []string{"placed", "paid"}, delivered)
	pending, err := store.PendingOutbox(ctx, 10)
	require.NoError(t, err)
	require.Empty(t, pending)
}
