package costs_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/batch"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

type notedExecution struct {
	mongostore.Header
	Note string `json:"note"`
}

func newNoted(id, note string) *notedExecution {
	return &notedExecution{mongostore.Header{ID: id}, note}
}

var oneEvent = mongostore.Changes{Emits: []mongostore.Emit{{Event: 1}}}

// requireCreatedOnce checks that a first commit with oneEvent succeeded and is stored as it was reported.
func (c *batchFixture) requireCreatedOnce(id string, got commitReturn) {
	c.t.Helper()
	require.NoError(c.t, got.err, id)
	in, err := c.direct.Inspect(c.t.Context(), id)
	require.NoError(c.t, err, id)
	require.EqualValues(c.t, 1, in.Summary.Version, id)
	require.Len(c.t, in.Outbox, 1, id)
	require.Equal(c.t, got.res.OutboxSeqs, []int64{in.Outbox[0].Seq}, id)
}

func TestQueuedFirstCommitsShareOneCommand(t *testing.T) {
	onBothTopologies(t, func(t *testing.T, server *mongotest.Server) {
		c := newBatchFixture(t, server, "insert", noTimeouts)
		c.create("exists")
		require.NoError(t, c.direct.AppendTrace(t.Context(), "traced", bson.D{{Key: "a", Value: 1}}))
		var got []<-chan commitReturn
		for i, id := range []string{"a", "exists", "twice", "twice", "traced", "z"} {
			got = append(got, c.startCommit(t.Context(), newNoted(id, ""), oneEvent, i+1))
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancelled := c.startCommit(ctx, newNoted("cancelled", ""), oneEvent, len(got)+1)
		cancel()
		err := (<-cancelled).err
		require.ErrorIs(t, err, context.Canceled)
		require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
		_, err = c.store.Commit(t.Context(), newNoted("oversized", strings.Repeat("x", 16<<20)), oneEvent)
		require.ErrorIs(t, err, mongostore.ErrTooLarge)
		const maxBatchedCommitBytes = 64 << 10
		c.requireCreatedOnce("large", <-c.startCommit(t.Context(), newNoted("large", strings.Repeat("x", maxBatchedCommitBytes)), oneEvent, 0))

		before := c.proxy.Seen("insert")
		close(c.held)
		require.NoError(t, (<-c.first).err)
		c.requireCreatedOnce("a", <-got[0])
		require.ErrorIs(t, (<-got[1]).err, mongostore.ErrExists)
		c.requireCreatedOnce("twice", <-got[2])
		require.ErrorIs(t, (<-got[3]).err, mongostore.ErrExists)
		c.requireCreatedOnce("traced", <-got[4])
		c.requireCreatedOnce("z", <-got[5])
		require.Equal(t, 1, c.proxy.Seen("insert")-before)
		require.ErrorIs(t, c.direct.Load(t.Context(), "cancelled", &notedExecution{}), mongostore.ErrNotFound)
	})
}

// A document that the user's validator or unique index rejects gets the error that it would get alone.
func TestRejectedInsertAffectsNoOtherCommit(t *testing.T) {
	onBothTopologies(t, func(t *testing.T, server *mongotest.Server) {
		c := newBatchFixture(t, server, "insert", noTimeouts)
		const codeValidationFailed = 121
		validator := bson.D{{Key: "collMod", Value: "executions"}, {Key: "validator", Value: rawbson.Op("_id", rawbson.Op("$ne", "invalid"))}}
		require.NoError(t, c.executions.Database().RunCommand(t.Context(), validator).Err())
		unique := options.Index().SetUnique(true).SetPartialFilterExpression(rawbson.Op("status", "UNIQUE"))
		_, err := c.executions.Indexes().CreateOne(t.Context(), mongo.IndexModel{Keys: rawbson.Op("status", 1), Options: unique})
		require.NoError(t, err)
		var got []<-chan commitReturn
		for i, h := range []mongostore.Header{{ID: "a", Status: "UNIQUE"}, {ID: "invalid"}, {ID: "same status", Status: "UNIQUE"}, {ID: "z"}} {
			got = append(got, c.startCommit(t.Context(), &plainExecution{h}, oneEvent, i+1))
		}
		close(c.held)
		require.NoError(t, (<-c.first).err)
		c.requireCreatedOnce("a", <-got[0])
		var rejected mongo.WriteException
		require.ErrorAs(t, (<-got[1]).err, &rejected)
		require.True(t, rejected.HasErrorCode(codeValidationFailed))
		err = (<-got[2]).err
		require.True(t, mongo.IsDuplicateKeyError(err), "%v", err)
		require.NotErrorIs(t, err, mongostore.ErrExists)
		c.requireCreatedOnce("z", <-got[3])
	})
}

func TestBatchedInsertsResolveLostMessage(t *testing.T) {
	t.Parallel()
	for _, lost := range []string{"request", "reply"} {
		t.Run(lost, func(t *testing.T) {
			onBothTopologies(t, func(t *testing.T, server *mongotest.Server) {
				c := newBatchFixture(t, server, "insert", noTimeouts)
				c.create("exists")
				exists := c.startCommit(t.Context(), newNoted("exists", ""), oneEvent, 1)
				var got []<-chan commitReturn
				for i := range 3 {
					got = append(got, c.startCommit(t.Context(), newNoted(fmt.Sprint("o-", i), ""), oneEvent, i+2))
				}
				setHook := map[string]func(mongotest.Hook){"request": c.proxy.OnRequest, "reply": c.proxy.OnReply}[lost]
				setHook(func(m *mongotest.Message) mongotest.Action {
					if m.Command == "insert" && m.N == 2 {
						return mongotest.Cut
					}
					return mongotest.Pass
				})
				close(c.held)
				for i, one := range got {
					c.requireCreatedOnce(fmt.Sprint("o-", i), <-one)
				}
				require.ErrorIs(t, (<-exists).err, mongostore.ErrExists)
				require.Equal(t, 1, c.proxy.Requests().Cut+c.proxy.Replies().Cut)
			})
		})
	}
}

// The batch uses the first caller's context, but not its cancellation. That caller must not resend while the
// batch is in flight, or the batch could recreate the execution after its deletion.
func TestCancelledCommitWaitsForItsBatchedInsert(t *testing.T) {
	onBothTopologies(t, func(t *testing.T, server *mongotest.Server) {
		c := newBatchFixture(t, server, "insert", noTimeouts)
		ctx, cancel := context.WithCancel(t.Context())
		cancelled := c.startCommit(ctx, newNoted("cancelled", ""), oneEvent, 1)
		other := c.startCommit(t.Context(), newNoted("other", ""), oneEvent, 2)
		reached, release := holdSharedCommand(c.proxy.OnRequest, "insert")
		close(c.held)
		<-reached
		reads := c.proxy.Seen("find")
		cancel()
		require.Eventually(t, func() bool { return c.proxy.Seen("find") >= reads+2 }, mongotest.Timeout, time.Millisecond)
		require.Equal(t, 2, c.proxy.Seen("insert"), "the commit only reads while its batch is in flight")
		release()
		c.requireCreatedOnce("cancelled", <-cancelled)
		c.requireCreatedOnce("other", <-other)
	})
}

// insertInTransaction locks an ID by creating its execution in a transaction, which abort ends.
func (c *batchFixture) insertInTransaction(id string) (abort func()) {
	c.t.Helper()
	session, err := c.executions.Database().Client().StartSession()
	require.NoError(c.t, err)
	require.NoError(c.t, session.StartTransaction())
	_, err = c.direct.Commit(mongo.NewSessionContext(c.t.Context(), session), newNoted(id, ""), mongostore.Changes{})
	require.NoError(c.t, err)
	return func() { session.EndSession(c.t.Context()) }
}

// A transaction that has inserted one of the IDs blocks the batch, until the store interrupts it. That loses the
// results of the documents before the locked one, which must not be inserted a second time.
func TestBlockedInsertsAreInterrupted(t *testing.T) {
	t.Parallel()
	c := newBatchFixture(t, mongotest.ReplicaSet(t), "insert", batch.Config{SlotTimeout: time.Hour, MinBatchTimeout: 10 * time.Millisecond})
	abort := c.insertInTransaction("locked")
	c.create("exists")
	got := map[string]<-chan commitReturn{}
	for i, id := range []string{"before", "exists", "deleted", "locked", "after"} {
		got[id] = c.startCommit(t.Context(), newNoted(id, ""), oneEvent, i+1)
	}
	deleted := make(chan struct{})
	c.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "killSessions" && m.N > 1 { // the first only checks that the server has the command
			return mongotest.Hold(deleted)
		}
		return mongotest.Pass
	})
	close(c.held)
	require.Eventually(t, func() bool { return c.direct.Delete(t.Context(), "deleted", 1) == nil }, mongotest.Timeout, time.Millisecond)
	close(deleted)

	c.requireCreatedOnce("before", <-got["before"])
	require.ErrorIs(t, (<-got["exists"]).err, mongostore.ErrExists)
	require.ErrorIs(t, (<-got["deleted"]).err, mongostore.ErrUnknownOutcome)
	c.requireCreatedOnce("after", <-got["after"])
	require.NoError(t, c.direct.Delete(t.Context(), "after", 1))
	require.Empty(t, got["locked"], "the lock is still held")
	abort()
	c.requireCreatedOnce("locked", <-got["locked"])
	require.NoError(t, c.store.Close(t.Context()))
	for _, id := range []string{"deleted", "after"} {
		require.ErrorIs(t, c.direct.Load(t.Context(), id, &notedExecution{}), mongostore.ErrNotFound, "%s is not recreated", id)
	}
}

