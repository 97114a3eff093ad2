package mongostore

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/sequence"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// Later callers queue behind an increment in flight, so OpTimeout must bound it even if its own ctx has a
// long deadline.
func TestLostCounterReplyBlocksOthersAtMostOpTimeout(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	proxy := mongotest.NewProxy(t, server.Addr(t))
	s, err := New(server.Client(t, mongotest.Through(proxy)), Config{Database: database, OpTimeout: 5 * time.Second})
	require.NoError(t, err)
	lost, drop := make(chan struct{}), mongotest.Once(mongotest.Drop, "findAndModify")
	proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		action := drop(m)
		if action != mongotest.Pass {
			close(lost)
		}
		return action
	})
	patient, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	first := make(chan error, 1)
	go func() {
		_, err := s.seqAllocator.Allocate(patient, sequence.Counts{1}, sequence.Counts{})
		first <- err
	}()
	<-lost
	_, err = s.seqAllocator.Allocate(t.Context(), sequence.Counts{1}, sequence.Counts{})
	require.NoError(t, err)
	require.NoError(t, <-first)
}

func TestCounterValueTypes(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		n     any
		want  int64
		fails bool
	}{
		"int32": {int32(41), 42, false}, "int64": {int64(1 << 40), 1<<40 + 1, false}, "double": {41.0, 42, false},
		"text": {"x", 0, true}, "half": {1.5, 0, true}, "null": {nil, 0, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client, database := mongotest.Standalone(t).Database(t)
			s, err := New(client, Config{Database: database})
			require.NoError(t, err)
			_, err = s.counters.InsertOne(t.Context(), bson.D{{Key: "_id", Value: "outbox"}, {Key: "n", Value: c.n}})
			require.NoError(t, err)
			res, err := s.Commit(t.Context(), &plainExecution{Header{ID: "o"}}, Changes{Emits: []Emit{{}}})
			if c.fails {
				require.ErrorIs(t, err, ErrDamaged)
				require.ErrorContains(t, err, "counters.n")
				return
			}
			require.NoError(t, err)
			require.Equal(t, []int64{c.want}, res.OutboxSeqs)
		})
	}
}

// A deleted counter restarts above the execution's highest sequence number.
func TestDeletedCounterRestartsAboveStoredSeqs(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	s, err := New(client, Config{Database: database, SeqBlock: 5})
	require.NoError(t, err)
	o := &plainExecution{Header{ID: "o"}}
	for range 3 {
		_, err = s.Commit(t.Context(), o, Changes{Emits: []Emit{{}, {}, {}}})
		require.NoError(t, err)
	}
	_, err = s.counters.DeleteOne(t.Context(), document.ByID("outbox"))
	require.NoError(t, err)
	fresh, err := New(client, Config{Database: database, SeqBlock: 5})
	require.NoError(t, err)
	var again plainExecution
	require.NoError(t, fresh.Load(t.Context(), "o", &again))
	res, err := fresh.Commit(t.Context(), &again, Changes{Emits: []Emit{{}}})
	require.NoError(t, err)
	require.Greater(t, res.OutboxSeqs[0], o.cache.SeqHigh[document.Outbox])
}

func TestConcurrentSeqsAreUnique(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	var sent mongotest.Commands
	s, err := New(server.Client(t, options.Client().SetMonitor(sent.Monitor())), Config{Database: database})
	require.NoError(t, err)
	const callers, each = 64, 20
	var wg sync.WaitGroup
	var seen sync.Map
	var twice atomic.Int64
	for range callers {
		wg.Go(func() {
			for range each {
				ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
				n, err := s.seqAllocator.Allocate(ctx, sequence.Counts{2}, sequence.Counts{})
				cancel()
				if err != nil {
					t.Error(err)
				}
				for _, n := range []int64{n[document.Outbox], n[document.Outbox] + 1} {
					if _, had := seen.LoadOrStore(n, true); had {
						twice.Add(1)
					}
				}
			}
		})
	}
	wg.Wait()
	require.Zero(t, twice.Load(), "no sequence number is allocated twice")
	require.Less(t, len(sent.Names()), callers*each/4, "callers share increments")
	require.NoError(t, s.Close(t.Context()))
}

// seqFixture holds a store, the commands that it sends, and an execution to commit.
type seqFixture struct {
	store *Store
	sent  mongotest.Commands
	exe   *plainExecution
}

func newSeqFixture(t *testing.T, server *mongotest.Server, database string) *seqFixture {
	t.Helper()
	n := &seqFixture{exe: &plainExecution{Header{ID: bson.NewObjectID().Hex()}}}
	var err error
	n.store, err = New(server.Client(t, options.Client().SetMonitor(n.sent.Monitor())), Config{Database: database})
	require.NoError(t, err)
	for _, kind := range document.SequencedKinds { // create the counters up front, which takes extra commands
		require.NoError(t, newSequenceCounters(n.store).createCounter(t.Context(), kind, 0))
	}
	_, err = n.store.Commit(t.Context(), n.exe, Changes{})
	require.NoError(t, err)
	return n
}

// commit emits two events and spawns a child, and returns the first sequence number of each kind. want lists
// the commands expected before the update.
func (n *seqFixture) commit(t *testing.T, want ...string) (outbox, spawn int64) {
	t.Helper()
	n.sent.Reset()
	res, err := n.store.Commit(t.Context(), n.exe, Changes{Emits: []Emit{{}, {}}, Spawns: []Spawn{{ChildID: "c"}}})
	require.NoError(t, err)
	assert.Equal(t, append(want, "update"), n.sent.Names())
	require.Equal(t, res.OutboxSeqs[0]+1, res.OutboxSeqs[1])
	return res.OutboxSeqs[0], res.SpawnSeqs[0]
}

