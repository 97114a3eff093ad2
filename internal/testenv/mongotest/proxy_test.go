package mongotest

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// proxyFixture is a proxy to the shared standalone, with handles to one collection through the proxy and
// directly.
type proxyFixture struct {
	*Proxy
	viaProxy, direct *mongo.Collection
}

func newProxyFixture(t *testing.T) proxyFixture {
	t.Helper()
	server := Standalone(t)
	direct, db := server.Database(t)
	p := NewProxy(t, server.Addr(t))
	proxyClient := Connect(t, p.URI(), options.Client().SetRetryReads(false))
	return proxyFixture{p, proxyClient.Database(db).Collection("c"), direct.Database(db).Collection("c")}
}

func (p proxyFixture) insert(ctx context.Context, id any) error {
	_, err := p.viaProxy.InsertOne(ctx, bson.D{{Key: "_id", Value: id}})
	return err
}

func (p proxyFixture) isStored(t *testing.T, id any) bool {
	t.Helper()
	n, err := p.direct.CountDocuments(t.Context(), bson.D{{Key: "_id", Value: id}})
	require.NoError(t, err)
	return n == 1
}

func TestProxyCutReplyStillAppliesWrite(t *testing.T) {
	t.Parallel()
	p := newProxyFixture(t)
	p.OnReply(Once(Cut, "insert"))
	err := p.insert(t.Context(), 1)
	require.True(t, mongo.IsNetworkError(err), "%v", err)
	require.True(t, p.isStored(t, 1))
	require.Equal(t, Counts{Cut: 1}, p.Replies())
	require.NoError(t, p.insert(t.Context(), 2))
	require.Equal(t, 2, p.Seen("insert"))
}

func TestProxyCutRequestLosesTheWrite(t *testing.T) {
	t.Parallel()
	p := newProxyFixture(t)
	p.OnRequest(Once(Cut, "insert"))
	err := p.insert(t.Context(), 1)
	require.True(t, mongo.IsNetworkError(err), "%v", err)
	require.False(t, p.isStored(t, 1))
	require.Equal(t, Counts{Cut: 1}, p.Requests())
}

// cancelOnInsert wraps hook and returns a context that is cancelled after the hook has handled an insert.
func cancelOnInsert(t *testing.T, hook Hook) (context.Context, Hook) {
	ctx, cancel := context.WithCancel(t.Context())
	return ctx, func(m *Message) Action {
		if m.Command == "insert" {
			defer cancel()
		}
		return hook(m)
	}
}

// signalOnInsert returns a hook that forwards every message, and a channel that the hook closes on the first
// insert.
func signalOnInsert() (<-chan struct{}, Hook) {
	seen := make(chan struct{})
	var once sync.Once
	return seen, func(m *Message) Action {
		if m.Command == "insert" {
			once.Do(func() { close(seen) })
		}
		return Pass
	}
}

func TestProxyDroppedReplyLeavesTheClientWaiting(t *testing.T) {
	t.Parallel()
	p := newProxyFixture(t)
	ctx, hook := cancelOnInsert(t, Always(Drop, "insert"))
	p.OnReply(hook)
	require.ErrorIs(t, p.insert(ctx, 1), context.Canceled)
	require.True(t, p.isStored(t, 1))
	require.Equal(t, 1, p.Replies().Dropped)
}

func TestProxyDroppedRequestNeverArrives(t *testing.T) {
	t.Parallel()
	p := newProxyFixture(t)
	ctx, hook := cancelOnInsert(t, Always(Drop, "insert"))
	p.OnRequest(hook)
	require.ErrorIs(t, p.insert(ctx, 1), context.Canceled)
	require.False(t, p.isStored(t, 1))
	require.Equal(t, 1, p.Requests().Dropped)
}

func TestProxyDelay(t *testing.T) {
	t.Parallel()
	p := newProxyFixture(t)
	p.OnRequest(Always(Delay(60*time.Millisecond), "insert"))
	p.OnReply(Always(Delay(60*time.Millisecond), "insert"))
	start := time.Now()
	require.NoError(t, p.insert(t.Context(), 1))
	require.GreaterOrEqual(t, time.Since(start), 120*time.Millisecond)
	require.Equal(t, [2]int{1, 1}, [2]int{p.Requests().Delayed, p.Replies().Delayed})
}