// A batch that was never sent is a plain failure for each of its commits.
func TestUnsentBatchIsNotAnUnknownOutcome(t *testing.T) {
	t.Parallel()
	c := newBatchFixture(t, mongotest.Standalone(t), "insert", noTimeouts)
	close(c.held)
	require.NoError(t, (<-c.first).err)
	unsent := unsentInserts{started: make(chan struct{}, 2), release: make(chan struct{})}
	cfg := batch.Config{WithTimeout: context.WithCancel, MaxInFlight: 1, SlotTimeout: time.Hour, MinBatchTimeout: time.Hour}
	c.admin.SetInsertBatcher(batch.New(unsent, cfg))
	blocking := c.startCommit(t.Context(), newNoted("blocking", ""), mongostore.Changes{}, 0)
	<-unsent.started
	ctx, cancel := context.WithCancel(t.Context())
	a, b := c.startCommit(ctx, newNoted("a", ""), mongostore.Changes{}, 1), c.startCommit(ctx, newNoted("b", ""), mongostore.Changes{}, 2)
	unsent.release <- struct{}{}
	<-blocking
	<-unsent.started
	cancel()
	require.Eventually(t, func() bool { return c.proxy.Seen("find") > 0 }, mongotest.Timeout, time.Millisecond)
	close(unsent.release)
	for _, got := range []commitReturn{<-a, <-b} {
		require.ErrorIs(t, got.err, mongox.ErrNotSent)
		require.NotErrorIs(t, got.err, mongostore.ErrUnknownOutcome)
	}
}

