package mongostore_test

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

// TestCommandsSent calls every method and compares the names of the commands that it sends.
// Numbers are taken ahead on a standalone, and one commit at a time on a replica set.
func TestCommandsSent(t *testing.T) {
	t.Parallel()
	t.Run("Standalone", func(t *testing.T) {
		t.Parallel()
		commandsSent(t, mongotest.Standalone(t), []string{"find", "update"}, "find")
	})
	t.Run("ReplicaSet", func(t *testing.T) {
		t.Parallel()
		commandsSent(t, mongotest.ReplicaSet(t), []string{"find"}, "findAndModify", "findAndModify")
	})
}

// commandsSent is given what a sweep sends, and what a commit sends for its numbers of events and of children.
func commandsSent(t *testing.T, server *mongotest.Server, sweep []string, number ...string) {
	_, database := server.Database(t)
	var sent mongotest.Commands
	client := server.Client(t, options.Client().SetMonitor(sent.Monitor()))
	store := newStore(t, client, database, mongostore.Config{})
	blocks := newStore(t, client, database, mongostore.Config{SeqBlock: 100})
	ctx := t.Context()

	emits := []mongostore.Emit{{Event: 1}, {Event: 2}}
	spawns := []mongostore.Spawn{{ChildID: "c"}}
	rest := mongostore.Changes{Processed: "e", Trace: bson.D{{Key: "a", Value: 1}},
		Timers: []mongostore.TimerOp{{Path: "a", FireAt: someTime}, {Path: "b", Cancel: true}}}

	count := func(name string, do func() error, want ...string) {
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

	for range 2 { // then the counters are known to be left alone, and the next takes a reserve
		_, err := store.Commit(ctx, loadedOrder(t, store, "numbers"), with(emits, spawns))
		require.NoError(t, err)
		rest.Processed += "-"
	}
	for name, o := range map[string]*order{"a first commit": newOrder("first"), "a later one": loadedOrder(t, store, "later")} {
		write := "update"
		if o.Version == 0 {
			write = "insert"
		}
		count(name+" without emits and spawns", commit(store, o, rest), write)
		rest.Processed += "+"
		*o = *loadedOrder(t, store, o.ID)
	}
	o := loadedOrder(t, store, "o")
	count("a commit with emits", commit(store, o, with(emits, nil)), number[0], "update")
	rest.Processed = "e2"
	count("a commit with both", commit(store, o, with(emits, spawns)), append(number, "update")...)
	count("a first commit with both", commit(store, newOrder("both"), with(emits, spawns)), append(number, "insert")...)

	b := loadedOrder(t, blocks, "b")
	count("the first with a block", commit(blocks, b, mongostore.Changes{Emits: emits, Spawns: spawns}), "findAndModify", "findAndModify", "update")
	count("the next with a block", commit(blocks, b, mongostore.Changes{Emits: emits, Spawns: spawns}), "update")
	count("a first commit with a block", commit(blocks, newOrder("b2"), mongostore.Changes{Emits: emits, Spawns: spawns}), "insert")

	stale := loadedOrder(t, store, "o")
	require.NoError(t, commit(store, o, mongostore.Changes{})())
	sent.Reset()
	_, err := store.Commit(ctx, stale, mongostore.Changes{})
	require.ErrorIs(t, err, mongostore.ErrConflict)
	require.Equal(t, []string{"update", "find"}, sent.Names(), "a conflict costs one more")

	again := loadedOrder(t, store, "o")
	sent.Reset()
	res, err := store.Commit(ctx, again, mongostore.Changes{Processed: "e2"})
	require.NoError(t, err)
	require.True(t, res.Deduplicated)
	require.Equal(t, []string{"update", "find", "update"}, sent.Names(), "an event handled before costs two more")

	count("Load", func() error { return store.Load(ctx, "o", &order{}) }, "find")
	count("LoadForEvent", func() error { _, err := store.LoadForEvent(ctx, "o", "new", &order{}); return err }, "find")
	count("LoadForEvent of a handled one", func() error { _, err := store.LoadForEvent(ctx, "o", "e2", &order{}); return err }, "find", "update")
	count("IsProcessed", func() error { _, err := store.IsProcessed(ctx, "o", "e"); return err }, "find")
	count("AppendTrace", func() error { return store.AppendTrace(ctx, "o", bson.D{{Key: "a", Value: 1}}) }, "update")
	count("AppendTrace of a new one", func() error { return store.AppendTrace(ctx, "new", bson.D{{Key: "a", Value: 1}}) }, "update")
	count("ReadTrace", func() error { var steps []bson.M; return store.ReadTrace(ctx, "o", &steps) }, "find")
	count("Inspect", func() error { _, err := store.Inspect(ctx, "o"); return err }, "find")
	count("PendingOutbox", func() error { _, err := store.PendingOutbox(ctx, 0); return err }, sweep...)
	count("PendingSpawns", func() error { _, err := store.PendingSpawns(ctx, 0); return err }, sweep...)
	count("DueTimers", func() error { _, err := store.DueTimers(ctx, someTime, 0); return err }, sweep...)
	count("List", func() error { _, err := store.List(ctx, mongostore.ListOptions{}); return err }, "find")
	entries, err := store.PendingOutbox(ctx, 2)
	require.NoError(t, err)
	count("AckOutbox", func() error { return store.AckOutbox(ctx, entries...) }, "update")

	var leases []*mongostore.Lease
	count("Claim", func() (err error) { leases, err = store.Claim(ctx, mongostore.ClaimOptions{}); return err }, "find", "update")
	require.NotEmpty(t, leases)
	l := leases[0]
	consumes := mongostore.Changes{Emits: emits}
	for _, e := range leases[1].Outbox {
		consumes.Acks = append(consumes.Acks, e)
	}
	count("a commit that consumes all events and emits", commit(blocks, loadedOrder(t, store, leases[1].ExecutionID), consumes), "update")
	count("Extend", func() error { return store.Extend(ctx, l, time.Hour) }, "update")
	count("Bury", func() error { return store.Bury(ctx, l.Outbox[0], nil) }, "update")
	count("Requeue", func() error { _, err := store.Requeue(ctx, l.Outbox[0]); return err }, "update")
	count("Discard", func() error { _, err := store.Discard(ctx, l.Outbox[0]); return err }, "update")
	count("DeadLetters", func() error { _, err := store.DeadLetters(ctx, mongostore.DeadLetterOptions{}); return err }, "find")
	count("Stuck", func() error { _, err := store.Stuck(ctx, mongostore.StuckOptions{}); return err }, "find")
	count("Complete", func() error { return store.Complete(ctx, l) }, "update")
	for _, l := range leases[1:] {
		count("Release", func() error { return store.Release(ctx, l) }, "update")
	}
	sent.Reset()
	require.NoError(t, store.Setup(ctx), "again")
	names := slices.DeleteFunc(sent.Names(), func(name string) bool { return name == "listCollections" }) // MongoDB 6 needs two
	require.ElementsMatch(t, []string{"create", "create", "listIndexes", "findAndModify"}, names)
	count("Stats", func() error { _, err := store.Stats(ctx); return err }, "aggregate", "aggregate")
	purge := func() error {
		_, err := store.Purge(ctx, mongostore.PurgeOptions{FinishedBefore: time.Now().Add(time.Hour)})
		return err
	}
	count("Purge of what AppendTrace made", purge, "find", "delete", "delete")
	count("Purge of nothing", purge, "find")
	done := newOrder("done")
	done.Status, done.ParentID = "DONE", "o"
	require.NoError(t, commit(store, done, mongostore.Changes{})())
	count("Purge of a child", purge, "find", "find", "delete", "delete")
	kept := newOrder("kept")
	kept.Status, kept.ParentID = "DONE", "o"
	require.NoError(t, commit(store, kept, mongostore.Changes{})())
	count("Purge that keeps a child", func() error {
		_, err := store.Purge(ctx, mongostore.PurgeOptions{FinishedBefore: time.Now().Add(time.Hour), KeepWhileParentRuns: true})
		return err
	}, "find", "find")
}

// TestCommandsSentByAValueFromElsewhere commits by a value that remembers nothing of its
// document: that costs one trip more at most.
func TestCommandsSentByAValueFromElsewhere(t *testing.T) {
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
	require.Equal(t, []string{"find", "update"}, sent.Names(), "what stands in the snapshot has to be known")

	decoded = &order{Header: mongostore.Header{ID: "o", DefinitionID: "order", Status: "NEW", Version: decoded.Version}}
	sent.Reset()
	_, err = store.Commit(t.Context(), decoded, mongostore.Changes{Trace: bson.D{{Key: "a", Value: 1}}})
	require.NoError(t, err)
	require.Equal(t, []string{"find", "update"}, sent.Names())
}
