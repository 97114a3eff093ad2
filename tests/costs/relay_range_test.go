package costs_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestRelayServesOnlyItsIDRange(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	var commands mongotest.Commands
	store := newStore(t, mongotest.Standalone(t).Client(t, options.Client().SetMonitor(commands.Monitor())), database, mongostore.Config{RelayKinds: mongostore.KindOutbox})
	emit := func(ids ...string) {
		for _, id := range ids {
			exe := &struct{ mongostore.Header }{mongostore.Header{ID: id}}
			_, err := store.Commit(t.Context(), exe, mongostore.Changes{Emits: []mongostore.Emit{{Event: 1}}})
			require.NoError(t, err)
		}
	}
	delivered := make(chan string, 10)
	newRelay := func(ids mongostore.IDRange) *mongostore.Relay {
		relay, err := store.NewRelay(mongostore.Handlers{Outbox: func(_ context.Context, e mongostore.OutboxEntry) error {
			delivered <- e.ExecutionID
			return nil
		}}, mongostore.RelayConfig{IDRange: ids})
		require.NoError(t, err)
		return relay
	}
	drain := func(ids mongostore.IDRange) (got []string) {
		n, err := newRelay(ids).Drain(t.Context())
		require.NoError(t, err)
		for range n {
			got = append(got, <-delivered)
		}
		return got
	}

	emit("3f", "4", "7\U0010FFFFz", "8", "é")
	require.ElementsMatch(t, []string{"4", "7\U0010FFFFz"}, drain(mongostore.IDRange{From: "4", To: "8"}))
	require.ElementsMatch(t, []string{"3f"}, drain(mongostore.IDRange{To: "8"}))
	require.ElementsMatch(t, []string{"8", "é"}, drain(mongostore.IDRange{From: "8"}))

	// A commit in the relay's own process must not hand it an execution outside its range.
	ctx, stop := context.WithCancel(t.Context())
	stopped, relay := make(chan error), newRelay(mongostore.IDRange{From: "m"})
	go func() { stopped <- relay.Run(ctx) }()
	emit("m1")
	require.Equal(t, "m1", <-delivered)
	emit("a", "m2")
	require.Equal(t, "m2", <-delivered)
	stop()
	require.NoError(t, <-stopped)
	require.Equal(t, []string{"a"}, drain(mongostore.IDRange{}))

	// With nothing due, no query may read the finished executions in the range.
	for _, command := range commands.Commands() {
		if !command.Body.Lookup("sort", "due_at").IsZero() {
			totals := mongotest.Explain(t, client.Database(database), command.Body)
			require.False(t, totals.CollectionScan() || totals.Stages["SORT"], "%v", totals.Stages)
			require.Zero(t, totals.DocsExamined)
		}
	}
}

func TestNewRelayRejectsAnInvalidIDRange(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	store, err := mongostore.New(client, mongostore.Config{Database: database, RelayKinds: mongostore.KindOutbox})
	require.NoError(t, err)
	handlers := mongostore.Handlers{Outbox: func(context.Context, mongostore.OutboxEntry) error { return nil }}
	for ids, field := range map[mongostore.IDRange]string{
		{From: "b", To: "a"}: "To", {From: "a", To: "a"}: "To", {From: "\xff"}: "From", {To: "\xff"}: "To",
	} {
		_, err := store.NewRelay(handlers, mongostore.RelayConfig{IDRange: ids})
		var invalid *mongostore.ValidationError
		require.ErrorAs(t, err, &invalid)
		require.Equal(t, "RelayConfig.IDRange."+field, invalid.Field)
	}
}
