package main

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// buryFourDeliveries dead-letters the events d, c, b and a of one key, in that order. Only c and b have the cause "refused".
func buryFourDeliveries(t *testing.T) (*fixture, *outbox.Store) {
	t.Helper()
	s := newFixture(t, mongotest.ReplicaSet(t))
	store := s.setUpOutbox(t)
	publish(t, store, "k", "d", "c", "b", "a")
	s.requireRun(t, "bury -outbox -yes -cause timeout mailer:d", exitOK)
	s.requireRun(t, "bury -outbox -yes -cause refused mailer:c mailer:b", exitOK)
	s.requireRun(t, "bury -outbox -yes -cause timeout mailer:a", exitOK)
	return s, store
}

func deliverAllOfMailer(t *testing.T, store *outbox.Store) (ids []string) {
	t.Helper()
	for {
		ds, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}})
		require.NoError(t, err)
		if len(ds) == 0 {
			return ids
		}
		require.NoError(t, store.Complete(t.Context(), ds[0]))
		ids = append(ids, ds[0].Message.ID)
	}
}

func TestRequeueIncludesTheEarlierDeadLettersOfAKey(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for selection, earlier := range map[string][]any{
		"-cause refused": {"mailer:d"},
		"mailer:b":       {"mailer:d", "mailer:c"},
		"-":              {"mailer:d", "mailer:c"},
	} {
		t.Run(selection, func(t *testing.T) {
			t.Parallel()
			s, store := buryFourDeliveries(t)
			s.stdin = "mailer:b\n"
			s.requireRun(t, "requeue -outbox "+selection, exitDryRun, "3 dead letters in database", "to keep the order", ": mailer:d")
			preview := s.requireRun(t, "requeue -outbox -json "+selection, exitDryRun).jsonLines(t)[0]
			require.Equal(t, earlier, preview["earlier"])
			require.Empty(t, deliverAllOfMailer(t, store))

			s.requireRun(t, "requeue -outbox -yes "+selection, exitOK, "3 of 3")
			require.Equal(t, []string{"d", "c", "b"}, deliverAllOfMailer(t, store))
		})
	}
}

// A worker delivers what the failed command has requeued, before the operator repeats the command.
func TestRequeueThatStopsHalfwayKeepsTheOrderOfAKey(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, rejected := range []string{"d", "c", "b"} {
		t.Run(rejected, func(t *testing.T) {
			t.Parallel()
			s, store := buryFourDeliveries(t)
			s.restrictWrites(t, "outbox_deliveries", bson.M{"_id": bson.M{"$ne": "mailer:" + rejected}})
			s.requireRun(t, "requeue -outbox -yes -cause refused", exitServerError)
			s.restrictWrites(t, "outbox_deliveries", bson.M{})
			delivered := deliverAllOfMailer(t, store)
			s.requireRun(t, "requeue -outbox -yes -cause refused", exitOK)
			require.Equal(t, []string{"d", "c", "b"}, append(delivered, deliverAllOfMailer(t, store)...))
		})
	}
}

func TestRequeueIncludesTheEarlierDeadLettersOfAnExecution(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.Standalone(t))
	store := s.setUpStore(t, mongostore.Config{})
	for _, id := range []string{"o", "other"} {
		changes := changesEmittingTo("a", "b", "c")
		changes.Spawns = []mongostore.Spawn{{ChildID: "child of " + id}}
		changes.Timers = []mongostore.TimerOp{{Path: "late", FireAt: time.Unix(1, 0)}}
		commit(t, store, order{Header: mongostore.Header{ID: id}}, changes)
		in, err := store.Inspect(t.Context(), id)
		require.NoError(t, err)
		require.NoError(t, store.Bury(t.Context(), in.Outbox[1], errors.New("refused by "+id)))
		for _, e := range []mongostore.Entry{in.Timers[0], in.Outbox[2], in.Outbox[0], in.Spawns[0]} {
			require.NoError(t, store.Bury(t.Context(), e, errors.New("timeout")))
		}
	}
	malformed := bson.M{"kind": "spawn", "damaged": true, "cause": "malformed", "value": 7, "at": 1.0}
	_, err := s.db.Collection("executions").UpdateByID(t.Context(), "o", bson.M{"$push": bson.M{"dead": malformed}})
	require.NoError(t, err)
	s.restrictWrites(t, "executions", bson.M{"spawns.child_id": "child of o", "outbox.0.target_id": bson.M{"$ne": "b"}})

	s.requireRun(t, "requeue -execution o -cause refused -yes", exitOK, "3 of 3", "includes 2 earlier dead letters")
	in, err := store.Inspect(t.Context(), "o")
	require.NoError(t, err)
	require.Len(t, in.Spawns, 1)
	require.Len(t, in.Outbox, 2)
	require.Len(t, in.Dead, 3, "the later event, the timer and the malformed entry")
	other, err := store.Inspect(t.Context(), "other")
	require.NoError(t, err)
	require.Len(t, other.Dead, 5)
}
