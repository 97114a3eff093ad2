package flow_test

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// process is an engine with its own client, whose polls are an hour apart.
type process struct {
	*flow.Engine
	client *mongo.Client
	sent   *mongotest.Commands
	proxy  *mongotest.Proxy
}

func newProcess(f *fixture, opts flow.Options) *process {
	p := &process{sent: &mongotest.Commands{IncludeNotifier: true}, proxy: mongotest.NewProxy(f.t, f.server.Addr(f.t))}
	p.client = mongotest.Connect(f.t, p.proxy.URI(), mongotest.Through(p.proxy), options.Client().SetMonitor(p.sent.Monitor()))
	opts.PollEvery = time.Hour
	p.Engine = f.engineOn(p.client, mongostore.Config{}, opts)
	*internalsOf(p.Engine).FallbackPollInterval = 100 * 365 * 24 * time.Hour // polls are at multiples of the interval
	*internalsOf(p.Engine).MaxWatchInterval = time.Hour
	*internalsOf(p.Engine).TimeSlice = 10 * time.Hour
	return p
}

func (p *process) awaitCommand(f *fixture, what string, matches func(mongotest.Command) bool) {
	f.t.Helper()
	pollUntil(f, what, func() bool { return slices.ContainsFunc(p.sent.Commands(), matches) })
}

func (p *process) awaitListening(f *fixture) {
	f.t.Helper()
	p.awaitCommand(f, "it listens", func(c mongotest.Command) bool { return c.Name == "getMore" })
}

// runUntilIdle returns once the engine listens, and has found nothing to do.
func (p *process) runUntilIdle(f *fixture) {
	f.run(p.Engine)
	p.awaitListening(f)
	p.awaitCommand(f, "it is idle", func(c mongotest.Command) bool { return c.Body.Lookup("filter", "due_at", "$gt").Type != 0 })
}

// withWebAndWorker runs test with two processes whose workflow "w" is fn. Only the worker executes runs.
func withWebAndWorker(t *testing.T, fn call, test func(f *fixture, web, worker *process, w *flow.Workflow[int, int])) {
	t.Parallel()
	f := newFixture(t, mongotest.ReplicaSet(t))
	web := newProcess(f, flow.Options{})
	worker := newProcess(f, flow.Options{})
	registerProcedure(worker.Engine, "w", fn)
	worker.runUntilIdle(f)
	test(f, web, worker, registerProcedure(web.Engine, "w", fn))
}

// slowStep returns a step that lasts until release is closed or its ctx ends, and a channel that is closed when it begins.
func slowStep(release <-chan struct{}, opts ...flow.StepOptions) (_ call, begun <-chan struct{}) {
	hasBegun := make(chan struct{})
	begin := sync.OnceFunc(func() { close(hasBegun) })
	return func(c *flow.Context) error {
		return flow.Do(c, "slow", func(ctx context.Context) error {
			begin()
			select {
			case <-release:
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		}, opts...)
	}, hasBegun
}

func TestResultNeedsNoPoll(t *testing.T) {
	release := make(chan struct{})
	step, begun := slowStep(release)
	withWebAndWorker(t, step, func(f *fixture, web, _ *process, w *flow.Workflow[int, int]) {
		start(f, w, "r", 0)
		awaitClosed(f, begun)
		done := make(chan error, 1)
		go func() { _, err := w.Handle("r").Result(f.ctx()); done <- err }()
		web.awaitListening(f)
		pollUntil(f, "Result has read the run again", func() bool { return len(commandsTo(web.sent, "find flow_executions")) >= 2 })

		close(release)

		require.NoError(t, mongotest.Receive(t, done))
	})
}

func TestAskBesideASlowStepNeedsNoPoll(t *testing.T) {
	release := make(chan struct{})
	step, begun := slowStep(release)
	answer := func(c *flow.Context) error { return flow.Answer(c, "double", 0, func(n int) int { return 2 * n }) }
	fn := inParallel(step, inOrder(answer, answer, waitFor("never")))
	withWebAndWorker(t, fn, func(f *fixture, web, _ *process, w *flow.Workflow[int, int]) {
		defer close(release)
		start(f, w, "r", 0)
		awaitClosed(f, begun)

		for n, key := range []string{"first", "second"} {
			var reply int
			require.NoError(t, web.Ask(f.ctx(), "r", "double", n+1, key, &reply))
			require.Equal(t, 2*(n+1), reply)
		}
	})
}

func TestCancelInterruptsAStepWithoutAPoll(t *testing.T) {
	step, begun := slowStep(nil, flow.StepOptions{Interruptible: true})
	withWebAndWorker(t, step, func(f *fixture, web, _ *process, w *flow.Workflow[int, int]) {
		h := start(f, w, "r", 0)
		awaitClosed(f, begun)

		require.NoError(t, web.Cancel(f.ctx(), "r"))

		_, err := h.Result(f.ctx())
		require.ErrorIs(t, err, flow.ErrCancelled)
	})
}

func TestLostNotificationsOnlyCostTime(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for polls")
	t.Parallel()
	f := newFixture(t, mongotest.ReplicaSet(t))
	step, begun := slowStep(nil, flow.StepOptions{Interruptible: true})
	var lost atomic.Int32
	engine := func() (*flow.Engine, *mongotest.Proxy) {
		network := mongotest.NewProxy(t, f.server.Addr(t))
		network.ShowHousekeeping(true)
		network.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "aggregate" && commandTarget(m.Request) == "aggregate flow_bell" {
				lost.Add(1)
				return mongotest.Reject(2)
			}
			return mongotest.Pass
		})
		client := mongotest.Connect(t, network.URI(), mongotest.Through(network))
		return f.engineOn(client, mongostore.Config{}, flow.Options{PollEvery: 50 * time.Millisecond}), network
	}
	worker, workerNetwork := engine()
	web, webNetwork := engine()
	registerProcedure(worker, "w", step)
	f.run(worker)
	defer workerNetwork.OnRequest(mongotest.Always(mongotest.Pass)) // a listener needs a notification to stop
	defer webNetwork.OnRequest(mongotest.Always(mongotest.Pass))

	h := start(f, registerProcedure(web, "w", step), "r", 0)
	awaitClosed(f, begun)
	require.NoError(t, web.Cancel(f.ctx(), "r"))
	_, err := h.Result(f.ctx())

	require.ErrorIs(t, err, flow.ErrCancelled)
	require.Positive(t, lost.Load())
}

