package main

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

// storeFixture is an execution store in a reused database, with methods that stage incidents.
type storeFixture struct {
	*fixture
	store *mongostore.Store
}

func newStoreFixture(t *testing.T) *storeFixture {
	t.Helper()
	server := mongotest.Standalone(t)
	client, name := server.IndexedDatabase(t, "remedies", func(client *mongo.Client, name string) {
		(&fixture{client: client, db: client.Database(name)}).setUpStore(t, mongostore.Config{})
	})
	s := &fixture{uri: server.URI(), client: client, db: client.Database(name)}
	return &storeFixture{s, s.openStore(t, mongostore.Config{})}
}

// openStore is setUpStore without the setup.
func (s *fixture) openStore(t *testing.T, cfg mongostore.Config) *mongostore.Store {
	t.Helper()
	cfg.Database = s.db.Name()
	store := storetest.New(t, s.client, cfg)
	t.Cleanup(func() { require.NoError(t, store.Close(context.Background())) })
	return store
}

// leased commits an execution with one event, and claims it for an hour. No other execution may be due.
func (s *storeFixture) leased(t *testing.T, id, parent string) *mongostore.Lease {
	t.Helper()
	commit(t, s.store, order{Header: mongostore.Header{ID: id, ParentID: parent}}, changesEmittingTo("mailer"))
	leases, err := s.store.Claim(t.Context(), mongostore.ClaimOptions{LeaseFor: time.Hour})
	require.NoError(t, err)
	require.Len(t, leases, 1)
	return leases[0]
}

// failing stages an event that waits an hour for its retry, and returns its ID.
func (s *storeFixture) failing(t *testing.T, id, parent, cause string) string {
	t.Helper()
	l := s.leased(t, id, parent)
	require.NoError(t, s.store.Retry(t.Context(), l, time.Hour, errors.New(cause)))
	return l.Outbox[0].EntryID()
}

// dead stages a dead letter, and returns its ID.
func (s *storeFixture) dead(t *testing.T, id, parent, cause string) string {
	t.Helper()
	l := s.leased(t, id, parent)
	require.NoError(t, s.store.Bury(t.Context(), l.Outbox[0], errors.New(cause)))
	require.NoError(t, s.store.Release(t.Context(), l))
	return l.Outbox[0].EntryID()
}

func (s *storeFixture) stats(t *testing.T) mongostore.Stats {
	t.Helper()
	stats, err := s.store.Stats(t.Context())
	require.NoError(t, err)
	return stats
}

// requireChange runs a command line as a dry run in text and JSON, and then with -yes.
func (s *fixture) requireChange(t *testing.T, line string, found int, wantInPreview ...string) {
	t.Helper()
	require.Empty(t, s.requireRun(t, line, exitDryRun, wantInPreview...).out)
	s.requireDryRunThenChange(t, found, strings.Fields(line)...)
}

// requireNoChange checks that a command line has nothing to do, and says why.
func (s *fixture) requireNoChange(t *testing.T, line, reason string) {
	t.Helper()
	s.requireRun(t, line, exitOK, reason, "nothing to "+strings.Fields(line)[0])
	s.requireRun(t, line+" -yes -json", exitOK, reason, `"found":0,"done":0`)
}

// requireRefusal checks that a command line fails alike with and without -yes.
func (s *fixture) requireRefusal(t *testing.T, line string, code int, want ...string) {
	t.Helper()
	for _, flags := range []string{"", " -yes", " -yes -json"} {
		require.Empty(t, s.requireRun(t, line+flags, code, want...).out)
	}
}
