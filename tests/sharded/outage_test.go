package sharded_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestADeadShardFailsNoCallForAHealthyOne(t *testing.T) {
	t.Parallel()
	const callers, rounds = 32, 10
	c := startExecutionsCluster(t)
	var commands mongotest.Commands
	store := c.open(options.Client().SetMonitor(commands.Monitor()))
	healthy, dead := c.idsOn(0, callers*rounds), c.idsOn(1, 2*callers)
	existing := make([]*execution, callers)
	for i := range existing {
		existing[i] = c.create(store, dead[i], 0)
	}
	c.Shard(1).Node(0).Kill()
	commands.Reset()

	// The first round also makes calls for the dead shard, which share commands with the others.
	var doomed, working sync.WaitGroup
	doomedCtx, stopDoomed := context.WithCancel(t.Context())
	for i := range callers {
		working.Go(func() {
			for round, id := range healthy[i*rounds : (i+1)*rounds] {
				beside := func(call func()) {
					if round == 0 && i%2 == 0 {
						doomed.Go(call)
					}
				}
				exe := newExecution(id)
				beside(func() { _, _ = store.Commit(doomedCtx, newExecution(dead[callers+i]), mongostore.Changes{}) })
				_, insertErr := store.Commit(t.Context(), exe, mongostore.Changes{})
				beside(func() { _ = store.Load(doomedCtx, dead[i], &execution{}) })
				loadErr := store.Load(t.Context(), id, exe)
				beside(func() { _, _ = store.Commit(doomedCtx, existing[i], mongostore.Changes{}) })
				_, updateErr := store.Commit(t.Context(), exe, mongostore.Changes{})
				assert.EqualValues(t, 2, exe.Version)
				assert.NoError(t, errors.Join(insertErr, loadErr, updateErr))
			}
		})
	}
	working.Wait()
	stopDoomed()
	c.Shard(1).Node(0).Restart()
	doomed.Wait()

	require.True(t, slices.ContainsFunc(commands.Commands(), func(command mongotest.Command) bool {
		return !command.Body.Lookup("documents", "1").IsZero()
	}), "no insert was shared")
}

// partialPolls records the IDs that polls return while a shard is silent.
type partialPolls struct{ ids sync.Map }

func (p *partialPolls) record(_ context.Context, e *event.CommandSucceededEvent) {
	if partial, _ := e.Reply.Lookup("cursor", "partialResultsReturned").BooleanOK(); partial {
		id, _ := e.Reply.Lookup("cursor", "firstBatch", "0", "_id").StringValueOK()
		p.ids.Store(id, true)
	}
}

// callUntilFound repeats call until a poll has returned id first. On a busy machine, a healthy shard can miss a poll's
// timeout too.
func (p *partialPolls) callUntilFound(t *testing.T, id string, call func()) {
	t.Helper()
	p.ids.Clear()
	for began, found := time.Now(), false; !found; _, found = p.ids.Load(id) {
		require.Less(t, time.Since(began), mongotest.Timeout, "no poll returned %s", id)
		call()
	}
}

func TestClaimAndDrainReportAnUnavailableShard(t *testing.T) {
	t.Parallel()
	c := startExecutionsCluster(t)
	var polls partialPolls
	store := c.open(options.Client().SetMonitor(&event.CommandMonitor{Succeeded: polls.record}))
	healthy, parent := c.idsOn(0, 2), c.idsOn(0, 3)[2]
	for _, id := range append(c.idsOn(1, 1), healthy...) {
		c.create(store, id, 1)
	}
	c.Shard(1).Node(0).Kill()

	var leases []*mongostore.Lease
	var err error
	polls.callUntilFound(t, healthy[0], func() {
		leases, err = store.Claim(patientContext(t), mongostore.ClaimOptions{Limit: 1, LeaseFor: time.Hour})
	})
	require.NoError(t, err)
	require.Len(t, leases, 1)
	require.Equal(t, healthy[0], leases[0].ExecutionID)

	spawned := inBackground(func() error { // creates the counter for spawns, which reads executions
		_, err := store.Commit(patientContext(t), newExecution(parent), mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: "child"}}})
		return err
	})
	relay, err := store.NewRelay(mongostore.Handlers{Outbox: func(context.Context, mongostore.OutboxEntry) error { return nil }}, mongostore.RelayConfig{})
	require.NoError(t, err)
	var delivered int
	polls.callUntilFound(t, healthy[1], func() { delivered, err = relay.Drain(t.Context()) })
	require.Error(t, err, "the dead shard may have due work")
	require.Equal(t, 1, delivered)
	require.NoError(t, mongotest.Receive(t, spawned))

	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	leases, err = store.Claim(ctx, mongostore.ClaimOptions{})
	require.Error(t, err)
	require.Empty(t, leases)
}

func TestClaimKeepsTheLeasesOfHealthyShards(t *testing.T) {
	t.Parallel()
	c := startExecutionsCluster(t)
	healthy, lagging := c.idsOn(0, 1)[0], c.idsOn(1, 1)[0]
	var store *mongostore.Store
	var salvageRead atomic.Int64
	rivalClaim := func(_ context.Context, e *event.CommandSucceededEvent) {
		if e.RequestID == salvageRead.Load() {
			leases, _ := store.Claim(patientContext(t), mongostore.ClaimOptions{LeaseFor: time.Hour})
			assert.Empty(t, leases, "the rival has released the first claim's lease")
		}
	}
	store = c.openOn(c.Client(options.Client().SetMonitor(&event.CommandMonitor{
		Succeeded: rivalClaim,
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if !e.Command.Lookup("filter", "lease.token").IsZero() {
				salvageRead.CompareAndSwap(0, e.RequestID)
			}
		},
	})), mongostore.Config{OpTimeout: 2 * time.Second})
	writer := c.open()
	c.create(writer, lagging, 1)
	c.create(writer, healthy, 1)
	setFailPoint(t, c.Shard(1).Client(), "disableSnapshotting", "alwaysOn")

	leases, err := store.Claim(patientContext(t), mongostore.ClaimOptions{LeaseFor: time.Hour})
	require.NoError(t, err)
	require.Len(t, leases, 1)
	require.Equal(t, leases[0].Token, c.stored(c.Client(), healthy).Lookup("lease", "token").StringValue())
}

// A shard without a majority answers polls, but never confirms a claim.
func TestRelayDeliversWhileAShardHasNoMajority(t *testing.T) {
	t.Parallel()
	c := startExecutionsCluster(t)
	writer, store := c.open(), c.openOn(c.Client(), mongostore.Config{OpTimeout: 2 * time.Second})
	healthy, lagging := c.idsOn(0, 3), c.idsOn(1, 3)
	for i := range healthy {
		c.create(writer, lagging[i], 1)
		c.create(writer, healthy[i], 1)
	}
	shard := c.Shard(1).Client()
	setFailPoint(t, shard, "disableSnapshotting", "alwaysOn")

	delivered := make(chan string, 100)
	runRelay(t, store, mongostore.RelayConfig{}, func(_ context.Context, e mongostore.OutboxEntry) error {
		delivered <- e.ExecutionID
		return nil
	})
	require.ElementsMatch(t, healthy, receiveDistinct(t, delivered, healthy))

	setFailPoint(t, shard, "disableSnapshotting", "off")
	c.create(writer, c.idsOn(1, 4)[3], 0)
	receiveDistinct(t, delivered, lagging)
}
