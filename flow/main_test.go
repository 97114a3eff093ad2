package flow_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

// internalsOf returns the settings and the state of an engine that its API does not expose.
var internalsOf = flow.InternalsOf

// waitForSlowWrites keeps a shutdown from ending the write of an outcome on a busy machine.
func waitForSlowWrites(e *flow.Engine) { *internalsOf(e).ExtraWriteTime = time.Minute }

// fixture is a database with the collections of the default queue, and a fake clock.
type fixture struct {
	t      *testing.T
	server *mongotest.Server
	client *mongo.Client
	db     string
	clock  *mongostoretest.Clock
}

// onAnyServer runs test in parallel on mongotest.AnyServer.
func onAnyServer(t *testing.T, test func(t *testing.T, f *fixture)) {
	t.Helper()
	t.Parallel()
	test(t, newFixture(t, mongotest.AnyServer(t)))
}

// withTransactions runs test in parallel on a replica set, or under make test/sharded on the sharded cluster.
func withTransactions(t *testing.T, test func(t *testing.T, f *fixture)) {
	t.Helper()
	t.Parallel()
	if mongotest.WantsSharded() {
		test(t, newFixture(t, mongotest.Sharded(t)))
		return
	}
	test(t, newFixture(t, mongotest.ReplicaSet(t)))
}

func newFixture(t *testing.T, server *mongotest.Server) *fixture {
	t.Helper()
	return newFixtureFor(t, server, "flow", flow.Options{})
}

// newFixtureFor shares its database with the earlier tests that have the same schema, and so the same setup.
func newFixtureFor(t *testing.T, server *mongotest.Server, schema string, opts flow.Options) *fixture {
	t.Helper()
	f := &fixture{t: t, server: server, clock: new(mongostoretest.Clock)}
	f.client, f.db = server.IndexedDatabase(t, schema, func(client *mongo.Client, db string) {
		e := f.engineOn(client, mongostore.Config{Database: db}, opts)
		require.NoError(t, e.Setup(t.Context()))
		if server.IsSharded() {
			require.NoError(t, e.Shard(t.Context()))
		}
	})
	return f
}

// engine returns an engine on the fake clock. It has a store of its own, as another process would.
func (f *fixture) engine(opts flow.Options) *flow.Engine {
	f.t.Helper()
	return f.engineOn(f.client, mongostore.Config{Clock: f.clock}, opts)
}

// engineOn is like engine, with the given client and Config. The Config's Database may be empty.
func (f *fixture) engineOn(client *mongo.Client, cfg mongostore.Config, opts flow.Options) *flow.Engine {
	f.t.Helper()
	if cfg.Database == "" {
		cfg.Database = f.db
	}
	store := storetest.New(f.t, client, cfg)
	f.t.Cleanup(func() { require.NoError(f.t, store.Close(context.Background())) })
	return storetest.NewEngine(f.t, store, opts)
}

// drain executes the runs that are due, without advancing the clock.
func (f *fixture) drain(e *flow.Engine) {
	f.t.Helper()
	_, err := e.Drain(f.ctx())
	require.NoError(f.t, err)
}

// run calls e.Run in the background. stop ends it and waits; the end of the test does so too.
func (f *fixture) run(e *flow.Engine) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := e.Run(ctx); err != nil {
			f.t.Errorf("Run: %v", err)
		}
	}()
	stop = func() { cancel(); <-done }
	f.t.Cleanup(stop)
	return stop
}

// ctx turns a hang into a failure.
func (f *fixture) ctx() context.Context {
	ctx, cancel := context.WithTimeout(f.t.Context(), mongotest.Timeout)
	f.t.Cleanup(cancel)
	return ctx
}

// expectNoError is for steps and other goroutines, which must not end the test.
func (f *fixture) expectNoError(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Errorf("unexpected error: %v", err)
	}
}

func (f *fixture) describe(e *flow.Engine, id string) *flow.Description {
	f.t.Helper()
	d, err := e.Describe(f.ctx(), id)
	require.NoError(f.t, err)
	return d
}

// requireStatus also shows the run's error and pending calls if the status differs.
func (f *fixture) requireStatus(e *flow.Engine, id, status string) {
	f.t.Helper()
	d := f.describe(e, id)
	require.Equal(f.t, status, d.Summary.Status, "outcome %q, pending %+v", d.Summary.Outcome, d.Pending)
}

// checkpoints returns "<name>: <kind>" for each checkpoint of a run, oldest first.
func (f *fixture) checkpoints(e *flow.Engine, id string) (all []string) {
	f.t.Helper()
	for _, cp := range f.describe(e, id).Checkpoints {
		all = append(all, cp.Name+": "+cp.Kind)
	}
	return all
}

func start[In, Out any](f *fixture, w *flow.Workflow[In, Out], id string, in In) *flow.Handle[Out] {
	f.t.Helper()
	h, err := w.Start(f.ctx(), id, in)
	require.NoError(f.t, err)
	return h
}

func result[Out any](f *fixture, h *flow.Handle[Out]) Out {
	f.t.Helper()
	out, err := h.Result(f.ctx())
	require.NoError(f.t, err)
	return out
}
