package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestALongRunningRelayHandlerIsReported(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	s.freezeClock()
	store := s.setUpStore(t, mongostore.Config{})
	commit(t, store, order{Header: mongostore.Header{ID: "o-1"}}, changesEmittingTo("mailer"))
	leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{LeaseFor: time.Hour})
	require.NoError(t, err)
	began := document.Seconds(s.now().Add(-6*time.Hour - time.Second))
	_, err = s.coll("executions").UpdateByID(t.Context(), "o-1", document.MarkLongRunning(nil, began, false))
	require.NoError(t, err)

	s.requireFinding(t, "work", severityBad, "1 handler has been running longer than StuckAfter", "`mongostore stuck`")
	s.requireOutputs(t, []outputCase{
		{"stats", []string{"1  long-running (the handler", "see mongostore stuck"}, `"leased":1,"long_running":1`},
		{"stuck", []string{"outbox:o-1:1  for mailer, 1 attempt, still running after 6h\n"}, `"running_since":"`},
		{"stuck -causes", []string{"1    6h  (the handler is still running)\n"}, `"count":1`},
	})

	require.NoError(t, store.AckOutbox(t.Context(), leases[0].Outbox[0]))
	s.requireOutputs(t, []outputCase{
		{"stuck", []string{"o-1  1 attempt, still running after 6h\n"}, `{"id":"o-1","kind":"execution","execution":"o-1",`},
		{"show o-1", []string{"a handler is still running after 6h and may be hung"}, `"running_since":"`},
	})
}

func TestALongRunningBusHandlerIsReported(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.ReplicaSet(t))
	s.freezeClock()
	store := s.setUpOutbox(t)
	publish(t, store, "bob", "e-1")
	ds, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}, LeaseFor: time.Hour})
	require.NoError(t, err)
	began := s.now().Add(-6 * time.Hour)
	marker := bson.M{"running_since": began, "running_token": ds[0].Token, "stuck_at": began}
	_, err = s.coll("outbox_deliveries").UpdateByID(t.Context(), ds[0].ID, bson.M{"$set": marker})
	require.NoError(t, err)

	s.requireFinding(t, "outbox-work", severityBad, "1 handler has been running", "`mongostore stuck -outbox`")
	s.requireOutputs(t, []outputCase{
		{"stats -outbox", []string{"1  long-running (the handler"}, `"long_running":1`},
		{"stuck -outbox", []string{"mailer:e-1  1 attempt, still running after 6h\n"}, `"running_since":"`},
		{"show -outbox e-1", []string{"still running after 6h"}, `"running_since":"`},
	})
}
