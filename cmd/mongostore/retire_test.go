package main

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

type faxRequested struct{}

func (faxRequested) EventType() string { return "fax.requested" }

// recordFax records the handler "fax", and returns its bus.
func recordFax(t *testing.T, store *outbox.Store) *outbox.Bus {
	t.Helper()
	bus, err := outbox.NewBus(store, outbox.BusConfig{})
	require.NoError(t, err)
	send := func(context.Context, outbox.Event[faxRequested]) error { return nil }
	require.NoError(t, outbox.Subscribe(bus, "fax", send, outbox.SubscribeOptions{}))
	_, err = bus.Drain(t.Context())
	require.NoError(t, err)
	return bus
}

func (s *fixture) ageHandlerRecords(t *testing.T) {
	_, err := s.coll("outbox_keys").UpdateByID(t.Context(), "", bson.M{"$set": bson.M{"handlers.$[].seen_at": time.Now().Add(-time.Hour)}})
	require.NoError(t, err)
}

func TestRetireEndsTheBacklogThatDoctorReports(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.ReplicaSet(t))
	store := s.setUpOutbox(t)
	bus := recordFax(t, store)
	require.NoError(t, store.Transaction(t.Context(), func(ctx context.Context) error {
		opts := outbox.PublishOptions{Key: "k", NotBefore: time.Now().Add(-time.Hour)}
		return bus.Publish(ctx, opts, faxRequested{}, faxRequested{}, faxRequested{})
	}))

	found := s.doctorReport(t, "", exitProblemFound)["outbox-work bad"]
	require.Contains(t, found, "3 unfinished deliveries")
	require.Regexp(t, "`mongostore retire .*-outbox fax`", found)
	s.requireRun(t, "retire -outbox fax -yes", exitProblemFound, "a bus has run it")
	s.ageHandlerRecords(t)
	s.requireRun(t, "retire -outbox fax", exitDryRun, "3 deliveries, of which 3 not completed")
	s.requireRun(t, "retire -outbox fax -yes", exitOK, "1 of 1 handler")
	s.requireRun(t, "retire -outbox fax -yes", exitNotFound, "no handler is recorded")
	left, err := s.coll("outbox_events").CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.Zero(t, left)
}

func TestRetireRefusals(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.ReplicaSet(t))
	store := s.setUpOutbox(t)
	recordFax(t, store)
	s.ageHandlerRecords(t)
	publish(t, store, "", "e")
	_, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}, LeaseFor: time.Hour})
	require.NoError(t, err)

	s.requireRun(t, "retire -flow=false fax -yes", exitUsage, "requires -outbox")
	s.requireRun(t, "retire -flow fax -yes", exitUsage, "requires -outbox")
	s.requireRun(t, "retire -outbox mailer:e -yes", exitUsage, "colon")
	s.requireRun(t, "retire -outbox Fax -yes", exitNotFound, "the recorded handlers are fax")
	s.requireRun(t, "retire -outbox mailer", exitProblemFound, "a worker is handling")
	s.requireRun(t, "retire -outbox fax", exitDryRun, "0 deliveries")
}
