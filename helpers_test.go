package mongostore_test

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
)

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
	s, err := mongostore.New(client, cfg)
	require.NoError(t, err)
	require.NoError(t, s.Setup(t.Context()))
	return s
}

var someTime = time.Unix(1_800_000_000, 0).UTC()