func TestProxyHeldWriteIsAppliedAfterClientCancels(t *testing.T) {
	t.Parallel()
	p := newProxyFixture(t)
	release := make(chan struct{})
	ctx, hook := cancelOnInsert(t, Once(Hold(release), "insert"))
	applied, onReply := signalOnInsert()
	p.OnRequest(hook)
	p.OnReply(onReply)
	require.ErrorIs(t, p.insert(ctx, 1), context.Canceled)
	require.False(t, p.isStored(t, 1))
	close(release)
	Receive(t, applied)
	require.True(t, p.isStored(t, 1))
	require.Equal(t, 1, p.Requests().Held)
}

func TestProxyStrandedWriteIsAppliedAfterDisconnect(t *testing.T) {
	t.Parallel()
	p := newProxyFixture(t)
	release := make(chan struct{})
	applied, onReply := signalOnInsert()
	p.OnRequest(Once(Strand(release), "insert"))
	p.OnReply(onReply)
	err := p.insert(t.Context(), 1)
	require.True(t, mongo.IsNetworkError(err), "%v", err)
	require.False(t, p.isStored(t, 1))
	close(release)
	Receive(t, applied)
	require.True(t, p.isStored(t, 1))
	require.Equal(t, 1, p.Requests().Stranded)
}

func TestProxyDuplicatedRequestReturnsSecondReply(t *testing.T) {
	t.Parallel()
	p := newProxyFixture(t)
	p.OnRequest(Once(Twice, "insert"))
	require.True(t, mongo.IsDuplicateKeyError(p.insert(t.Context(), 1)), "the first copy must have inserted the document")
	require.True(t, p.isStored(t, 1))
	require.Equal(t, 1, p.Requests().Doubled)
	require.NoError(t, p.insert(t.Context(), 2), "later replies must match their requests")
	require.True(t, p.isStored(t, 2))
}

// This test documents the driver's handling of a duplicated reply. TCP never duplicates data, and a store
// could not detect it.
func TestProxyDuplicatedReplyAnswersNextCommand(t *testing.T) {
	t.Parallel()
	p := newProxyFixture(t)
	client := Connect(t, p.URI(), options.Client().SetMaxPoolSize(1).SetRetryReads(false).SetRetryWrites(false))
	p.viaProxy = client.Database(p.viaProxy.Database().Name()).Collection("c")
	p.OnReply(Once(Twice, "insert"))
	require.NoError(t, p.insert(t.Context(), 1))
	require.NoError(t, p.insert(t.Context(), 1), "the duplicated reply must be read instead of the duplicate key error")
	require.True(t, mongo.IsDuplicateKeyError(p.insert(t.Context(), 2)))
	require.Eventually(t, func() bool { return p.isStored(t, 2) }, Timeout, 5*time.Millisecond, "the last insert must be applied despite its stale reply")
	require.Equal(t, 1, p.Replies().Doubled)
}

func TestProxyHooksSeeCompleteMessages(t *testing.T) {
	t.Parallel()
	p := newProxyFixture(t)
	var requests, replies []Message
	p.OnRequest(func(m *Message) Action { requests = append(requests, *m); return Pass })
	p.OnReply(func(m *Message) Action { replies = append(replies, *m); return Pass })
	for i := range 2 {
		_, err := p.viaProxy.InsertMany(t.Context(), []any{bson.D{{Key: "x", Value: i}}, bson.D{{Key: "x", Value: 7}}})
		require.NoError(t, err)
	}
	p.OnRequest(nil)
	p.OnReply(nil)
	require.NoError(t, p.insert(t.Context(), 9))
	require.Len(t, requests, 2)
	for i, m := range requests {
		require.Equal(t, "insert", m.Command)
		require.Equal(t, i+1, m.N)
		require.Nil(t, m.Reply)
		require.EqualValues(t, 7, m.Request.Lookup("documents", "1", "x").AsInt64())
		require.EqualValues(t, 2, replies[i].Reply.Lookup("n").AsInt64())
		require.Equal(t, m.Request, replies[i].Request)
		require.Equal(t, [2]int{m.N, m.Conn}, [2]int{replies[i].N, replies[i].Conn})
	}
}

