package sharded_test

import (
	"context"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestSequenceRanges(t *testing.T) {
	t.Parallel()
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1})
	for name, test := range map[string]func(*testing.T, *seqFixture){
		"every process continues the range": seqRangeIsShared,
		"no range without SeqBlock":         seqRangeNeedsSeqBlock,
		"beside writers that ignore ranges": seqRangeBesideOtherWriters,
		"damaged range":                     seqRangeIsDamaged,
		"copied range":                      seqRangeIsCopied,
		"delete and recreate":               seqRangeIsDeleted,
		"aborted transaction":               seqRangeInAbortedTransaction,
		"lost reply":                        seqRangeAfterLostReply,
		"restore":                           seqRangeAfterRestore,
		"restore with a recent counter":     seqRangeAfterSmallRaise,
		"counter stays behind the clock":    seqCounterStaysBehindClock,
		"damaged counter":                   seqCounterIsDamaged,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, newSeqFixture(t, cluster))
		})
	}
}

func seqRangeIsShared(t *testing.T, f *seqFixture) {
	a, b := f.process(1000), f.process(1000)
	first := f.commit(a, newSeqExecution("e", 0), seqChanges(1, 1))
	f.commit(f.process(0), f.load(b, "e"), mongostore.Changes{})
	f.commit(b, f.load(b, "e"), seqChanges(0, 1))
	ch := seqChanges(2, 1) // acking and emitting at once needs a pipeline update
	ch.Acks = []mongostore.Entry{mongostore.OutboxEntry{ExecutionID: "e", Seq: first.OutboxSeqs[0]}}
	require.Equal(t, []int64{2, 3}, f.commit(b, f.load(b, "e"), ch).OutboxSeqs)
	require.Equal(t, []int64{4}, f.commit(a, f.load(a, "e"), seqChanges(0, 1)).SpawnSeqs)
	require.Greater(t, f.commit(a, f.load(a, "e"), seqChanges(600, 0)).OutboxSeqs[0], int64(512), "the rest of the range is too short")
}

func seqRangeNeedsSeqBlock(t *testing.T, f *seqFixture) {
	s := f.process(0)
	require.Equal(t, []int64{1, 2}, []int64{f.emit(s, newSeqExecution("a", 0)), f.emit(s, newSeqExecution("b", 0))})
	require.Error(t, f.document("executions", "a").Lookup("seq_hi", "outbox_run").Validate())
}

func (f *seqFixture) document(collection, id string) bson.Raw {
	f.t.Helper()
	doc, err := f.db.Collection(collection).FindOne(f.t.Context(), bson.M{"_id": id}).Raw()
	require.NoError(f.t, err)
	return doc
}

// emitLikeHarel commits an event, already delivered, without updating seq_hi or the commit IDs.
func (f *seqFixture) emitLikeHarel(id string) {
	f.t.Helper()
	counter, err := f.db.Collection("counters").FindOneAndUpdate(f.t.Context(), bson.M{"_id": "outbox"}, bson.M{"$inc": bson.M{"n": 1}}).Raw()
	require.NoError(f.t, err)
	f.update(id, bson.M{"$inc": bson.M{"version": 1}})
	f.record("outbox", id, counter.Lookup("n").AsInt64()+1)
}

func seqRangeBesideOtherWriters(_ *testing.T, f *seqFixture) {
	s, plain := f.process(1000), f.process(0)
	f.emit(s, newSeqExecution("e", 0))
	for _, other := range []func(){
		func() { f.emit(plain, f.load(plain, "e")) },
		func() { f.emitLikeHarel("e") },
		func() { f.emitLikeHarel("e"); f.commit(s, f.load(s, "e"), mongostore.Changes{}) },
	} {
		other()
		f.emit(s, f.load(s, "e"))
		f.emit(s, f.load(s, "e"))
	}
}

func seqRangeIsDamaged(_ *testing.T, f *seqFixture) {
	s := f.process(1000)
	exe := newSeqExecution("e", 0)
	f.emit(s, exe)
	for _, field := range []string{"outbox_run", "outbox_run.last", "outbox_run.check", "outbox"} {
		for _, value := range []any{nil, "x", -1, 1, 1.5, int64(1 << 40), math.NaN(), bson.A{1}} {
			if field == "outbox" && value != 1 {
				continue // other damage to this field is not specific to ranges
			}
			f.update("e", bson.M{"$set": bson.M{"seq_hi." + field: value}})
			f.emit(s, exe) // a value that was loaded before the damage
			f.update("e", bson.M{"$set": bson.M{"seq_hi." + field: value}})
			exe = f.load(s, "e")
			f.emit(s, exe)
		}
	}
}

func seqRangeIsCopied(t *testing.T, f *seqFixture) {
	s := f.process(1000)
	original := newSeqExecution("a", 0)
	f.emit(s, original)
	var doc bson.M
	require.NoError(t, bson.Unmarshal(f.document("executions", "a"), &doc))
	doc["_id"] = "b"
	_, err := f.db.Collection("executions").InsertOne(t.Context(), doc)
	require.NoError(t, err)
	f.emit(s, original)
	f.emit(s, f.load(s, "b"))
}

func seqRangeIsDeleted(t *testing.T, f *seqFixture) {
	s := f.process(1000)
	exe := newSeqExecution("e", 0)
	f.emit(s, exe)
	stale := *exe
	f.emit(s, exe)
	require.NoError(t, s.Delete(t.Context(), "e", exe.Version))
	f.emit(s, newSeqExecution("e", 0))
	_, err := s.Commit(t.Context(), &stale, seqChanges(1, 0))
	require.ErrorIs(t, err, mongostore.ErrConflict)
	f.emit(s, newSeqExecution("e", 1))
}

