package main

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// descendingIDs returns IDs whose alphabetical order is the reverse of their positions.
func descendingIDs(n int) (ids []string) {
	for i := range n {
		ids = append(ids, fmt.Sprintf("e-%03d", n-i))
	}
	return ids
}

// restrictWrites makes the server reject each write to a collection whose result does not match filter.
func (s *fixture) restrictWrites(t *testing.T, collection string, filter bson.M) {
	t.Helper()
	require.NoError(t, s.db.RunCommand(t.Context(), bson.D{{Key: "collMod", Value: collection}, {Key: "validator", Value: filter}}).Err())
}

// The command is stopped at event 1, so the claim sees the state that a running bus could see.
func TestRequeueAllKeepsTheOrderOfAKey(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.ReplicaSet(t))
	store := s.setUpOutbox(t)
	claim := func() []*outbox.Delivery {
		ds, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}, Limit: 400})
		require.NoError(t, err)
		return ds
	}
	publish(t, store, "k", "one", "two")
	s.requireRun(t, "bury -outbox -yes mailer:one mailer:two", exitOK)
	publish(t, store, "", descendingIDs(300)...)
	for _, d := range claim() {
		require.NoError(t, store.Bury(t.Context(), d, nil))
	}
	s.requireRun(t, "requeue -outbox -yes mailer:one", exitOK)
	s.requireRun(t, "bury -outbox -yes mailer:one", exitOK)

	s.restrictWrites(t, "outbox_deliveries", bson.M{"_id": bson.M{"$ne": "mailer:one"}})
	s.requireRun(t, "requeue -outbox -all -yes", exitServerError, "of 302 dead letters")
	require.False(t, slices.ContainsFunc(claim(), func(d *outbox.Delivery) bool { return d.ID == "mailer:two" }), "2 overtook 1")

	s.restrictWrites(t, "outbox_deliveries", bson.M{})
	s.requireRun(t, "requeue -outbox -all -yes", exitOK)
	require.Equal(t, "mailer:one", claim()[0].ID)
}

func TestRequeueAllKeepsTheOrderOfAnExecution(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.Standalone(t))
	store := s.setUpStore(t, mongostore.Config{})
	commit(t, store, order{Header: mongostore.Header{ID: "o"}}, changesEmittingTo(descendingIDs(102)...))
	in, err := store.Inspect(t.Context(), "o")
	require.NoError(t, err)
	for _, e := range slices.Backward(in.Outbox) {
		require.NoError(t, store.Bury(t.Context(), e, nil))
	}
	s.restrictWrites(t, "executions", bson.M{"outbox.seq": in.Outbox[0].Seq})
	s.requireRun(t, "requeue -all -yes", exitOK, "102 of 102")
}

func TestBuryUnblocksNoEntryThatItHasYetToBury(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "needs a new database")
	s := newFixture(t, mongotest.Standalone(t))
	store := s.setUpStore(t, mongostore.Config{})
	commit(t, store, order{Header: mongostore.Header{ID: "o"}}, changesEmittingTo("a", "b"))
	in, err := store.Inspect(t.Context(), "o")
	require.NoError(t, err)
	s.restrictWrites(t, "executions", bson.M{"outbox.0.seq": bson.M{"$ne": in.Outbox[1].Seq}})
	s.requireRun(t, "bury -yes "+in.Outbox[0].EntryID()+" "+in.Outbox[1].EntryID(), exitOK, "2 of 2")
}

func TestRetiredHandlersDeliveriesAreBuried(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.ReplicaSet(t))
	store := s.setUpOutbox(t)
	claimNew := func(id string) *outbox.Delivery {
		publish(t, store, "", id)
		ds, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}, LeaseFor: 10 * mongotest.Timeout})
		require.NoError(t, err)
		return ds[0]
	}
	buryAll := func(code int, want ...string) {
		s.stdin = s.requireRun(t, "list -outbox -handler mailer -ids", exitOK).out
		s.requireRun(t, "bury -outbox - -yes", code, want...)
	}
	for ids := range slices.Chunk(descendingIDs(30), 10) {
		publish(t, store, "key of "+ids[0], ids...)
	}
	buryAll(exitOK, "30 of 30")
	buryAll(exitNotFound, "unfinished delivery")

	require.NoError(t, store.Complete(t.Context(), claimNew("completed")))
	publish(t, store, "k", "b", "a")
	buryAll(exitOK, "skipping 31 deliveries", "2 of 2")

	claimNew("leased")
	publish(t, store, "k", "z", "y")
	buryAll(exitNotFound, "cannot bury mailer:leased", "2 of 3")
}

// Programs and the monitor pass dead letters in any order.
func TestRequeueMethodsSortTheirArguments(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	t.Run("outbox", func(t *testing.T) {
		t.Parallel()
		s := newFixture(t, mongotest.ReplicaSet(t))
		store := s.setUpOutbox(t)
		publish(t, store, "k", "z", "a")
		s.requireRun(t, "bury -outbox -yes mailer:z mailer:a", exitOK)
		s.restrictWrites(t, "outbox_deliveries", bson.M{"_id": bson.M{"$ne": "mailer:z"}})
		for _, between := range []int{0, 1000} {
			_, err := store.Requeue(t.Context(), slices.Concat([]string{"mailer:a"}, descendingIDs(between), []string{"mailer:z"})...)
			require.ErrorContains(t, err, "validation")
			s.requireRun(t, "dead -outbox -ids", exitOK, "mailer:a")
		}
	})
	t.Run("executions", func(t *testing.T) {
		t.Parallel()
		s := newFixture(t, mongotest.Standalone(t))
		store := s.setUpStore(t, mongostore.Config{})
		changes := changesEmittingTo("a", "b")
		changes.Spawns = []mongostore.Spawn{{ChildID: "a"}}
		commit(t, store, order{Header: mongostore.Header{ID: "o"}}, changes)
		in, err := store.Inspect(t.Context(), "o")
		require.NoError(t, err)
		reversed := []mongostore.Entry{in.Outbox[1], in.Outbox[0], in.Spawns[0]}
		for _, e := range reversed {
			require.NoError(t, store.Bury(t.Context(), e, nil))
		}
		s.restrictWrites(t, "executions", bson.M{"spawns.child_id": "a", "outbox.0.seq": bson.M{"$ne": in.Outbox[1].Seq}})
		_, err = store.Requeue(t.Context(), reversed...)
		require.NoError(t, err)
	})
}
