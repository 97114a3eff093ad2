package faults_test

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// TestNothingRunsForAnUndoneCommit lets workers claim an event, a delivery and a run whose commits have reached only the primary.
// If replication resumes, each must run once. If the primary is killed instead, none may run.
func TestNothingRunsForAnUndoneCommit(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true, Nodes: 3})
	worker := newEarlyClaimApp(t, cluster.Client())
	worker.setUpAndRun(t)
	primary := cluster.Primary()
	secondaries := slices.DeleteFunc(cluster.Nodes(), func(n *mongotest.Node) bool { return n == primary })
	web := newEarlyClaimApp(t, primary.Client(shortSelectionTimeout)) // connected directly, so it cannot repeat a commit on a new primary
	unreplicated := primary.Client().Database(earlyClaimDatabase)
	require.NoError(t, web.submit(t.Context(), "first").wait()) // reserves sequence numbers, which needs a majority
	worker.awaitCalls(t, "first")

	setReplication(t, secondaries, false)
	submitted := web.submit(t.Context(), "delayed")
	worker.awaitClaimsWithoutCalls(t, unreplicated, "delayed")
	setReplication(t, secondaries, true)
	require.NoError(t, submitted.wait())
	worker.awaitCalls(t, "delayed")

	setReplication(t, secondaries, false)
	ctx, cancel := context.WithCancel(t.Context())
	submitted = web.submit(ctx, "undone")
	worker.awaitClaimsWithoutCalls(t, unreplicated, "undone")
	primary.Kill()
	cancel()
	setReplication(t, secondaries, true)
	require.Error(t, submitted.wait())
	cluster.Primary()
	primary.Restart() // rolls its writes back, and answers the abort that the web process keeps sending
	waitAllHealthy(t, cluster)

	require.NoError(t, newEarlyClaimApp(t, cluster.Client()).submit(t.Context(), "last").wait())
	worker.awaitCalls(t, "last")
	require.ErrorIs(t, worker.store.Load(t.Context(), "undone", &struct{ mongostore.Header }{}), mongostore.ErrNotFound)
	require.Empty(t, worker.callsFor("undone"), calledTooEarly)
	require.Len(t, worker.callsFor("delayed"), earlyClaimKinds)
}

const (
	earlyClaimDatabase = "early"
	earlyClaimKinds    = 3
	calledTooEarly     = "a handler or step ran for a commit that is not durable"
)

// earlyClaimApp is a process that uses the store, the outbox and flow. Each piece of work has an ID, which its handler records.
type earlyClaimApp struct {
	store    *mongostore.Store
	events   *outbox.Store
	bus      *outbox.Bus
	engine   *flow.Engine
	workflow *flow.Workflow[string, int]

	mu    sync.Mutex
	calls map[string][]string // the kinds of work, by ID
}

type earlyClaimEvent struct{ ID string }

func (earlyClaimEvent) EventType() string { return "early" }

func newEarlyClaimApp(t *testing.T, client *mongo.Client) *earlyClaimApp {
	a := &earlyClaimApp{calls: map[string][]string{}}
	var err error
	a.store, err = mongostore.New(client, mongostore.Config{
		Database: earlyClaimDatabase, SeqBlock: 1000, RelayKinds: mongostore.KindOutbox, OutcomeTimeout: 3 * time.Second,
	})
	require.NoError(t, err)
	a.events, err = outbox.New(client, outbox.Config{Database: earlyClaimDatabase, Prefix: "outbox_"})
	require.NoError(t, err)
	a.bus, err = outbox.NewBus(a.events, outbox.BusConfig{})
	require.NoError(t, err)
	handle := func(_ context.Context, e outbox.Event[earlyClaimEvent]) error {
		return a.record(e.Payload.ID, "delivery")
	}
	require.NoError(t, outbox.Subscribe(a.bus, "handler", handle, outbox.SubscribeOptions{}))
	a.engine, err = flow.New(a.store, flow.Options{})
	require.NoError(t, err)
	a.workflow = flow.Register(a.engine, "job", func(c *flow.Context, id string) (int, error) {
		return flow.Step(c, "work", func(context.Context) (int, error) { return 0, a.record(id, "step") })
	})
	return a
}

