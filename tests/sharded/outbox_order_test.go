package sharded_test

import (
	"cmp"
	"context"
	"io"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// A claim gives back the second delivery, and makes it wait, while another claim checks the queue for the third.
func (f *outboxFixture) testPredecessorStartsToWait(t *testing.T) {
	key := f.keyOn(1)
	require.NoError(t, f.append(t.Context(), f.message(0, "racing", key), f.message(0, "racing", key), f.message(0, "racing", key)))
	require.NoError(t, f.store.Complete(t.Context(), outboxClaim(t, f.store, "racing", 1)...))
	set := func(sequence int, update bson.M) {
		_, err := f.deliveries().UpdateOne(t.Context(), bson.M{"key": key, "sequence": sequence}, update)
		assert.NoError(t, err)
	}
	set(2, bson.M{"$set": bson.M{"due_at": time.Now().Add(time.Hour)}, "$unset": bson.M{"suspect_since": ""}})
	set(3, bson.M{
		"$set":   bson.M{"status": "pending", "active_lane": "racing:" + key, "due_at": time.Now().Add(-time.Second)},
		"$unset": bson.M{"waiting_lane": "", "suspect_since": ""},
	})
	var leased, raced atomic.Bool
	var once sync.Once
	s := f.newStore(t, options.Client().SetMonitor(&event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		if !e.Command.Lookup("updates", "0", "u", "$set", "token").IsZero() {
			leased.Store(true)
		}
		if leased.Load() && !e.Command.Lookup("filter", "active_lane").IsZero() {
			once.Do(func() {
				set(2, bson.M{"$set": bson.M{"status": "waiting", "waiting_lane": "racing:" + key}, "$unset": bson.M{"active_lane": "", "due_at": ""}})
				raced.Store(true)
			})
		}
	}}))
	ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"racing"}, Limit: 1})
	require.NoError(t, err)
	require.True(t, raced.Load())
	for _, d := range ds {
		require.EqualValues(t, 2, d.Sequence)
	}
}

// Append cannot see the first event, so the second is pending, and Bury makes the third pending.
func (f *outboxFixture) testLateDeliveryBeforeADeadLetter(t *testing.T) {
	key := f.keyOn(1)
	f.cluster.MoveChunkOf(f.db.Name(), "outbox_keys", key, 0)
	first := f.message(0, "hidden", key)
	second := f.message(0, "hidden", key)
	f.appendWithLateCommit(t, 1, first, "outbox_keys", bson.M{"_id": key})
	require.NoError(t, f.append(t.Context(), second, f.message(0, "hidden", key)))
	require.NoError(t, f.store.Bury(t.Context(), &outbox.Delivery{ID: "hidden:" + second.ID}, nil))
	require.Equal(t, first.ID, outboxClaim(t, f.store, "hidden", 1)[0].Message.ID)
}

// The secondaries stop replicating after a claim has leased the second delivery, and before the first is completed.
func TestUnreplicatedCompletionAdmitsNoSuccessor(t *testing.T) {
	t.Parallel()
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1, Members: 3})
	f := newOutboxFixture(t, cluster, "hashed")
	key := f.keyOn(1)
	require.NoError(t, f.append(t.Context(), f.message(1, "h", key), f.message(1, "h", key)))
	first := outboxClaim(t, f.store, "h", 1)[0]
	require.ErrorIs(t, f.store.Transaction(t.Context(), func(ctx context.Context) error { // makes the second delivery pending
		return cmp.Or(f.store.Complete(ctx, first), io.EOF)
	}), io.EOF)
	leased := make(chan error, 1)
	mayRead := make(chan struct{})
	decided := make(chan string, 10)
	var hasLease atomic.Bool
	s := f.newStore(t, options.Client().SetMonitor(&event.CommandMonitor{
		// The claim is held before its first read begins, because it gives a delivery back if that read is slow.
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if e.CommandName == "update" && !hasLease.Swap(true) {
				leased <- nil
				<-mayRead
			}
		},
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if e.CommandName == "update" && hasLease.Load() {
				wait.TrySend(decided, "given back")
			}
		},
	}))
	claimEnded := inBackground(func() error {
		_, err := s.Claim(patientContext(t), outbox.ClaimOptions{Handlers: []string{"h"}, LeaseFor: time.Hour})
		wait.TrySend(decided, "returned")
		return err
	})
	require.NoError(t, mongotest.Receive(t, leased))

	setReplicationPause(t, cluster.Shard(1), "alwaysOn")
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	require.ErrorIs(t, f.store.Complete(ctx, first), mongostore.ErrUnknownOutcome)
	require.Equal(t, 1, f.count(t, bson.M{"key": key, "status": "completed"}), "the primary has applied the completion")
	close(mayRead)

	require.Equal(t, "given back", mongotest.Receive(t, decided))
	setReplicationPause(t, cluster.Shard(1), "off")
	require.NoError(t, mongotest.Receive(t, claimEnded))
}

func setReplicationPause(t *testing.T, shard *mongotest.Cluster, mode string) {
	primary := shard.Primary()
	for _, node := range shard.Nodes() {
		if node != primary {
			setFailPoint(t, node.Client(), "stopReplProducer", mode)
		}
	}
}
