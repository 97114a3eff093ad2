package monitortest

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// Emit commits a new execution of the definition "order" with one event.
func (s *Shop) Emit(t testing.TB, id, parent string) {
	t.Helper()
	o := &Order{Header: mongostore.Header{ID: id, ParentID: parent, DefinitionID: "order", Status: "RUNNING"}}
	s.Commit(t, o, mongostore.Changes{Emits: []mongostore.Emit{{Event: map[string]any{"type": "order.confirmed", "order": id}}}})
}

// Inspect returns the stored state of an execution.
func (s *Shop) Inspect(t testing.TB, id string) *mongostore.Inspection {
	t.Helper()
	stored, err := s.Store.Inspect(t.Context(), id)
	require.NoError(t, err)
	return stored
}

// ConnectionReset returns one of many errors that have the same cause.
func ConnectionReset(n int) error {
	return fmt.Errorf("read tcp 10.0.0.4:%d->10.0.0.9:443: connection reset by peer", 40000+n)
}

// FillIncident stores, in a shop with nothing due, one case for each remedy: the executions "stuck", "hung",
// "paused", "damaged", and "dead", which is a grandchild of "root"; and the deliveries "h:stuck", "h:hung" and
// "h:dead". The two that hang were claimed 90 seconds ago.
func (s *Shop) FillIncident(t testing.TB) {
	t.Helper()
	ctx := t.Context()
	s.Commit(t, &Order{Header: mongostore.Header{ID: "root", Status: "WAITING"}}, mongostore.Changes{})
	s.Commit(t, &Order{Header: mongostore.Header{ID: "middle", ParentID: "root", Status: "WAITING"}}, mongostore.Changes{})
	s.Emit(t, "dead", "middle")
	s.Deliver(t, func(string) error { return &PermanentError{Err: errors.New("card expired")} })
	s.Emit(t, "stuck", "")
	s.Deliver(t, func(string) error { return ConnectionReset(1) })
	s.Emit(t, "hung", "")
	_, err := s.Store.Claim(ctx, mongostore.ClaimOptions{LeaseFor: 2 * time.Minute})
	require.NoError(t, err)
	s.Emit(t, "paused", "")
	_, err = s.Store.Pause(ctx, "paused")
	require.NoError(t, err)
	s.Commit(t, &Order{Header: mongostore.Header{ID: "damaged", Status: "RUNNING"}}, mongostore.Changes{})
	_, err = s.Client.Database(s.Database).Collection("executions").UpdateByID(ctx, "damaged", bson.M{"$set": bson.M{"outbox": "lost"}})
	require.NoError(t, err)

	claim := func(id string) *outbox.Delivery {
		s.Publish(t, outbox.Message{ID: id, Type: "order.placed.v1", Payload: id, Handlers: []string{"h"}})
		claimed, err := s.Outbox.Claim(ctx, outbox.ClaimOptions{Handlers: []string{"h"}, LeaseFor: 2 * time.Minute})
		require.NoError(t, err)
		require.Len(t, claimed, 1)
		return claimed[0]
	}
	require.NoError(t, s.Outbox.Bury(ctx, claim("dead"), errors.New("no such mailbox")))
	require.NoError(t, s.Outbox.Retry(ctx, claim("stuck"), 4*time.Minute, ConnectionReset(2)))
	claim("hung")
	s.Clock.Advance(90 * time.Second)
}
