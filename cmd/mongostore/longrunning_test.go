package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestALongRunningRelayHandlerIsReported(t *testing.T) {
	t.Parallel()
	s := newSite(t, mongotest.Standalone(t))
	s.stopClock()
	store := s.executions(t, mongostore.Config{})
	commit(t, store, order{Header: mongostore.Header{ID: "o-1"}}, emits("mailer"))
	leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{LeaseFor: time.Hour})
	require.NoError(t, err)
	began := document.Seconds(s.now().Add(-6*time.Hour - time.Second))
	_, err = s.coll("executions").UpdateByID(t.Context(), "o-1", document.MarkLongRunning(nil, began, false))
	require.NoError(t, err)

	s.requireFinding(t, "work", isWrong, "1 handler has been running for longer than StuckAfter", "`mongostore stuck`")
	s.requireExamples(t, []example{
		{"stats", []string{"1  of those have a long-running handler", "see mongostore stuck"}, `"leased":1,"long_running":1`},
		{"stuck", []string{"outbox:o-1:1  for mailer, 1 try, still running after 6h\n"}, `"running_since":"`},
		{"stuck -causes", []string{"1    6h  (the handler is still running)\n"}, `"count":1`},
	})

	require.NoError(t, store.AckOutbox(t.Context(), leases[0].Outbox[0]))
	s.requireExamples(t, []example{
		{"stuck", []string{"o-1  1 try, still running after 6h\n"}, `{"id":"o-1","kind":"execution","execution":"o-1",`},
		{"show o-1", []string{"a handler is still running after 6h, and may hang"}, `"running_since":"`},
	})
}

func TestALongRunningBusHandlerIsReported(t *testing.T) {
	t.Parallel()
	s := newSite(t, mongotest.ReplicaSet(t))
	s.stopClock()
	store := s.events(t)
	publish(t, store, "bob", "e-1")
	ds, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}, LeaseFor: time.Hour})
	require.NoError(t, err)
	began := s.now().Add(-6 * time.Hour)
	marker := bson.M{"running_since": began, "running_token": ds[0].Token, "stuck_at": began}
	_, err = s.coll("outbox_deliveries").UpdateByID(t.Context(), ds[0].ID, bson.M{"$set": marker})
	require.NoError(t, err)

	s.requireFinding(t, "outbox-work", isWrong, "1 handler has been running", "`mongostore stuck -outbox`")
	s.requireExamples(t, []example{
		{"stats -outbox", []string{"1  of those have a long-running handler"}, `"long_running":1`},
		{"stuck -outbox", []string{"mailer:e-1  1 try, still running after 6h\n"}, `"running_since":"`},
		{"show -outbox e-1", []string{"still running after 6h"}, `"running_since":"`},
	})
}
