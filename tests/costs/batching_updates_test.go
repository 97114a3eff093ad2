package costs_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/batch"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// timeOutSharedCommand waits until the shared command is in flight, makes it overdue,
// and returns when the commit of id has read its document.
func (c *batchFixture) timeOutSharedCommand(id string) {
	c.t.Helper()
	require.NoError(c.t, (<-c.first).err)
	require.Eventually(c.t, func() bool { return c.admin.QueuedCalls() == 0 }, mongotest.Timeout, time.Millisecond)
	var read atomic.Bool
	c.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "find" && bytes.Contains(m.Request, []byte(id)) {
			read.Store(true)
		}
		return mongotest.Pass
	})
	(<-c.timers).Reset(0)
	require.Eventually(c.t, read.Load, mongotest.Timeout, time.Millisecond)
}

// Each commit in a shared command gets its own result.
func TestQueuedCommitsShareOneCommand(t *testing.T) {
	onBothTopologies(t, func(t *testing.T, server *mongotest.Server) {
		c := newBatchFixture(t, server, "update", noTimeouts)
		spawn := mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: "c"}}}
		stale, gone, null, damaged := c.create("stale"), c.create("gone"), c.create("null"), c.create("damaged")
		ahead := *stale
		_, err := c.direct.Commit(t.Context(), &ahead, mongostore.Changes{})
		require.NoError(t, err)
		require.NoError(t, c.direct.Delete(t.Context(), "gone", 1))
		for id, container := range map[string]any{"null": nil, "damaged": 5} {
			_, err = c.executions.UpdateByID(t.Context(), id, rawbson.Op("$set", rawbson.Op("spawns", container)))
			require.NoError(t, err)
		}
		waiting := map[string]<-chan commitReturn{}
		for i, one := range []struct {
			run *plainExecution
			ch  mongostore.Changes
		}{
			{c.create("a"), mongostore.Changes{}}, {stale, mongostore.Changes{}}, {gone, mongostore.Changes{}},
			{c.create("seen"), mongostore.Changes{Processed: "before"}}, {null, spawn}, {damaged, spawn}, {c.create("z"), spawn},
		} {
			waiting[one.run.ID] = c.startCommit(t.Context(), one.run, one.ch, i+1)
		}
		before := c.proxy.Seen("update")
		close(c.held)

		require.NoError(t, (<-c.first).err)
		for _, id := range []string{"a", "seen", "null", "z"} {
			got := <-waiting[id]
			require.NoError(t, got.err, id)
			require.Equal(t, id == "seen", got.res.Version == 1, id)
			require.Equal(t, id == "seen", got.res.Deduplicated, id)
		}
		var conflict *mongostore.ConflictError
		require.ErrorAs(t, (<-waiting["stale"]).err, &conflict)
		require.Equal(t, mongostore.ConflictError{ExecutionID: "stale", Expected: 1, Actual: 2}, *conflict)
		require.ErrorIs(t, (<-waiting["gone"]).err, mongostore.ErrNotFound)
		require.ErrorIs(t, (<-waiting["damaged"]).err, mongostore.ErrDamaged)
		n, err := c.executions.CountDocuments(t.Context(), bson.D{{Key: "_id", Value: "gone"}})
		require.NoError(t, err)
		require.Zero(t, n, "a deleted execution is not recreated")
		// Expect one shared update, a resend of "seen", both rejected updates sent alone, and the repair and
		// resend of "null".
		require.Equal(t, 1+1+2+2, c.proxy.Seen("update")-before)
	})
}

func TestGroupCommitResolvesLostReply(t *testing.T) {
	onBothTopologies(t, func(t *testing.T, server *mongotest.Server) {
		c := newBatchFixture(t, server, "update", noTimeouts)
		var all []<-chan commitReturn
		for i := range 5 {
			all = append(all, c.startCommit(t.Context(), c.create(fmt.Sprint("o-", i)), mongostore.Changes{Emits: []mongostore.Emit{{}}}, i+1))
		}
		c.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if updates, _ := m.Request.Lookup("updates").ArrayOK(); m.Command == "update" && len(updates) > 0 {
				if values, _ := updates.Values(); len(values) > 1 {
					return mongotest.Cut
				}
			}
			return mongotest.Pass
		})
		close(c.held)
		for i, one := range all {
			got := <-one
			require.NoError(t, got.err)
			in, err := c.direct.Inspect(t.Context(), fmt.Sprint("o-", i))
			require.NoError(t, err)
			require.EqualValues(t, 2, in.Summary.Version)
			require.Len(t, in.Outbox, 1)
			require.Equal(t, got.res.OutboxSeqs[0], in.Outbox[0].Seq)
		}
		require.Equal(t, 1, c.proxy.Replies().Cut)
	})
}