// unsentInserts is a batch.Sender that waits for a server until it is released, and then gives up.
type unsentInserts struct{ started, release chan struct{} }

func (u unsentInserts) SendOne(context.Context, bson.Raw) (bool, error) {
	select {
	case <-u.release: // closed
	default:
		u.started <- struct{}{}
		<-u.release
	}
	return false, mongox.ErrNotSent
}

func (u unsentInserts) Probe(context.Context, bson.Raw) error { return mongox.ErrNotSent }

func (u unsentInserts) SendBatch(ctx context.Context, docs []bson.Raw, _ time.Duration) []batch.Result[bool] {
	_, err := u.SendOne(ctx, nil)
	return slices.Repeat([]batch.Result[bool]{{SendAlone: true, Err: err}}, len(docs))
}

// A transaction that deletes a document which the batch has already inserted must not look like the blocking one.
func TestLockOnInsertedDocumentIsNotWhereBatchStopped(t *testing.T) {
	t.Parallel()
	c := newBatchFixture(t, mongotest.ReplicaSet(t), "insert", batch.Config{SlotTimeout: time.Hour, MinBatchTimeout: 10 * time.Millisecond})
	abort := c.insertInTransaction("locked")
	done := c.startCommit(t.Context(), newNoted("done", ""), oneEvent, 1)
	locked := c.startCommit(t.Context(), newNoted("locked", ""), oneEvent, 2)
	deleting := make(chan struct{})
	var resends atomic.Int32
	c.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		switch {
		case m.Command != "insert" || m.N <= 2:
		case m.Request.Lookup("startTransaction").Type != 0:
			return mongotest.Hold(deleting)
		default:
			resends.Add(1)
		}
		return mongotest.Pass
	})
	close(c.held)
	isStored := func() bool { return c.direct.Load(t.Context(), "done", &notedExecution{}) == nil }
	require.Eventually(t, isStored, mongotest.Timeout, time.Millisecond)
	session, err := c.executions.Database().Client().StartSession()
	require.NoError(t, err)
	defer session.EndSession(t.Context())
	require.NoError(t, session.StartTransaction())
	_, err = c.executions.DeleteOne(mongo.NewSessionContext(t.Context(), session), rawbson.Op("_id", "done"))
	require.NoError(t, err)
	close(deleting)
	require.Eventually(t, func() bool { return resends.Load() > 0 }, mongotest.Timeout, time.Millisecond)
	require.NoError(t, session.CommitTransaction(t.Context()))
	abort()

	c.requireCreatedOnce("locked", <-locked)
	if err := (<-done).err; err != nil { // the commit may look for its document before or after the deletion
		require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
	}
	require.ErrorIs(t, c.direct.Load(t.Context(), "done", &notedExecution{}), mongostore.ErrNotFound, "the deleted execution is not recreated")
}

