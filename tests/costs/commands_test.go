package costs_test

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestCommandsSent calls every method and checks the names of the commands that it sends. Sequence numbers
// are reserved ahead on a standalone server, and allocated per commit on a replica set.
func TestCommandsSent(t *testing.T) {
	t.Parallel()
	t.Run("Standalone", func(t *testing.T) {
		t.Parallel()
		checkCommandsSent(t, mongotest.Standalone(t), []string{"find", "update"}, "find")
	})
	t.Run("ReplicaSet", func(t *testing.T) {
		t.Parallel()
		checkCommandsSent(t, mongotest.ReplicaSet(t), []string{"find"}, "findAndModify", "findAndModify")
	})
}

// checkCommandsSent checks the commands of every method. sweep lists those expected of a query for pending
// entries, and allocation those that allocate the sequence numbers of events and spawns.
func checkCommandsSent(t *testing.T, server *mongotest.Server, sweep []string, allocation ...string) {
	_, database := server.Database(t)
	var sent mongotest.Commands
	client := server.Client(t, options.Client().SetMonitor(sent.Monitor()))
	store := newRecordedStore(t, server, database, mongostore.Config{}, &sent)
	blocks := newStore(t, client, database, mongostore.Config{SeqBlock: 100})
	ctx := t.Context()

	emits := []mongostore.Emit{{Event: 1}, {Event: 2}}
	spawns := []mongostore.Spawn{{ChildID: "c"}}
	rest := mongostore.Changes{Processed: "e", Trace: bson.D{{Key: "a", Value: 1}},
		Timers: []mongostore.TimerOp{{Path: "a", FireAt: someTime}, {Path: "b", Cancel: true}}}

	expectCommands := func(name string, do func() error, want ...string) {
		t.Helper()
		sent.Reset()
		require.NoError(t, do(), name)
		require.ElementsMatch(t, want, sent.Names(), name)
	}
	commit := func(s *mongostore.Store, o *order, ch mongostore.Changes) func() error {
		return func() error { _, err := s.Commit(ctx, o, ch); return err }
	}
	with := func(e []mongostore.Emit, s []mongostore.Spawn) mongostore.Changes {
		ch := rest
		ch.Emits, ch.Spawns = e, s
		return ch
	}

	for range 2 { // after two commits without a competing writer, the store reserves sequence numbers
		_, err := store.Commit(ctx, loadedOrder(t, store, "numbers"), with(emits, spawns))
		require.NoError(t, err)
		rest.Processed += "-"
	}
	for name, o := range map[string]*order{"a first commit": newOrder("first"), "a later commit": loadedOrder(t, store, "later")} {
		write := "update"
		if o.Version == 0 {
			write = "insert"
		}
		expectCommands(name+" without emits and spawns", commit(store, o, rest), write)
		rest.Processed += "+"
		*o = *loadedOrder(t, store, o.ID)
	}
	o := loadedOrder(t, store, "o")
	expectCommands("a commit with emits", commit(store, o, with(emits, nil)), allocation[0], "update")
	rest.Processed = "e2"
	expectCommands("a commit with emits and spawns", commit(store, o, with(emits, spawns)), append(allocation, "update")...)
	expectCommands("a first commit with emits and spawns", commit(store, newOrder("both"), with(emits, spawns)), append(allocation, "insert")...)

	b := loadedOrder(t, blocks, "b")
	expectCommands("a commit that allocates a block", commit(blocks, b, mongostore.Changes{Emits: emits, Spawns: spawns}), "findAndModify", "findAndModify", "update")
	expectCommands("a commit within the block", commit(blocks, b, mongostore.Changes{Emits: emits, Spawns: spawns}), "update")
	expectCommands("a first commit within the block", commit(blocks, newOrder("b2"), mongostore.Changes{Emits: emits, Spawns: spawns}), "insert")

	stale := loadedOrder(t, store, "o")
	require.NoError(t, commit(store, o, mongostore.Changes{})())
	sent.Reset()
	_, err := store.Commit(ctx, stale, mongostore.Changes{})
	require.ErrorIs(t, err, mongostore.ErrConflict)
	require.Equal(t, []string{"update", "find"}, sent.Names(), "a conflict should cost one extra command")

	again := loadedOrder(t, store, "o")
	sent.Reset()
	res, err := store.Commit(ctx, again, mongostore.Changes{Processed: "e2"})
	require.NoError(t, err)
	require.True(t, res.Deduplicated)
	require.Equal(t, []string{"update", "find", "find", "update"}, sent.Names(), "a duplicate event is loaded again, and confirmed as durable")

	expectCommands("Load", func() error { return store.Load(ctx, "o", &order{}) }, "find")
	expectCommands("LoadForEvent", func() error { _, err := store.LoadForEvent(ctx, "o", "new", &order{}); return err }, "find")
	expectCommands("LoadForEvent of a processed event", func() error { _, err := store.LoadForEvent(ctx, "o", "e2", &order{}); return err }, "find", "update")
	expectCommands("IsProcessed", func() error { _, err := store.IsProcessed(ctx, "o", "e"); return err }, "find")
	expectCommands("AppendTrace", func() error { return store.AppendTrace(ctx, "o", bson.D{{Key: "a", Value: 1}}) }, "update")
	expectCommands("AppendTrace of a new execution", func() error { return store.AppendTrace(ctx, "new", bson.D{{Key: "a", Value: 1}}) }, "update")
	expectCommands("ReadTrace", func() error { var steps []bson.M; return store.ReadTrace(ctx, "o", &steps) }, "find")
	expectCommands("Inspect", func() error { _, err := store.Inspect(ctx, "o"); return err }, "find")
	expectCommands("PendingOutbox", func() error { _, err := store.PendingOutbox(ctx, 0); return err }, sweep...)
	expectCommands("PendingSpawns", func() error { _, err := store.PendingSpawns(ctx, 0); return err }, sweep...)
	expectCommands("DueTimers", func() error { _, err := store.DueTimers(ctx, someTime, 0); return err }, sweep...)
	expectCommands("List", func() error { _, err := store.List(ctx, mongostore.ListOptions{}); return err }, "find")
	entries, err := store.PendingOutbox(ctx, 2)
	require.NoError(t, err)
	expectCommands("AckOutbox", func() error { return store.AckOutbox(ctx, entries...) }, "update")

	var leases []*mongostore.Lease
	expectCommands("Claim", func() (err error) { leases, err = store.Claim(ctx, mongostore.ClaimOptions{}); return err }, "find", "update")
	require.NotEmpty(t, leases)
	l := leases[0]
	consumes := mongostore.Changes{Emits: emits}
	for _, e := range leases[1].Outbox {
		consumes.Acks = append(consumes.Acks, e)
	}
	expectCommands("a commit that consumes all events and emits", commit(blocks, loadedOrder(t, store, leases[1].ExecutionID), consumes), "update")
	expectCommands("Extend", func() error { return store.Extend(ctx, l, time.Hour) }, "update")
	expectCommands("Bury", func() error { return store.Bury(ctx, l.Outbox[0], nil) }, "update")
	expectCommands("Requeue", func() error { _, err := store.Requeue(ctx, l.Outbox[0]); return err }, "update")
	expectCommands("Discard", func() error { _, err := store.Discard(ctx, l.Outbox[0]); return err }, "update")
	expectCommands("DeadLetters", func() error { _, err := store.DeadLetters(ctx, mongostore.DeadLetterOptions{}); return err }, "find")
	expectCommands("Stuck", func() error { _, err := store.Stuck(ctx, mongostore.StuckOptions{}); return err }, "find")
	expectCommands("Complete", func() error { return store.Complete(ctx, l) }, "update")
	for _, l := range leases[1:] {
		expectCommands("Release", func() error { return store.Release(ctx, l) }, "update")
	}
	expectCommands("Pause", func() error { _, err := store.Pause(ctx, "o"); return err }, "update")
	expectCommands("RetryNow that changes nothing", func() error { _, err := store.RetryNow(ctx, "o"); return err }, "update", "find")
	expectCommands("Resume", func() error { _, err := store.Resume(ctx, "o"); return err }, "update")
	sent.Reset()
	require.NoError(t, store.Setup(ctx), "again")
	names := slices.DeleteFunc(sent.Names(), func(name string) bool { return name == "listCollections" }) // Setup sends listCollections twice on MongoDB 6
	require.ElementsMatch(t, []string{"create", "create", "listIndexes", "findAndModify", "update"}, names)
	expectCommands("Stats", func() error { _, err := store.Stats(ctx); return err }, "aggregate", "aggregate")
	purge := func() error {
		_, err := store.Purge(ctx, mongostore.PurgeOptions{FinishedBefore: time.Now().Add(time.Hour)})
		return err
	}
	expectCommands("Purge of a document that AppendTrace created", purge, "find", "delete", "delete", "find")
	expectCommands("Purge of nothing", purge, "find", "find")
	done := newOrder("done")
	done.Status = "DONE"
	done.ParentID = "deleted"
	require.NoError(t, commit(store, done, mongostore.Changes{})())
	expectCommands("Purge of a child", purge, "find", "find", "delete", "delete", "find")
	kept := newOrder("kept")
	kept.Status, kept.ParentID = "DONE", "o"
	require.NoError(t, commit(store, kept, mongostore.Changes{})())
	expectCommands("Purge that keeps a child", func() error {
		_, err := store.Purge(ctx, mongostore.PurgeOptions{FinishedBefore: time.Now().Add(time.Hour)})
		return err
	}, "find", "find", "find")
}

// A value that was not loaded from the store has no cached document state, which costs one extra round trip.
func TestCommandsSentForUnloadedValue(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	var sent mongotest.Commands
	store := newStore(t, server.Client(t, options.Client().SetMonitor(sent.Monitor())), database, mongostore.Config{})
	o := loadedOrder(t, store, "o")
	decoded := &order{Header: mongostore.Header{ID: "o", DefinitionID: "order", Status: "NEW", Version: o.Version}}

	sent.Reset()
	_, err := store.Commit(t.Context(), decoded, mongostore.Changes{})
	require.NoError(t, err)
	require.Equal(t, []string{"find", "update"}, sent.Names(), "the commit must read the stored snapshot first")

	decoded = &order{Header: mongostore.Header{ID: "o", DefinitionID: "order", Status: "NEW", Version: decoded.Version}}
	sent.Reset()
	_, err = store.Commit(t.Context(), decoded, mongostore.Changes{Trace: bson.D{{Key: "a", Value: 1}}})
	require.NoError(t, err)
	require.Equal(t, []string{"find", "update"}, sent.Names())
}