// During a failover, others may change an execution before its committer reconnects. Only the server's record of the
// retryable write then proves that the commit was applied, so a shared command must stay retryable.
func TestRetryOfSharedUpdateConfirmsOverwrittenCommits(t *testing.T) {
	t.Parallel()
	c := newBatchFixture(t, mongotest.ReplicaSet(t), "update", noTimeouts, options.Client().SetRetryWrites(true))
	overwritten := c.startCommit(t.Context(), c.create("overwritten"), mongostore.Changes{}, 1)
	deleted := c.startCommit(t.Context(), c.create("deleted"), mongostore.Changes{}, 2)
	applied, loseReply := make(chan bson.Raw, 1), make(chan struct{})
	c.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if m.Command != "update" || m.N != 2 {
			return mongotest.Pass
		}
		applied <- m.Request
		select {
		case <-loseReply:
		case <-t.Context().Done():
		}
		return mongotest.Cut
	})
	close(c.held)
	require.False(t, (<-applied).Lookup("updates", "1", "hint", "_id").IsZero(), "the updates have no hint")
	c.overwriteCommitID("overwritten")
	require.NoError(t, c.direct.Delete(t.Context(), "deleted", 2))
	close(loseReply)
	require.NoError(t, errors.Join((<-overwritten).err, (<-deleted).err))
}

// The server applies a shared command, its reply is lost, and the server rejects the driver's retry.
func TestRejectedRetryOfSharedUpdateIsNotAConflict(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server for its fail point")
	server := mongotest.Start(t, mongotest.Options{ReplicaSet: true}).Node(0).Server()
	c := newBatchFixture(t, server, "update", noTimeouts, options.Client().SetRetryWrites(true).SetAppName("retrying"))
	const overQuota = 8000
	stale := c.create("stale")
	_, err := c.direct.Commit(t.Context(), c.load("stale"), mongostore.Changes{})
	require.NoError(t, err)
	results := map[string]<-chan commitReturn{}
	for i, run := range []*plainExecution{c.create("applied"), c.create("overwritten"), c.create("deleted"), stale} {
		results[run.ID] = c.startCommit(t.Context(), run, mongostore.Changes{}, i+1)
	}
	applied, loseReply := make(chan struct{}), make(chan struct{})
	var batchWasRejected atomic.Bool
	c.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if code, _ := m.Reply.Lookup("code").AsInt64OK(); code == overQuota && bytes.Contains(m.Request, []byte("$setOnInsert")) {
			batchWasRejected.Store(true)
		}
		if m.Command != "update" || m.N != 2 {
			return mongotest.Pass
		}
		close(applied)
		select {
		case <-loseReply:
		case <-t.Context().Done():
		}
		return mongotest.Cut
	})
	close(c.held)
	<-applied
	c.overwriteCommitID("overwritten")
	require.NoError(t, c.direct.Delete(t.Context(), "deleted", 2))
	mongotest.FailCommand(t, c.executions.Database().Client(), mongotest.FailPoint{
		Commands: []string{"update"}, AppName: "retrying", Times: 1, ErrorCode: overQuota, ErrorLabels: []string{},
	})
	close(loseReply)

	require.NoError(t, (<-results["applied"]).err)
	require.ErrorIs(t, (<-results["stale"]).err, mongostore.ErrConflict)
	for _, id := range []string{"overwritten", "deleted"} {
		err := (<-results[id]).err
		require.ErrorIs(t, err, mongostore.ErrUnknownOutcome, id)
		require.NotErrorIs(t, err, mongostore.ErrConflict, id)
	}
	require.True(t, batchWasRejected.Load())
}

// createLocked creates an execution that a transaction locks until unlock is called.
func (c *batchFixture) createLocked(id string) (run *plainExecution, unlock func()) {
	c.t.Helper()
	run = c.create(id)
	session, err := c.executions.Database().Client().StartSession()
	require.NoError(c.t, err)
	require.NoError(c.t, session.StartTransaction())
	_, err = c.executions.UpdateByID(mongo.NewSessionContext(c.t.Context(), session), id, rawbson.Op("$set", rawbson.Op("mine", 1)))
	require.NoError(c.t, err)
	return run, func() {
		require.NoError(c.t, session.AbortTransaction(c.t.Context()))
		session.EndSession(c.t.Context())
	}
}

