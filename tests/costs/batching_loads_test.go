package costs_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

type loadReturn struct {
	run  *notedExecution
	seen bool
	err  error
}

// startLoad starts a LoadForEvent, or a Load if eventID is empty.
func (c *batchFixture) startLoad(ctx context.Context, id, eventID string, waiting int) <-chan loadReturn {
	c.t.Helper()
	return startCall(c, waiting, func() loadReturn {
		got := loadReturn{run: &notedExecution{}}
		if eventID == "" {
			got.err = c.store.Load(ctx, id, got.run)
		} else {
			got.seen, got.err = c.store.LoadForEvent(ctx, id, eventID, got.run)
		}
		return got
	})
}

// createNoted creates an execution, with one commit for each processed event ID.
func (c *batchFixture) createNoted(id, note string, processed ...string) *notedExecution {
	c.t.Helper()
	run := newNoted(id, note)
	for _, eventID := range append([]string{""}, processed...) {
		_, err := c.direct.Commit(c.t.Context(), run, mongostore.Changes{Processed: eventID})
		require.NoError(c.t, err)
	}
	return run
}

func TestQueuedLoadsShareOneCommand(t *testing.T) {
	onBothTopologies(t, func(t *testing.T, server *mongotest.Server) {
		c := newBatchFixture(t, server, "find", noTimeouts)
		for id, processed := range map[string][]string{"a": nil, "$b": {"$e"}, "c": {"e1", "e2"}, "d": {"e1"}, "damaged": nil, "no list": nil} {
			c.createNoted(id, id, processed...)
		}
		_, err := c.executions.UpdateByID(t.Context(), "damaged", rawbson.Op("$set", rawbson.Op("version", "x")))
		require.NoError(t, err)
		_, err = c.executions.UpdateByID(t.Context(), "no list", rawbson.Op("$set", rawbson.Op("processed", "e1")))
		require.NoError(t, err)
		require.NoError(t, c.direct.AppendTrace(t.Context(), "traced", bson.D{{Key: "a", Value: 1}}))
		loads := []struct {
			id, eventID string
			seen        bool
			err         error
		}{
			{id: "a"}, {id: "a"}, {id: "a", eventID: "e1"}, {id: "$b", eventID: "$e", seen: true}, {id: "c"}, {id: "c", eventID: "e1", seen: true},
			{id: "c", eventID: "e2", seen: true}, {id: "d", eventID: "e2"}, {id: "no list", eventID: "e1"},
			{id: "missing", err: mongostore.ErrNotFound}, {id: "missing", eventID: "e1", err: mongostore.ErrNotFound},
			{id: "traced", err: mongostore.ErrNotFound}, {id: "damaged", err: mongostore.ErrDamaged},
		}
		var started []<-chan loadReturn
		for i, l := range loads {
			started = append(started, c.startLoad(t.Context(), l.id, l.eventID, i+1))
		}
		close(c.held)
		for i, want := range loads {
			got := <-started[i]
			require.ErrorIs(t, got.err, want.err, "%+v", want)
			require.Equal(t, want.seen, got.seen, "%+v", want)
			if want.err == nil {
				require.Equal(t, want.id, got.run.Note)
			}
		}
		require.Equal(t, 1+1, c.proxy.Seen("find"), "shared event IDs cost no extra read")
	})
}

func TestLoadSeesCommitAcknowledgedDuringAnotherRead(t *testing.T) {
	onBothTopologies(t, func(t *testing.T, server *mongotest.Server) {
		c := newBatchFixture(t, server, "find", noTimeouts)
		run := c.createNoted("o", "old")
		early := c.startLoad(t.Context(), "o", "", 1)
		reached, release := holdSharedCommand(c.proxy.OnReply, "find")
		close(c.held)
		<-reached
		run.Note = "new"
		_, err := c.store.Commit(t.Context(), run, mongostore.Changes{})
		require.NoError(t, err)
		late := c.startLoad(t.Context(), "o", "", 1)
		release()
		require.Equal(t, "old", (<-early).run.Note)
		require.Equal(t, "new", (<-late).run.Note)
	})
}