func countNotifications(f *fixture, filter bson.M) int64 {
	n, err := f.client.Database(f.db).Collection("flow_bell").CountDocuments(f.ctx(), filter)
	require.NoError(f.t, err)
	return n
}

// inSlowTransaction calls write in a transaction of the driver, which lasts until the process has looked for its commit in vain.
func (p *process) inSlowTransaction(f *fixture, write func(ctx context.Context) error) {
	session, err := p.client.StartSession()
	require.NoError(f.t, err)
	defer session.EndSession(context.Background())
	_, err = session.WithTransaction(f.ctx(), func(ctx context.Context) (any, error) {
		p.sent.Reset()
		err := write(ctx)
		if err != nil {
			return nil, err
		}
		pollUntil(f, "a read has missed the commit, and another follows", func() bool {
			return len(slices.DeleteFunc(p.sent.Commands(), func(c mongotest.Command) bool {
				return rawbson.String(c.Body.Lookup("comment")) != notify.VisibilityComment
			})) >= 2
		})
		return nil, nil
	})
	require.NoError(f.t, err)
}

// holdSearches keeps the process from finding work of which no notification tells it, until release is called.
func (p *process) holdSearches() (release func()) {
	released := make(chan struct{})
	p.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Request.Lookup("filter", "due_at").Type != 0 {
			return mongotest.Hold(released)
		}
		return mongotest.Pass
	})
	return func() { close(released) }
}

func TestWritesInATransactionOfTheDriverNeedNoPoll(t *testing.T) {
	release := make(chan struct{})
	step, begun := slowStep(release)
	fn := inParallel(step, func(c *flow.Context) error {
		err := awaitBareSignal(c, "go")
		if err != nil {
			return err
		}
		return flow.Do(c, "release", func(context.Context) error { close(release); return nil })
	})
	withWebAndWorker(t, fn, func(f *fixture, web, worker *process, w *flow.Workflow[int, int]) {
		defer worker.holdSearches()()
		web.inSlowTransaction(f, func(ctx context.Context) error { _, err := w.Start(ctx, "r", 0); return err })
		awaitClosed(f, begun)
		web.inSlowTransaction(f, func(ctx context.Context) error { return web.Signal(ctx, "r", "go", nil, "") })
		result(f, w.Handle("r"))
	})
}

func TestWorkerClaimsANamedRunWithOneCommand(t *testing.T) {
	var steps stepJournal
	withWebAndWorker(t, inOrder(steps.step("a"), steps.step("b")), func(f *fixture, web, worker *process, w *flow.Workflow[int, int]) {
		defer worker.holdSearches()()
		// An early notification can overtake its commit, after which the worker searches. A transaction sends none.
		web.inSlowTransaction(f, func(ctx context.Context) error {
			worker.sent.Reset()
			_, err := w.Start(ctx, "alice", 0)
			return err
		})
		result(f, w.Handle("alice"))

		var targets []string
		for _, command := range worker.sent.Commands() {
			target := commandTarget(command.Body)
			isWrite := target == "findAndModify flow_executions" || target == "update flow_executions"
			isReplay := target == "find flow_checkpoints" && command.Body.Lookup("limit").Type == 0 // the scan for orphans has a limit
			if isWrite || isReplay {
				targets = append(targets, target)
			}
		}
		require.Equal(t, []string{"findAndModify flow_executions", "update flow_executions"}, targets)
		require.Equal(t, []string{"a", "b"}, steps.all())

		client, database := f.server.Database(t) // without the plans that earlier tests have cached
		_, err := client.Database(database).Collection("flow_executions").InsertMany(f.ctx(), []bson.M{{"_id": "alice"}, {"_id": "bob"}})
		require.NoError(t, err)
		claim := commandsTo(worker.sent, "findAndModify flow_executions")[0]
		require.EqualValues(t, 1, mongotest.Explain(t, client.Database(database), claim).DocsExamined)

		require.Positive(t, countNotifications(f, bson.M{"execution": "alice"}))
		require.NoError(t, web.Erase(f.ctx(), "alice"))
		require.Zero(t, countNotifications(f, bson.M{"execution": "alice"}), "Erase has left the ID")
	})
}
