package sharded_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestCommitAppliedByAShardThatThenDiesSucceeds(t *testing.T) {
	t.Parallel()
	c := startExecutionsCluster(t)
	id := c.idsOn(1, 1)[0]
	replied := make(chan struct{})
	signal := sync.OnceFunc(func() { close(replied) })
	client := c.Client(options.Client().SetMonitor(&event.CommandMonitor{Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
		if e.CommandName == "update" {
			signal()
		}
	}}))
	store := c.openOn(client, mongostore.Config{OpTimeout: mongotest.Timeout}) // by default, the store would give up before the router
	exe := c.create(store, id, 0)

	shard := c.Shard(1).Client()
	setFailPoint(t, shard, "hangAfterBatchUpdate", "alwaysOn")
	committed := inBackground(func() error {
		_, err := store.Commit(patientContext(t), exe, mongostore.Changes{})
		return err
	})
	await(t, "the shard has the commit", func() bool { return c.stored(shard, id).Lookup("version").AsInt64() == 2 })
	require.NoError(t, shard.Database("admin").RunCommand(t.Context(), bson.D{{Key: "fsync", Value: 1}}).Err())
	c.Shard(1).Node(0).Kill()
	mongotest.Receive(t, replied) // the router has given up on the shard
	c.Shard(1).Node(0).Restart()

	require.NoError(t, mongotest.Receive(t, committed))
	require.EqualValues(t, 2, exe.Version)
	require.EqualValues(t, 2, c.stored(c.Client(), id).Lookup("version").AsInt64())
}

func TestRelayDeliversWhileAShardIsUnavailable(t *testing.T) {
	t.Parallel()
	for name, outage := range map[string]struct{ begin, end func(*mongotest.Node) }{
		"Killed": {(*mongotest.Node).Kill, (*mongotest.Node).Restart},
		"Paused": {(*mongotest.Node).Pause, (*mongotest.Node).Resume},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := startExecutionsCluster(t)
			store := c.open(options.Client().SetTimeout(time.Minute)) // with a Timeout, the driver sets maxTimeMS itself
			unavailable, healthy := c.idsOn(0, 14), c.idsOn(1, 14)
			for i := range healthy {
				c.create(store, unavailable[i], 1)
				c.create(store, healthy[i], 1)
			}

			outage.begin(c.Shard(0).Node(0)) // the primary shard, which also has the counters and the bell
			delivered := make(chan string, 100)
			runRelay(t, store, mongostore.RelayConfig{StopTimeout: time.Second}, func(_ context.Context, e mongostore.OutboxEntry) error {
				delivered <- e.ExecutionID
				return nil
			})
			require.ElementsMatch(t, healthy, receiveDistinct(t, delivered, healthy))

			outage.end(c.Shard(0).Node(0))
			receiveDistinct(t, delivered, unavailable)
		})
	}
}

func TestLoadSeesATransactionThatOneShardCommitsLate(t *testing.T) {
	t.Parallel()
	c := startExecutionsCluster(t)
	client, id := c.Client(), c.idsOn(1, 1)[0]
	store := c.openOn(client, mongostore.Config{})
	events, err := outbox.New(client, outbox.Config{Database: c.db})
	require.NoError(t, err)
	require.NoError(t, events.Setup(t.Context()))

	shard := c.Shard(1).Client()
	setFailPoint(t, shard, "hangBeforeCommitingTxn", "alwaysOn")
	committed := inBackground(func() error {
		return events.Transaction(patientContext(t), func(ctx context.Context) error {
			if err := appendOneEvent(ctx, events, id); err != nil {
				return err
			}
			_, err := store.Commit(ctx, newExecution(id), mongostore.Changes{})
			return err
		})
	})
	await(t, "the event is visible", func() bool {
		claimed, err := events.Claim(patientContext(t), outbox.ClaimOptions{Handlers: []string{"mail"}})
		require.NoError(t, err)
		return len(claimed) == 1
	})

	loaded := inBackground(func() error { return store.Load(patientContext(t), id, &execution{}) })
	await(t, "the load returns or waits", func() bool { return len(loaded) > 0 || isBlockingARead(t, shard) })
	setFailPoint(t, shard, "hangBeforeCommitingTxn", "off")
	require.NoError(t, mongotest.Receive(t, loaded))
	require.NoError(t, mongotest.Receive(t, committed))
}