func TestLoadInSessionIsNotBatched(t *testing.T) {
	t.Parallel()
	c := newBatchFixture(t, mongotest.ReplicaSet(t), "find", noTimeouts)
	defer close(c.held)
	session, err := c.admin.Database().Client().StartSession()
	require.NoError(t, err)
	defer session.EndSession(t.Context())
	require.NoError(t, session.StartTransaction())
	ctx := mongo.NewSessionContext(t.Context(), session)
	_, err = c.store.Commit(ctx, newNoted("o", "uncommitted"), mongostore.Changes{})
	require.NoError(t, err)
	require.Equal(t, "uncommitted", (<-c.startLoad(ctx, "o", "", 0)).run.Note)
}

func TestBatchedLoadSurvivesOtherCallersAndLostReplies(t *testing.T) {
	t.Parallel()
	for name, disturb := range map[string]func(c *batchFixture, release func()){
		"the reply arrives":    func(_ *batchFixture, release func()) { release() },
		"the connection drops": func(c *batchFixture, _ func()) { c.proxy.CutAll() },
		"the reply is overdue": func(c *batchFixture, _ func()) {
			(<-c.timers).Reset(0)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newBatchFixture(t, mongotest.Standalone(t), "find", noTimeouts)
			c.createNoted("o", "stored")
			inFlight, cancelInFlight := context.WithCancel(t.Context())
			queued, cancelQueued := context.WithCancel(t.Context())
			first, other, last := c.startLoad(inFlight, "o", "", 1), c.startLoad(t.Context(), "o", "", 2), c.startLoad(queued, "o", "", 3)
			cancelQueued()
			require.EqualError(t, (<-last).err, `mongostore: load "o": context canceled`)
			reached, release := holdSharedCommand(c.proxy.OnReply, "find")
			close(c.held)
			<-reached
			cancelInFlight()
			require.EqualError(t, (<-first).err, `mongostore: load "o": context canceled`)
			disturb(c, release)
			got := <-other
			require.NoError(t, got.err)
			require.Equal(t, "stored", got.run.Note)
		})
	}
}

// One reply holds at most 16 MiB. An execution that does not fit must not be reported as missing.
func TestBatchedLoadsOfLargeExecutions(t *testing.T) {
	t.Parallel()
	c := newBatchFixture(t, mongotest.Standalone(t), "find", noTimeouts)
	const size = 6 << 20
	var started []<-chan loadReturn
	for i := range 3 {
		started = append(started, c.startLoad(t.Context(), c.createNoted(fmt.Sprint("o-", i), strings.Repeat("x", size)).ID, "", i+1))
	}
	missing := c.startLoad(t.Context(), "missing", "", 4)
	close(c.held)
	for _, one := range started {
		got := <-one
		require.NoError(t, got.err)
		require.Len(t, got.run.Note, size)
	}
	require.ErrorIs(t, (<-missing).err, mongostore.ErrNotFound)
	require.Zero(t, c.proxy.Seen("getMore"))
}

func TestBatchedLoadExaminesOnlyItsDocuments(t *testing.T) {
	t.Parallel()
	c := newBatchFixture(t, mongotest.Standalone(t), "find", noTimeouts)
	others := make([]bson.D, 500)
	for i := range others {
		others[i] = rawbson.Op("_id", fmt.Sprint("o-", i))
	}
	_, err := c.executions.InsertMany(t.Context(), others)
	require.NoError(t, err)
	a, b := c.startLoad(t.Context(), "o-1", "e", 1), c.startLoad(t.Context(), "o-499", "", 2)
	sent := make(chan bson.Raw, 1)
	c.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action { sent <- m.Request; return mongotest.Pass })
	close(c.held)
	_, _ = <-a, <-b
	find, request := bson.D{}, <-sent
	for _, field := range []string{"find", "filter", "projection", "hint"} {
		find = append(find, bson.E{Key: field, Value: request.Lookup(field)})
	}
	explain := bson.D{{Key: "explain", Value: find}, {Key: "verbosity", Value: "executionStats"}}
	plan, err := c.executions.Database().RunCommand(t.Context(), explain).Raw()
	require.NoError(t, err)
	require.EqualValues(t, 2, plan.Lookup("executionStats", "totalDocsExamined").AsInt64())
	require.LessOrEqual(t, plan.Lookup("executionStats", "totalKeysExamined").AsInt64(), int64(4))
}