func seqRangeInAbortedTransaction(t *testing.T, f *seqFixture) {
	s, err := mongostore.New(f.db.Client(), mongostore.Config{Database: f.db.Name(), SeqBlock: 1000})
	require.NoError(t, err)
	exe := newSeqExecution("e", 0)
	first := f.emit(s, exe)
	session, err := f.db.Client().StartSession()
	require.NoError(t, err)
	defer session.EndSession(t.Context())
	_, err = session.WithTransaction(t.Context(), func(ctx context.Context) (any, error) {
		_, err := s.Commit(ctx, exe, seqChanges(600, 0)) // starts another range
		require.NoError(t, err)
		return nil, context.Canceled
	})
	require.ErrorIs(t, err, context.Canceled)
	require.Equal(t, first+1, f.emit(s, f.load(s, "e")))
	_, err = s.Commit(t.Context(), exe, seqChanges(1, 0))
	require.ErrorIs(t, err, mongostore.ErrConflict)
}

func seqRangeAfterLostReply(t *testing.T, f *seqFixture) {
	proxy := mongotest.NewProxy(t, f.cluster.Router(0).Addr())
	client := mongotest.Connect(t, f.cluster.URI(), mongotest.Through(proxy), options.Client().SetRetryWrites(false))
	s, err := mongostore.New(client, mongostore.Config{Database: f.db.Name(), SeqBlock: 1000})
	require.NoError(t, err)
	exe := newSeqExecution("e", 0)
	proxy.OnReply(mongotest.Once(mongotest.Cut, "findAndModify"))
	first := f.emit(s, exe)
	proxy.OnReply(mongotest.Once(mongotest.Cut, "update"))
	require.Equal(t, []int64{first + 1, first + 2}, []int64{f.emit(s, exe), f.emit(s, exe)})
	require.Equal(t, first+3, f.emit(s, f.load(s, "e")))
}

func seqRangeAfterRestore(t *testing.T, f *seqFixture) {
	s := f.process(1000)
	exe := newSeqExecution("e", 0)
	f.commit(s, exe, seqChanges(1, 1))
	backup := map[[2]string]bson.Raw{}
	for _, key := range [][2]string{{"executions", "e"}, {"counters", "outbox"}, {"counters", "spawn"}} {
		backup[key] = f.document(key[0], key[1])
	}
	f.commit(s, exe, seqChanges(1, 1))
	raiseByAMillion := func() { // older databases may have counters that were raised by hand
		_, err := f.db.Collection("counters").UpdateMany(t.Context(), bson.M{"n": bson.M{"$exists": true}}, bson.M{"$inc": bson.M{"n": 1_000_000}})
		require.NoError(t, err)
	}
	afterRestore := func() { require.NoError(t, f.process(0).AfterRestore(t.Context())) }
	for _, step := range []func(){raiseByAMillion, afterRestore} { // the same backup is restored twice
		for key, doc := range backup {
			_, err := f.db.Collection(key[0]).ReplaceOne(t.Context(), bson.M{"_id": key[1]}, doc)
			require.NoError(t, err)
		}
		step()
		s = f.process(10)
		f.commit(s, f.load(s, "e"), mongostore.Changes{})
		f.commit(s, f.load(s, "e"), seqChanges(1, 1))
		f.commit(s, f.load(s, "e"), seqChanges(1, 1))
	}
}

// A counter that was raised by an earlier restore is close to the clock, so AfterRestore hardly moves it.
func seqRangeAfterSmallRaise(t *testing.T, f *seqFixture) {
	f.createCounter(time.Now().Add(time.Hour))
	first := f.emit(f.process(1000), newSeqExecution("e", 0))
	require.NoError(t, f.process(0).AfterRestore(t.Context()))
	s := f.process(1000)
	require.Greater(t, f.emit(s, f.load(s, "e")), first+1, "the range has ended")
}

// createCounter creates the event counter as a restart at the given time would.
func (f *seqFixture) createCounter(at time.Time) {
	f.t.Helper()
	_, err := f.db.Collection("counters").InsertOne(f.t.Context(), bson.M{"_id": "outbox", "n": at.UnixMicro()})
	require.NoError(f.t, err)
}

func seqCounterStaysBehindClock(t *testing.T, f *seqFixture) {
	f.createCounter(time.Now().Add(-2 * time.Minute))
	for _, id := range []string{"a", "b", "c", "d"} { // four full blocks would take over four minutes' worth of numbers
		f.emit(f.process(1_000_000), newSeqExecution(id, 0))
	}
	reached := f.document("counters", "outbox").Lookup("n").AsInt64()
	require.Less(t, reached, time.Now().UnixMicro())
	_, err := f.db.Collection("counters").DeleteMany(t.Context(), bson.M{})
	require.NoError(t, err)
	s := f.process(1_000_000)
	require.Greater(t, f.emit(s, f.load(s, "a")), reached, "a restarted counter ends all ranges")
}

func seqCounterIsDamaged(t *testing.T, f *seqFixture) {
	f.emit(f.process(1000), newSeqExecution("a", 0))
	for _, field := range []string{"floor", "n"} {
		_, err := f.db.Collection("counters").UpdateByID(t.Context(), "outbox", bson.M{"$set": bson.M{field: "x"}})
		require.NoError(t, err)
		_, err = f.process(1000).Commit(t.Context(), newSeqExecution("b", 0), seqChanges(1, 0))
		require.ErrorIs(t, err, mongostore.ErrDamaged)
		require.ErrorContains(t, err, "counters."+field)
	}
	require.NoError(t, f.process(0).AfterRestore(t.Context()))
	f.emit(f.process(1000), newSeqExecution("b", 0))
}
