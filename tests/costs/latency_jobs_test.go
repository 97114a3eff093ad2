package costs_test

import (
	"context"
	"crypto/rand"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func newDefaultStore(t *testing.T, client *mongo.Client, cfg mongostore.Config) *mongostore.Store {
	store, err := mongostore.New(client, cfg)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, store.Close(context.WithoutCancel(t.Context()))) })
	return store
}

func TestWritesUntilARelayCallsItsHandler(t *testing.T) {
	t.Parallel()
	for path, seqBlock := range map[string]int{"`Commit` of an event, until its handler begins": 0, "The same with `SeqBlock`": 1000} {
		t.Run("", func(t *testing.T) {
			t.Parallel()
			server := mongotest.ReplicaSet(t)
			client, database := server.Database(t)
			cfg := mongostore.Config{Database: database, SeqBlock: seqBlock, RelayKinds: mongostore.KindOutbox}
			require.NoError(t, newDefaultStore(t, client, cfg).Setup(t.Context()))
			r := newRounds(t, server)
			stores := []*mongostore.Store{newDefaultStore(t, r.connect(t), cfg), newDefaultStore(t, r.connect(t), cfg)}
			handledAt := make(chan int, 1)
			relay, err := stores[workerProcess].NewRelay(mongostore.Handlers{
				Outbox: func(context.Context, mongostore.OutboxEntry) error { handledAt <- r.now(); return nil },
			}, mongostore.RelayConfig{})
			require.NoError(t, err)
			mongotest.RunInBackground(t, relay.Run)

			r.checkPath(t, path, func(t *testing.T, caller process) int {
				job := &struct{ mongostore.Header }{mongostore.Header{ID: rand.Text()}}
				began := r.now()
				_, err := stores[caller].Commit(t.Context(), job, mongostore.Changes{Emits: []mongostore.Emit{{Event: "ship"}}})
				require.NoError(t, err)
				return mongotest.Receive(t, handledAt) - began
			})
		})
	}
}

type shipped struct{}

func (shipped) EventType() string { return "shipped" }

func TestWritesUntilABusCallsItsHandler(t *testing.T) {
	t.Parallel()
	server := mongotest.ReplicaSet(t)
	client, database := server.Database(t)
	newOutbox := func(client *mongo.Client) *outbox.Store {
		store, err := outbox.New(client, outbox.Config{Database: database})
		require.NoError(t, err)
		return store
	}
	require.NoError(t, newOutbox(client).Setup(t.Context()))
	r := newRounds(t, server)
	stores := []*outbox.Store{newOutbox(r.connect(t)), newOutbox(r.connect(t))}
	handledAt := make(chan int, 1)
	var buses []*outbox.Bus
	for _, store := range stores {
		bus, err := outbox.NewBus(store, outbox.BusConfig{})
		require.NoError(t, err)
		handle := func(context.Context, outbox.Event[shipped]) error { handledAt <- r.now(); return nil }
		require.NoError(t, outbox.Subscribe(bus, "mail", handle, outbox.SubscribeOptions{}))
		buses = append(buses, bus)
	}
	mongotest.RunInBackground(t, buses[workerProcess].Run)

	r.checkPath(t, "The outbox's `Transaction` with a `Publish`, until its handler begins", func(t *testing.T, caller process) int {
		began := r.now()
		require.NoError(t, stores[caller].Transaction(t.Context(), func(ctx context.Context) error {
			return buses[caller].Publish(ctx, outbox.PublishOptions{Key: rand.Text()}, shipped{})
		}))
		return mongotest.Receive(t, handledAt) - began
	})
}