func isBlockingARead(t *testing.T, shard *mongo.Client) bool {
	var current struct{ Inprog []bson.Raw }
	command := bson.D{{Key: "currentOp", Value: 1}, {Key: "op", Value: "query"}, {Key: "prepareReadConflicts", Value: bson.M{"$gt": 0}}}
	require.NoError(t, shard.Database("admin").RunCommand(t.Context(), command).Decode(&current))
	return len(current.Inprog) > 0
}

func TestRenewalReachesALeaseWhoseChunkMoves(t *testing.T) {
	t.Parallel()
	c := startExecutionsCluster(t)
	moving, staying := c.idsOn(0, 1)[0], c.idsOn(1, 1)[0]
	var commands mongotest.Commands
	recorder, sent, succeeded := commands.Monitor(), make(chan struct{}, 100), make(chan struct{}, 100)
	var renewals sync.Map
	store := c.open(options.Client().SetMonitor(&event.CommandMonitor{
		Started: func(ctx context.Context, e *event.CommandStartedEvent) {
			recorder.Started(ctx, e)
			if _, err := e.Command.LookupErr("updates", "0", "u", "$max", "lease.until"); err == nil {
				renewals.Store(e.RequestID, true)
				sent <- struct{}{}
			}
		},
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if _, isRenewal := renewals.Load(e.RequestID); isRenewal && e.Reply.Lookup("writeErrors").IsZero() {
				succeeded <- struct{}{}
			}
		},
	}))
	c.create(store, moving, 1)
	c.create(store, staying, 1)
	started := make(chan string, 100)
	cfg := mongostore.RelayConfig{LeaseFor: 32 * time.Second, StopTimeout: time.Millisecond} // renews after 8 s, with a timeout of 4 s
	runRelay(t, store, cfg, func(ctx context.Context, e mongostore.OutboxEntry) error {
		started <- e.ExecutionID
		<-ctx.Done()
		return ctx.Err()
	})
	receiveDistinct(t, started, []string{moving, staying})
	leaseEnd := func() float64 { return c.stored(c.Client(), moving).Lookup("lease", "until").Double() }
	before := leaseEnd()

	// The renewal reaches the new owner before the chunk, and the old owner after the chunk has left.
	mongotest.FailCommand(t, c.Shard(0).Client(), mongotest.FailPoint{
		Commands: []string{"update"}, Namespace: c.db + ".executions", Internal: true, Times: 1, Block: 3 * time.Second,
	})
	mongotest.Receive(t, sent)
	c.MoveChunkOf(c.db, "executions", moving, 1)
	mongotest.Receive(t, succeeded)
	if renewedSeparately := len(sent) > 0; renewedSeparately { // the first renewal timed out on a slow machine
		await(t, "the lease is renewed", func() bool { return leaseEnd() > before })
	}
	require.Greater(t, leaseEnd(), before)
	for _, command := range commands.Commands() {
		require.NotContains(t, command.Body.String(), `"multi": true`)
	}
}

func TestClaimWaitsForTheMajorityOfItsShard(t *testing.T) {
	t.Parallel()
	c := startExecutionsCluster(t)
	lagging := 1 - c.ShardOf(c.db, "executions", "") // not the shard that a write to the empty ID reaches
	store, id := c.openOn(c.Client(), mongostore.Config{OpTimeout: time.Minute}), c.idsOn(lagging, 1)[0]
	c.create(store, id, 1)

	shard := c.Shard(lagging).Client()
	setFailPoint(t, shard, "disableSnapshotting", "alwaysOn") // stops the majority commit point
	var leases []*mongostore.Lease
	claimed := inBackground(func() (err error) {
		leases, err = store.Claim(patientContext(t), mongostore.ClaimOptions{LeaseFor: time.Minute})
		return err
	})
	time.Sleep(4 * time.Second) // the lag, which is longer than a claim waits for its first write
	setFailPoint(t, shard, "disableSnapshotting", "off")
	c.create(store, c.idsOn(lagging, 2)[1], 0)

	require.NoError(t, mongotest.Receive(t, claimed))
	require.Len(t, leases, 1)
	require.Equal(t, 1, leases[0].Attempt)
	require.Equal(t, leases[0].Token, c.stored(c.Client(), id).Lookup("lease", "token").StringValue())
}