// newWarmSeqFixture returns a fixture after two commits. On a standalone, the second has reserved sequence
// numbers.
func newWarmSeqFixture(t *testing.T, open func(testing.TB) *mongotest.Server) *seqFixture {
	t.Helper()
	server := open(t)
	_, database := server.Database(t)
	n := newSeqFixture(t, server, database)
	n.commit(t, cmdFindAndModify, cmdFindAndModify)
	n.commit(t, cmdFindAndModify, cmdFindAndModify)
	return n
}

const (
	cmdFind          = "find"
	cmdFindAndModify = "findAndModify"
	reserveSize      = 100 // sequence numbers reserved beyond those requested
)

func TestSeqReserveIsUsedWithoutContention(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	mine, other := newSeqFixture(t, server, database), newSeqFixture(t, server, database)
	next := func(outbox, spawn int64, want ...string) {
		t.Helper()
		gotOutbox, gotSpawn := mine.commit(t, want...)
		require.Equal(t, []int64{outbox, spawn}, []int64{gotOutbox, gotSpawn})
	}
	next(1, 1, cmdFindAndModify, cmdFindAndModify)
	next(3, 2, cmdFindAndModify, cmdFindAndModify)
	for i := range int64(reserveSize / 2) {
		next(5+2*i, 3+i, cmdFind)
	}
	next(105, 103, cmdFindAndModify, cmdFindAndModify) // the unused spawn numbers become a gap

	theirs, _ := other.commit(t, cmdFindAndModify, cmdFindAndModify)
	require.Greater(t, theirs, int64(105))
	outbox, _ := mine.commit(t, cmdFind, cmdFindAndModify, cmdFindAndModify)
	require.Greater(t, outbox, theirs+1, "a later commit gets higher sequence numbers")
	for range 2 { // the first commit sees no contention, and the second reserves again
		mine.commit(t, cmdFindAndModify, cmdFindAndModify)
	}
	mine.commit(t, cmdFind)
}

// Past contention is forgotten once a store is the only one using the counters again.
func TestSeqReserveResumesAfterContention(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	mine, other := newSeqFixture(t, server, database), newSeqFixture(t, server, database)
	commit := func(n *seqFixture, times int) {
		for range times {
			_, err := n.store.Commit(t.Context(), n.exe, Changes{Emits: []Emit{{}}})
			require.NoError(t, err)
		}
	}
	for range 8 {
		commit(mine, 20)
		commit(other, 1)
	}
	commit(mine, 5)
	mine.sent.Reset()
	commit(mine, 1)
	require.Contains(t, mine.sent.Names(), cmdFind)
}

// After a crash or a restore from backup, other writers may bring a counter back to the same value.
func TestSeqReserveChecksReservationID(t *testing.T) {
	t.Parallel()
	n := newWarmSeqFixture(t, mongotest.Standalone)
	before, _ := n.commit(t, cmdFind)
	_, err := n.store.counters.UpdateByID(t.Context(), "outbox", rawbson.Op("$set", rawbson.Op("by", bson.NewObjectID())))
	require.NoError(t, err)
	after, _ := n.commit(t, cmdFind, cmdFindAndModify, cmdFindAndModify)
	require.Greater(t, after, before+reserveSize/2)
}

// A deposed primary would still report the counter as unchanged, so a store on a replica set cannot reserve
// sequence numbers ahead.
func TestReplicaSetUsesNoSeqReserve(t *testing.T) {
	t.Parallel()
	n := newWarmSeqFixture(t, mongotest.ReplicaSet)
	for i := range int64(5) {
		outbox, spawn := n.commit(t, cmdFindAndModify, cmdFindAndModify)
		require.Equal(t, []int64{5 + 2*i, 3 + i}, []int64{outbox, spawn}, "sequence numbers have no gaps")
	}
}

func TestDamagedCounterDoesNotAffectOtherKind(t *testing.T) {
	t.Parallel()
	n := newWarmSeqFixture(t, mongotest.Standalone)
	_, err := n.store.counters.UpdateByID(t.Context(), "spawn", rawbson.Op("$set", rawbson.Op("n", "x")))
	require.NoError(t, err)
	for range 3 {
		_, err = n.store.Commit(t.Context(), n.exe, Changes{Emits: []Emit{{}}, Spawns: []Spawn{{ChildID: "c"}}})
		require.ErrorIs(t, err, ErrDamaged)
		_, err = n.store.Commit(t.Context(), n.exe, Changes{Emits: []Emit{{}}})
		require.NoError(t, err)
	}
}

// Only a store that finds no counter scans the executions for earlier sequence numbers.
func TestCounterIsCreatedOnce(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	client, database := server.Database(t)
	n := newSeqFixture(t, server, database)
	n.commit(t, cmdFindAndModify, cmdFindAndModify)
	require.NoError(t, client.Database(database).Collection("counters").Drop(t.Context()))
	other := &seqFixture{}
	var err error
	other.store, err = New(server.Client(t, options.Client().SetMonitor(other.sent.Monitor())), Config{Database: database})
	require.NoError(t, err)
	emit := func(want ...string) {
		t.Helper()
		other.sent.Reset()
		_, err = other.store.Commit(t.Context(), &plainExecution{Header{ID: bson.NewObjectID().Hex()}}, Changes{Emits: []Emit{{}}})
		require.NoError(t, err)
		require.Equal(t, append(want, "insert"), other.sent.Names())
	}
	emit(cmdFindAndModify, "find", cmdFindAndModify, cmdFindAndModify)
	emit(cmdFindAndModify)
}
