package costs_test

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

// order is the execution that these tests commit.
type order struct {
	mongostore.Header
	Total int `json:"total"`
}

func newOrder(id string) *order {
	return &order{Header: mongostore.Header{ID: id, DefinitionID: "order", Status: "NEW"}}
}

// loadedOrder loads order id, creating it first if it does not exist.
func loadedOrder(t testing.TB, s *mongostore.Store, id string) *order {
	t.Helper()
	var o order
	err := s.Load(t.Context(), id, &o)
	if errors.Is(err, mongostore.ErrNotFound) {
		_, err = s.Commit(t.Context(), newOrder(id), mongostore.Changes{})
		require.NoError(t, err)
		err = s.Load(t.Context(), id, &o)
	}
	require.NoError(t, err)
	return &o
}

// newStore returns a store on the given database, after running Setup.
func newStore(t testing.TB, client *mongo.Client, database string, cfg mongostore.Config) *mongostore.Store {
	t.Helper()
	cfg.Database = database
	s := storetest.New(t, client, cfg)
	require.NoError(t, s.Setup(t.Context()))
	return s
}

// newRecordedStore is like newStore, but records the store's commands in sent. Its claims wait for a slow
// server, because a claim that times out sends other commands and may return fewer leases.
func newRecordedStore(t testing.TB, server *mongotest.Server, database string, cfg mongostore.Config, sent *mongotest.Commands, opts ...*options.ClientOptions) *mongostore.Store {
	t.Helper()
	return newStore(t, server.Client(t, append(opts, options.Client().SetMonitor(sent.Monitor()))...), database, cfg)
}

var someTime = time.Unix(1_800_000_000, 0).UTC()
