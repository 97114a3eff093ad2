package costs_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/batch"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

type plainExecution struct{ mongostore.Header }

// batchFixture is a store whose calls queue behind one that the proxy holds back, and then share one command.
type batchFixture struct {
	t          *testing.T
	store      *mongostore.Store
	direct     *mongostore.Store // bypasses the proxy, to act as another writer
	admin      *admin.Executions // of store
	executions *mongo.Collection // bypasses the proxy
	proxy      *mongotest.Proxy
	held       chan struct{} // close it to release the first call
	first      <-chan commitReturn
	timers     chan *time.Timer // timeouts of the shared commands
}

type commitReturn struct {
	res mongostore.CommitResult
	err error
}

// noTimeouts makes calls wait for the first one indefinitely.
var noTimeouts = batch.Config{SlotTimeout: time.Hour, MinBatchTimeout: time.Hour}

// newBatchFixture blocks the store with one "update", "insert" or "find" command in flight, so that later
// calls of that kind are batched per cfg.
func newBatchFixture(
	t *testing.T, server *mongotest.Server, command string, cfg batch.Config, opts ...*options.ClientOptions,
) *batchFixture {
	t.Helper()
	client, database := server.Database(t)
	c := &batchFixture{t: t, proxy: mongotest.NewProxy(t, server.Addr(t)), held: make(chan struct{})}
	var err error
	c.direct, err = mongostore.New(client, mongostore.Config{Database: database, OpTimeout: mongotest.Timeout})
	require.NoError(t, err)
	opts = append([]*options.ClientOptions{mongotest.Through(c.proxy), options.Client().SetRetryWrites(false)}, opts...)
	storeConfig := mongostore.Config{Database: database, OpTimeout: time.Hour, OutcomeTimeout: mongotest.Timeout}
	c.store, err = mongostore.New(server.Client(t, opts...), storeConfig)
	require.NoError(t, err)
	cfg.MaxInFlight = 1
	c.timers = make(chan *time.Timer, 1000)
	cfg.NewTimer = func(_ time.Duration, overdue func()) *time.Timer {
		timer := time.AfterFunc(time.Hour, overdue) // tests expire it by hand
		c.timers <- timer
		return timer
	}
	c.admin, c.executions = admin.ForStore(c.store), client.Database(database).Collection("executions")
	c.admin.ResetBatchers(cfg)
	first, seen := c.create("first"), make(chan struct{})
	hold := mongotest.Once(mongotest.Hold(c.held), command)
	c.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		action := hold(m)
		if action != mongotest.Pass {
			close(seen)
		}
		return action
	})
	switch command {
	case "update":
		c.first = c.startCommit(t.Context(), first, mongostore.Changes{}, 0)
	case "insert":
		c.first = c.startCommit(t.Context(), &plainExecution{mongostore.Header{ID: "first insert"}}, mongostore.Changes{}, 0)
	case "find":
		c.first = startCall(c, 0, func() commitReturn { return commitReturn{err: c.store.Load(t.Context(), "first", first)} })
	}
	<-seen
	return c
}

func (c *batchFixture) create(id string) *plainExecution {
	c.t.Helper()
	run := &plainExecution{mongostore.Header{ID: id}}
	_, err := c.direct.Commit(c.t.Context(), run, mongostore.Changes{Processed: "before"})
	require.NoError(c.t, err)
	return run
}

func (c *batchFixture) load(id string) *plainExecution {
	c.t.Helper()
	var run plainExecution
	require.NoError(c.t, c.store.Load(c.t.Context(), id, &run))
	return &run
}

// startCall runs call in a goroutine, and returns once at least waiting calls are queued.
func startCall[T any](c *batchFixture, waiting int, call func() T) <-chan T {
	c.t.Helper()
	got := make(chan T, 1)
	go func() { got <- call() }()
	require.Eventually(c.t, func() bool { return c.admin.QueuedCalls() >= waiting }, mongotest.Timeout, time.Millisecond)
	return got
}

func (c *batchFixture) startCommit(ctx context.Context, run mongostore.Execution, ch mongostore.Changes, waiting int) <-chan commitReturn {
	c.t.Helper()
	return startCall(c, waiting, func() commitReturn {
		res, err := c.store.Commit(ctx, run, ch)
		return commitReturn{res, err}
	})
}

// holdSharedCommand makes the proxy hold the next request or reply of a command, depending on setHook, until
// release is called. reached is closed when the proxy has the message.
func holdSharedCommand(setHook func(mongotest.Hook), command string) (reached <-chan struct{}, release func()) {
	seen, released := make(chan struct{}), make(chan struct{})
	hold := mongotest.Once(mongotest.Hold(released), command)
	setHook(func(m *mongotest.Message) mongotest.Action {
		if m.Command != command || m.N == 1 { // the fixture's own command is the first
			return mongotest.Pass
		}
		action := hold(m)
		if action != mongotest.Pass {
			close(seen)
		}
		return action
	})
	return seen, func() { close(released) }
}

func onBothTopologies(t *testing.T, test func(t *testing.T, server *mongotest.Server)) {
	t.Parallel()
	servers := map[string]func(testing.TB) *mongotest.Server{"standalone": mongotest.Standalone, "replica set": mongotest.ReplicaSet}
	for name, server := range servers {
		t.Run(name, func(t *testing.T) { t.Parallel(); test(t, server(t)) })
	}
}
