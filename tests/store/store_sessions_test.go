package store_test

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
)

var rejectedSessionTests = tests{
	"SessionWithoutAnOpenTransactionIsRejected": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", b.allChanges("ev-1"))
		before := b.doc(t, "o-1")
		never, err := b.client.StartSession()
		require.NoError(t, err)
		defer never.EndSession(t.Context())
		aborted, committed := b.begin(t), b.begin(t)
		aborted.abort(t)
		committed.commit(t)
		for name, ctx := range map[string]context.Context{"never": mongo.NewSessionContext(t.Context(), never), "aborted": aborted, "committed": committed} {
			_, err := b.store.Commit(ctx, o, emit(1))
			requireInvalid(t, err, "ctx")
			_, err = b.store.Update(ctx, "o-1", &order{}, mongostore.UpdateOptions{}, func(*mongostore.Changes) error { return nil })
			requireInvalid(t, err, "ctx")
			_, err = b.store.CreateChild(ctx, mongostore.SpawnEntry{ParentID: "o-1", ChildID: "c1"}, newChild(), mongostore.Changes{})
			requireInvalid(t, err, "ctx")
			requireInvalid(t, b.store.Delete(ctx, "o-1", 1), "ctx")
			requireInvalid(t, b.store.AckOutbox(ctx, mongostore.OutboxEntry{ExecutionID: "o-1", Seq: 1}), "ctx")
			requireInvalid(t, b.store.AckSpawn(ctx, mongostore.SpawnEntry{ParentID: "o-1", Seq: 1}), "ctx")
			requireInvalid(t, b.store.DeleteTimer(ctx, mongostore.Timer{ExecutionID: "o-1", Path: "Idle", FireAt: b.clock.Now().Add(5e9)}), "ctx")
			require.Equal(t, before, b.doc(t, "o-1"), name)
		}
		require.EqualValues(t, 3, b.counter(t, "outbox"))
		require.Equal(t, 1, b.count(t))
	},

	"OperatorCallsRejectATransaction": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("x"))
		e := b.onlyPendingEntry(t)
		require.NoError(t, b.store.Bury(t.Context(), e, nil))
		before, tx := b.doc(t, "o"), b.begin(t)
		_, err := b.store.Discard(tx, e)
		requireInvalid(t, err, "ctx")
		for _, change := range scheduleChanges(b.store) {
			_, err = change(tx, "o")
			requireInvalid(t, err, "ctx")
		}
		tx.abort(t)
		require.Equal(t, before, b.doc(t, "o"))
	},

	"CallsThatCannotJoinRejectATransaction": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit("x"))
		l := b.claimOnly(t)
		before := b.doc(t, "o-1")
		tx := b.begin(t)
		b.insertBusinessDoc(t, tx, "b-1")
		for name, call := range fencedCalls {
			if name != "AckOutbox" && name != "Commit" { // these two join the transaction
				requireInvalid(t, call(tx, b, l), "ctx")
			}
		}
		_, err := b.store.Claim(tx, mongostore.ClaimOptions{})
		requireInvalid(t, err, "ctx")
		_, err = b.store.Requeue(tx, l.Outbox[0])
		requireInvalid(t, err, "ctx")
		_, err = b.store.Purge(tx, mongostore.PurgeOptions{FinishedBefore: b.clock.Now()})
		requireInvalid(t, err, "ctx")
		relay := b.relay(t, &deliveries{}, mongostore.RelayConfig{})
		requireInvalid(t, relay.Run(tx), "ctx")
		_, err = relay.Drain(tx)
		requireInvalid(t, err, "ctx")
		requireInvalid(t, b.store.AppendTrace(tx, "o-1", d("n", 1)), "ctx")
		requireInvalid(t, b.store.Setup(tx), "ctx")
		requireInvalid(t, b.store.AfterRestore(tx), "ctx")
		_, err = b.store.Repair(tx, "o-1")
		requireInvalid(t, err, "ctx")
		_, err = b.store.Adopt(tx)
		requireInvalid(t, err, "ctx")
		require.Equal(t, before, b.doc(t, "o-1"))
		detached := mongo.NewSessionContext(tx, nil)
		require.NoError(t, b.store.AppendTrace(detached, "o-1", d("n", 1)))
		require.NoError(t, b.store.Setup(detached))
		_, err = b.store.Adopt(detached)
		require.NoError(t, err)
		o := b.load(t, "o-1")
		_, err = b.store.Commit(detached, o, mongostore.Changes{})
		require.NoError(t, err)
		tx.abort(t)
		require.EqualValues(t, 2, b.load(t, "o-1").Version, "the detached commit survives the abort")
	},

	"SessionOfAnotherClientIsRejectedByTheDriver": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1")
		session, err := b.server.Client(t).StartSession()
		require.NoError(t, err)
		defer session.EndSession(t.Context())
		require.NoError(t, session.StartTransaction())
		ctx := mongo.NewSessionContext(t.Context(), session)
		_, err = b.store.Commit(ctx, o, mongostore.Changes{})
		require.Error(t, err)
		require.False(t, errors.Is(err, mongostore.ErrConflict) || errors.Is(err, mongostore.ErrUnknownOutcome), "%v", err)
		require.EqualValues(t, 1, b.load(t, "o-1").Version)
		require.NoError(t, session.AbortTransaction(t.Context()))
	},
}