func (a *earlyClaimApp) setUpAndRun(t *testing.T) {
	require.NoError(t, a.store.Setup(t.Context()))
	require.NoError(t, a.events.Setup(t.Context()))
	require.NoError(t, a.engine.Setup(t.Context()))
	relay, err := a.store.NewRelay(mongostore.Handlers{
		Outbox: func(_ context.Context, e mongostore.OutboxEntry) error { return a.record(e.ExecutionID, "event") },
	}, mongostore.RelayConfig{})
	require.NoError(t, err)
	mongotest.RunInBackground(t, relay.Run)
	mongotest.RunInBackground(t, a.bus.Run)
	mongotest.RunInBackground(t, a.engine.Run)
}

func (a *earlyClaimApp) record(id, kind string) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.calls[id] = append(a.calls[id], kind)
	return nil
}

func (a *earlyClaimApp) callsFor(id string) []string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Clone(a.calls[id])
}

// submission receives the error of each kind of work.
type submission chan error

func (s submission) wait() (err error) {
	for range earlyClaimKinds {
		err = errors.Join(err, <-s)
	}
	return err
}

// submit commits each kind of work in the background.
func (a *earlyClaimApp) submit(ctx context.Context, id string) submission {
	errs := make(submission, earlyClaimKinds)
	go func() {
		job := &struct{ mongostore.Header }{mongostore.Header{ID: id}}
		_, err := a.store.Commit(ctx, job, mongostore.Changes{Emits: []mongostore.Emit{{Event: id}}})
		errs <- err
	}()
	go func() {
		errs <- a.events.Transaction(ctx, func(ctx context.Context) error {
			return a.bus.Publish(ctx, outbox.PublishOptions{ID: id, Key: id}, earlyClaimEvent{id})
		})
	}()
	go func() {
		_, err := a.workflow.Start(ctx, id, id)
		errs <- err
	}()
	return errs
}

// awaitCalls also waits until the event and the run are acknowledged, so that their writes are not in flight when replication stops.
func (a *earlyClaimApp) awaitCalls(t *testing.T, id string) {
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		require.ElementsMatch(c, []string{"event", "delivery", "step"}, a.callsFor(id))
		for _, store := range []*mongostore.Store{a.store, a.engine.Store()} {
			stats, err := store.Stats(t.Context())
			require.NoError(c, err)
			require.Zero(c, stats.Pending)
		}
	}, mongotest.Timeout, 10*time.Millisecond)
}

// awaitClaimsWithoutCalls announces the work until all of it is claimed, and checks that none of it has run.
func (a *earlyClaimApp) awaitClaimsWithoutCalls(t *testing.T, db *mongo.Database, id string) {
	require.Eventually(t, func() bool {
		for _, prefix := range []string{"", "flow_"} {
			assert.NoError(t, announceIfUnclaimed(t.Context(), db, prefix, id))
		}
		return countLeases(t, db, id) == earlyClaimKinds || len(a.callsFor(id)) > 0
	}, mongotest.Timeout, 10*time.Millisecond)
	require.Empty(t, a.callsFor(id), calledTooEarly)
}

// announceIfUnclaimed repeats the notification of an execution's first commit. The product's own notification can overtake the commit,
// and a relay then finds the commit only once it is durable.
func announceIfUnclaimed(ctx context.Context, db *mongo.Database, prefix, id string) error {
	unclaimed := bson.M{"_id": id, "lease": nil, "due_at": bson.M{"$ne": nil}} // finished work has no lease either
	doc, err := db.Collection(prefix+"executions").FindOne(ctx, unclaimed).Raw()
	if errors.Is(err, mongo.ErrNoDocuments) {
		return nil
	}
	if err != nil {
		return err
	}
	commit := notify.Commit{ExecutionID: id, ID: bson.ObjectID(document.SlotOf(doc, 1)), IsInFlight: true}
	notifier := notify.New(db, prefix, slog.Default())
	notifier.NotifyOfCommit(doc.Lookup("due_at").Double(), commit)
	return notifier.Flush(ctx)
}

func countLeases(t *testing.T, db *mongo.Database, id string) (leases int64) {
	leased := bson.M{"_id": id, "lease.token": bson.M{"$exists": true}}
	for collection, filter := range map[string]bson.M{
		"executions": leased, "flow_executions": leased, "outbox_deliveries": {"key": id, "status": "processing"},
	} {
		n, err := db.Collection(collection).CountDocuments(t.Context(), filter)
		assert.NoError(t, err)
		leases += n
	}
	return leases
}