// awaitApplied waits until an execution is at version 2.
func (c *batchFixture) awaitApplied(id string) *plainExecution {
	c.t.Helper()
	var run plainExecution
	isApplied := func() bool { return c.direct.Load(c.t.Context(), id, &run) == nil && run.Version == 2 }
	require.Eventually(c.t, isApplied, mongotest.Timeout, time.Millisecond)
	return &run
}

// overwriteCommitID waits for version 2, then commits until the document no longer holds that version's
// commit ID.
func (c *batchFixture) overwriteCommitID(id string) {
	c.t.Helper()
	run := c.awaitApplied(id)
	for range document.CommitSlots + 1 {
		_, err := c.direct.Commit(c.t.Context(), run, mongostore.Changes{})
		require.NoError(c.t, err)
	}
}

// A document locked by a transaction blocks the whole shared command.
func TestBlockedGroupCommitIsResentIndividually(t *testing.T) {
	t.Parallel()
	c := newBatchFixture(t, mongotest.ReplicaSet(t), "update", noTimeouts)
	locked, unlock := c.createLocked("locked")
	emit := mongostore.Changes{Emits: []mongostore.Emit{{}}}
	for id, container := range map[string]any{"o-0": nil, "damaged": 5} {
		c.create(id)
		_, err := c.executions.UpdateByID(t.Context(), id, rawbson.Op("$set", rawbson.Op("outbox", container)))
		require.NoError(t, err)
	}
	sharing := []*plainExecution{c.load("o-0"), c.create("o-1"), c.create("o-2"), c.load("damaged")}
	waits := c.startCommit(t.Context(), locked, emit, 1)
	var others []<-chan commitReturn
	for i, run := range sharing {
		others = append(others, c.startCommit(t.Context(), run, emit, 2+i))
	}
	damaged := others[3]
	close(c.held)
	c.timeOutSharedCommand("o-1")
	for _, one := range others[:3] {
		require.NoError(t, (<-one).err, "while the lock is held")
	}
	require.Empty(t, waits)
	unlock()
	err := (<-damaged).err // the late reply must not override this error
	require.ErrorIs(t, err, mongostore.ErrDamaged)
	require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
	require.NoError(t, (<-waits).err)
	require.NoError(t, c.store.Close(t.Context()))
	for _, id := range []string{"locked", "o-0", "o-1", "o-2"} {
		in, err := c.direct.Inspect(t.Context(), id)
		require.NoError(t, err)
		require.EqualValues(t, 2, in.Summary.Version, id)
		require.Len(t, in.Outbox, 1, "the commit of %s is applied once", id)
	}
}

// The late reply of a blocked command confirms a commit that the document no longer shows.
func TestLateReplyConfirmsCommit(t *testing.T) {
	t.Parallel()
	for name, meanwhile := range map[string]func(t *testing.T, c *batchFixture, id string){
		"other writers committed later": func(_ *testing.T, c *batchFixture, id string) { c.overwriteCommitID(id) },
		"it was deleted": func(t *testing.T, c *batchFixture, id string) {
			c.overwriteCommitID(id)
			require.NoError(t, c.direct.Delete(t.Context(), id, 3+document.CommitSlots))
		},
		"it was recreated": func(t *testing.T, c *batchFixture, id string) {
			c.awaitApplied(id)
			require.NoError(t, c.direct.Delete(t.Context(), id, 2))
			_, err := c.direct.Commit(t.Context(), c.create(id), mongostore.Changes{})
			require.NoError(t, err)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newBatchFixture(t, mongotest.ReplicaSet(t), "update", noTimeouts)
			locked, unlock := c.createLocked("locked")
			ours := c.startCommit(t.Context(), c.create("ours"), mongostore.Changes{}, 1)
			waits := c.startCommit(t.Context(), locked, mongostore.Changes{}, 2)
			close(c.held)
			meanwhile(t, c, "ours")
			c.timeOutSharedCommand("ours")
			unlock()
			got := <-ours
			require.NoError(t, got.err)
			require.EqualValues(t, 2, got.res.Version)
			require.NoError(t, (<-waits).err)
		})
	}
}

