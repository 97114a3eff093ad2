package sharded_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

type seqExecution struct{ mongostore.Header }

func newSeqExecution(id string, version int64) *seqExecution {
	return &seqExecution{mongostore.Header{ID: id, Version: version}}
}

// seqFixture is a database with sharded executions, whose primary shard is shard 0. It checks that the
// sequence numbers of its commits are unique, and increasing within each execution.
type seqFixture struct {
	t       *testing.T
	cluster *mongotest.ShardedCluster
	db      *mongo.Database
	sent    mongotest.Commands
	issued  map[string]bool  // by kind and number
	highest map[string]int64 // by kind and execution
}

func newSeqFixture(t *testing.T, cluster *mongotest.ShardedCluster) *seqFixture {
	t.Helper()
	name := cluster.Database(0)
	cluster.ShardCollection(name, "executions", bson.D{{Key: "_id", Value: "hashed"}})
	return &seqFixture{
		t: t, cluster: cluster, db: mongotest.Connect(t, cluster.URI()).Database(name),
		sent: mongotest.Commands{IncludeNotifier: true}, issued: map[string]bool{}, highest: map[string]int64{},
	}
}

// process returns a new store with a client of its own.
func (f *seqFixture) process(seqBlock int) *mongostore.Store {
	f.t.Helper()
	client := mongotest.Connect(f.t, f.cluster.URI(), options.Client().SetMonitor(f.sent.Monitor()))
	s, err := mongostore.New(client, mongostore.Config{Database: f.db.Name(), SeqBlock: seqBlock})
	require.NoError(f.t, err)
	return s
}

func (f *seqFixture) load(s *mongostore.Store, id string) *seqExecution {
	f.t.Helper()
	exe := &seqExecution{}
	require.NoError(f.t, s.Load(f.t.Context(), id, exe))
	return exe
}

func seqChanges(events, spawns int) mongostore.Changes {
	ch := mongostore.Changes{Emits: make([]mongostore.Emit, events)}
	for range spawns {
		ch.Spawns = append(ch.Spawns, mongostore.Spawn{ChildID: "child"})
	}
	return ch
}

func (f *seqFixture) commit(s *mongostore.Store, exe *seqExecution, ch mongostore.Changes) mongostore.CommitResult {
	f.t.Helper()
	res, err := s.Commit(f.t.Context(), exe, ch)
	require.NoError(f.t, err)
	f.record("outbox", exe.ID, res.OutboxSeqs...)
	f.record("spawn", exe.ID, res.SpawnSeqs...)
	return res
}

// emit commits one event and returns its number.
func (f *seqFixture) emit(s *mongostore.Store, exe *seqExecution) int64 {
	f.t.Helper()
	return f.commit(s, exe, seqChanges(1, 0)).OutboxSeqs[0]
}

func (f *seqFixture) record(kind, id string, seqs ...int64) {
	f.t.Helper()
	for _, seq := range seqs {
		number := fmt.Sprint(kind, " ", seq)
		require.False(f.t, f.issued[number], "%s is issued twice", number)
		require.Greater(f.t, seq, f.highest[kind+id], "%s of %s is out of order", number, id)
		f.issued[number], f.highest[kind+id] = true, seq
	}
}

// count returns how many recorded commands with the given name went to a collection.
func (f *seqFixture) count(command, collection string) (n int) {
	for _, c := range f.sent.Commands() {
		target := c.Body.Lookup(command)
		if command == "getMore" {
			target = c.Body.Lookup("collection")
		}
		if name, _ := target.StringValueOK(); c.Name == command && name == collection {
			n++
		}
	}
	return n
}

func (f *seqFixture) counterWrites() int { return f.count("findAndModify", "counters") }

func (f *seqFixture) update(id string, update bson.M) {
	f.t.Helper()
	_, err := f.db.Collection("executions").UpdateByID(f.t.Context(), id, update)
	require.NoError(f.t, err)
}