// The execution that caused a conflict can be deleted while the batch is in flight, so that the insert succeeds.
func TestConflictBeforeUnansweredInsertIsNotFinal(t *testing.T) {
	t.Parallel()
	c := newBatchFixture(t, mongotest.Standalone(t), "insert", noTimeouts)
	c.create("o")
	ctx, cancel := context.WithCancel(t.Context())
	got, other := c.startCommit(ctx, newNoted("o", ""), oneEvent, 1), c.startCommit(t.Context(), newNoted("other", ""), oneEvent, 2)
	reached, release := holdSharedCommand(c.proxy.OnRequest, "insert")
	close(c.held)
	<-reached
	var read atomic.Bool
	c.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "find" && m.Request.Lookup("find").StringValue() == "executions" {
			read.Store(true)
		}
		if m.Command == "insert" && m.N == 2 {
			return mongotest.Cut
		}
		return mongotest.Pass
	})
	cancel()
	require.Eventually(t, read.Load, mongotest.Timeout, time.Millisecond)
	require.NoError(t, c.direct.Delete(t.Context(), "o", 1))
	release()
	err := (<-got).err
	require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
	require.NotErrorIs(t, err, mongostore.ErrConflict)
	c.requireCreatedOnce("other", <-other)
}

// The request to kill the blocked insert's session can arrive at any later time, so nothing else may use that session.
func TestInterruptedSessionIsNeverReused(t *testing.T) {
	t.Parallel()
	c := newBatchFixture(t, mongotest.ReplicaSet(t), "insert", batch.Config{SlotTimeout: time.Hour, MinBatchTimeout: 10 * time.Millisecond})
	abort := c.insertInTransaction("locked")
	locked := c.startCommit(t.Context(), newNoted("locked", ""), oneEvent, 1)
	after := c.startCommit(t.Context(), newNoted("after", ""), oneEvent, 2)
	targets := make(chan bson.Raw, 1000)
	c.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command != "killSessions" || c.proxy.Seen("insert") < 2 {
			return mongotest.Pass
		}
		targets <- m.Request.Lookup("killSessions", "0").Document()
		return mongotest.Cut
	})
	close(c.held)
	target := <-targets
	abort()
	require.NoError(t, (<-locked).err)
	require.NoError(t, (<-after).err)
	require.NoError(t, c.store.Close(t.Context()))

	for range 20 { // more than the driver has pooled
		session, err := c.admin.Database().Client().StartSession()
		require.NoError(t, err)
		t.Cleanup(func() { session.EndSession(context.Background()) })
		require.NotEqual(t, target, session.ID())
	}
}

// A strict Stable API client cannot send killSessions, like any client of Atlas's free and Flex tiers.
func TestLockedIDDelaysNoOtherFirstCommitWithoutKillSessions(t *testing.T) {
	t.Parallel()
	strict := options.Client().SetServerAPIOptions(options.ServerAPI(options.ServerAPIVersion1).SetStrict(true))
	c := newBatchFixture(t, mongotest.ReplicaSet(t), "insert", noTimeouts, strict)
	abort := sync.OnceFunc(c.insertInTransaction("locked"))
	defer abort()
	locked := c.startCommit(t.Context(), newNoted("locked", ""), mongostore.Changes{}, 1)
	var others []<-chan commitReturn
	for i := range 40 {
		others = append(others, c.startCommit(t.Context(), newNoted(fmt.Sprint("o-", i), ""), mongostore.Changes{}, i+2))
	}
	close(c.held)
	limit := time.After(30 * time.Second) // the server ends the transaction after a minute
	for _, other := range others {
		select {
		case got := <-other:
			require.NoError(t, got.err)
		case <-limit:
			require.FailNow(t, "an unrelated commit waits for the transaction")
		}
	}
	require.Empty(t, locked)

	before := c.proxy.Seen("insert")
	var later sync.WaitGroup
	for i := range 20 {
		later.Go(func() {
			_, err := c.store.Commit(t.Context(), newNoted(fmt.Sprint("later-", i), ""), mongostore.Changes{})
			assert.NoError(t, err)
		})
	}
	later.Wait()
	require.GreaterOrEqual(t, c.proxy.Seen("insert")-before, 20, "later commits are not batched")
	require.Equal(t, 1, c.proxy.Seen("killSessions"))
	abort()
	require.NoError(t, (<-locked).err)
}