// The late reply of a blocked command also proves that a commit was not applied.
func TestLateReplyProvesConflict(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		meanwhile func(t *testing.T, c *batchFixture, id string)
		actual    int64
	}{
		"others have committed": {func(t *testing.T, c *batchFixture, id string) {
			run := c.load(id)
			for range document.CommitSlots + 1 {
				_, err := c.direct.Commit(t.Context(), run, mongostore.Changes{})
				require.NoError(t, err)
			}
		}, 2 + document.CommitSlots},
		"it was deleted": {func(t *testing.T, c *batchFixture, id string) {
			require.NoError(t, c.direct.Delete(t.Context(), id, 1))
		}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			group := newBatchFixture(t, mongotest.ReplicaSet(t), "update", noTimeouts)
			locked, unlock := group.createLocked("locked")
			run := group.create("ours")
			waits := group.startCommit(t.Context(), locked, mongostore.Changes{}, 1)
			ours := group.startCommit(t.Context(), run, mongostore.Changes{}, 2)
			c.meanwhile(t, group, "ours")
			close(group.held)
			group.timeOutSharedCommand("ours")
			unlock()
			want := &mongostore.ConflictError{ExecutionID: "ours", Expected: 1, Actual: c.actual}
			require.Equal(t, want, (<-ours).err)
			require.NoError(t, (<-waits).err)
			_, err := group.store.Commit(t.Context(), run, mongostore.Changes{})
			require.Equal(t, want, err, "a repeated commit conflicts too")
		})
	}
}

// An update without a commit ID in its filter could be applied twice: to the execution, and to one that was
// recreated under its ID.
func TestUpdateWithoutCommitIDIsNotGrouped(t *testing.T) {
	onBothTopologies(t, func(t *testing.T, server *mongotest.Server) {
		c := newBatchFixture(t, server, "update", noTimeouts)
		c.create("o")
		_, err := c.executions.UpdateByID(t.Context(), "o", rawbson.Op("$unset", rawbson.Op("commits", "")))
		require.NoError(t, err, "remove the commit IDs, as in a harel document")
		ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
		defer cancel()
		_, err = c.store.Commit(ctx, c.load("o"), mongostore.Changes{})
		require.NoError(t, err, "the commit does not wait for a free slot")
		close(c.held)
		require.NoError(t, (<-c.first).err)
	})
}

// A hanging commit must not block the process's later commits.
func TestSlowCommandFreesItsSlot(t *testing.T) {
	onBothTopologies(t, func(t *testing.T, server *mongotest.Server) {
		c := newBatchFixture(t, server, "update", batch.Config{SlotTimeout: time.Nanosecond, MinBatchTimeout: time.Minute})
		run := c.create("o")
		for range 3 {
			_, err := c.store.Commit(t.Context(), run, mongostore.Changes{})
			require.NoError(t, err, "while the first commit is in flight")
		}
		close(c.held)
		require.NoError(t, (<-c.first).err)
		require.Zero(t, c.admin.QueuedCalls())
	})
}

// A hanging commit must not block commits that are already queued.
func TestQueuedCommitProceedsAfterTimeout(t *testing.T) {
	onBothTopologies(t, func(t *testing.T, server *mongotest.Server) {
		c := newBatchFixture(t, server, "update", batch.Config{SlotTimeout: 200 * time.Millisecond, MinBatchTimeout: time.Hour})
		queued := c.startCommit(t.Context(), c.create("o"), mongostore.Changes{}, 0)
		require.NoError(t, (<-queued).err, "while the first commit is in flight")
		close(c.held)
		require.NoError(t, (<-c.first).err)
	})
}

func TestCloseWaitsForQueuedCommits(t *testing.T) {
	onBothTopologies(t, func(t *testing.T, server *mongotest.Server) {
		c := newBatchFixture(t, server, "update", noTimeouts)
		waits := c.startCommit(t.Context(), c.create("o"), mongostore.Changes{}, 1)
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()
		require.ErrorIs(t, c.store.Close(ctx), context.DeadlineExceeded)
		close(c.held)
		require.NoError(t, c.store.Close(t.Context()))
		require.NoError(t, (<-waits).err)
		require.NoError(t, (<-c.first).err)
	})
}

func TestCancelledQueuedCommitIsNotSent(t *testing.T) {
	onBothTopologies(t, func(t *testing.T, server *mongotest.Server) {
		c := newBatchFixture(t, server, "update", noTimeouts)
		ctx, cancel := context.WithCancel(t.Context())
		run := c.create("cancelled")
		got := c.startCommit(ctx, run, mongostore.Changes{}, 1)
		cancel()
		err := (<-got).err
		require.ErrorIs(t, err, context.Canceled)
		require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
		close(c.held)
		require.NoError(t, (<-c.first).err)
		require.NoError(t, c.store.Close(t.Context()))
		var still plainExecution
		require.NoError(t, c.direct.Load(t.Context(), "cancelled", &still))
		require.EqualValues(t, 1, still.Version)
		require.EqualValues(t, 1, run.Version)
	})
}