func TestProxyShowHousekeeping(t *testing.T) {
	t.Parallel()
	p := newProxyFixture(t)
	seen := make(chan string, 100)
	p.OnRequest(func(m *Message) Action { seen <- m.Command; return Pass })
	require.NoError(t, p.insert(t.Context(), 1))
	require.Equal(t, "insert", Receive(t, seen))
	p.ShowHousekeeping(true)
	require.NoError(t, p.viaProxy.Database().Client().Ping(t.Context(), nil))
	for Receive(t, seen) != "ping" { // skip the driver's heartbeats
	}
}

func TestProxyCutAllAndRefuse(t *testing.T) {
	t.Parallel()
	p := newProxyFixture(t)
	arrived, onRequest := signalOnInsert()
	p.OnRequest(func(m *Message) Action {
		onRequest(m)
		return Always(Hold(nil), "insert")(m)
	})
	failed := make(chan error)
	go func() { failed <- p.insert(t.Context(), 1) }()
	Receive(t, arrived)
	p.Refuse(true)
	p.CutAll()
	err := Receive(t, failed)
	require.True(t, mongo.IsNetworkError(err), "%v", err)
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	require.Error(t, p.insert(ctx, 2))
	p.Refuse(false)
	p.OnRequest(nil)
	require.NoError(t, p.insert(t.Context(), 3))
	require.False(t, p.isStored(t, 1))
	require.False(t, p.isStored(t, 2))
	require.True(t, p.isStored(t, 3))
}

func TestProxyEveryNthUnderLoad(t *testing.T) {
	t.Parallel()
	p := newProxyFixture(t)
	p.OnReply(EveryNth(7, Cut, "insert"))
	failed := make(chan int)
	for g := range 4 {
		go func() {
			n := 0
			for i := range 70 {
				if p.insert(t.Context(), bson.D{{Key: "g", Value: g}, {Key: "i", Value: i}}) != nil {
					n++
				}
			}
			failed <- n
		}()
	}
	total := 0
	for range 4 {
		total += Receive(t, failed)
	}
	// Every cut reply fails an insert. A cut also clears the connection pool, which may fail other inserts.
	require.Equal(t, p.Seen("insert")/7, p.Replies().Cut)
	require.GreaterOrEqual(t, total, p.Replies().Cut)
	n, err := p.direct.CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.EqualValues(t, p.Seen("insert"), n, "a lost reply is not a lost write")
}

func TestThroughRoutesReplicaSetClientViaProxy(t *testing.T) {
	t.Parallel()
	server := ReplicaSet(t)
	direct, db := server.Database(t)
	p := NewProxy(t, server.Addr(t))
	viaProxy := server.Client(t, Through(p)).Database(db).Collection("c")
	p.OnReply(Once(Cut, "insert"))
	_, err := viaProxy.InsertOne(t.Context(), bson.D{{Key: "_id", Value: 1}})
	require.NoError(t, err, "the driver must retry the write")
	require.Equal(t, 1, p.Replies().Cut)
	require.Equal(t, 2, p.Seen("insert"))
	n, err := direct.Database(db).Collection("c").CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	require.EqualValues(t, 1, n)
}

// errorRecorder is a testing.TB that records Error calls instead of failing the test.
type errorRecorder struct {
	testing.TB
	mu       sync.Mutex
	messages []string
}

func (c *errorRecorder) Error(args ...any) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.messages = append(c.messages, fmt.Sprint(args...))
}

func TestProxyRejectsCompressedMessages(t *testing.T) {
	t.Parallel()
	server := Standalone(t)
	_, db := server.Database(t)
	tb := &errorRecorder{TB: t}
	p := NewProxy(tb, server.Addr(t))
	client := Connect(t, p.URI(), options.Client().SetCompressors([]string{"zlib"}))
	_, err := client.Database(db).Collection("c").InsertOne(t.Context(), bson.D{})
	require.Error(t, err)
	tb.mu.Lock()
	defer tb.mu.Unlock()
	require.NotEmpty(t, tb.messages)
	require.Contains(t, tb.messages[0], "compressors")
}
