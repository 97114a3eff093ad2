package sharded_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// outboxRecorder is a bus whose handler records its calls.
type outboxRecorder struct {
	*outbox.Bus
	mu       sync.Mutex
	attempts map[string]int // by event ID
}

func newOutboxRecorder(t *testing.T, s *outbox.Store, handler string) *outboxRecorder {
	t.Helper()
	bus, err := outbox.NewBus(s, outbox.BusConfig{StopTimeout: time.Second})
	require.NoError(t, err)
	r := &outboxRecorder{Bus: bus, attempts: map[string]int{}}
	require.NoError(t, outbox.Subscribe(bus, handler, func(_ context.Context, e outbox.Event[outboxNote]) error {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.attempts[e.ID] = e.Attempt
		return nil
	}, outbox.SubscribeOptions{}))
	return r
}

func (r *outboxRecorder) start(t *testing.T) {
	t.Helper()
	mongotest.RunInBackground(t, r.Run)
}

// awaitFirstAttempts waits until the handler has received the messages, each on its first attempt.
func (r *outboxRecorder) awaitFirstAttempts(t *testing.T, msgs ...outbox.Message) {
	t.Helper()
	began := time.Now()
	for _, m := range msgs {
		attempt := 0
		await(t, m.ID+" is delivered", func() bool {
			r.mu.Lock()
			defer r.mu.Unlock()
			attempt = r.attempts[m.ID]
			return attempt > 0
		})
		require.Equal(t, 1, attempt, m.ID)
	}
	t.Logf("%d delivered in %s", len(msgs), time.Since(began))
}

func TestBusDuringAShardOutage(t *testing.T) {
	t.Parallel()
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1})
	t.Run("APausedShard", func(t *testing.T) {
		node := cluster.Shard(1).Node(0)
		newOutboxFixture(t, cluster, "hashed").testOutage(t, 1, 3, node.Pause, node.Resume)
	})
	t.Run("AKilledPrimaryShardWithRangedKeysAndABacklog", func(t *testing.T) {
		node := cluster.Shard(0).Node(0)
		newOutboxFixture(t, cluster, 1).testOutage(t, 0, 250, node.Kill, node.Restart)
	})
}

// testOutage starts a bus while a shard is down. The deliveries that are due first have their events on that shard.
func (f *outboxFixture) testOutage(t *testing.T, down, backlog int, stop, resume func()) {
	t.Helper()
	up := 1 - down
	var delayed, healthy []outbox.Message
	for i := range backlog {
		key := f.unusedKeys[up][i%3]
		if delayed = append(delayed, f.message(down, "h", key)); i >= 3 {
			delayed[i].Key += delayed[i].ID // with ranged keys, this stays on the same shard
		}
	}
	f.unusedKeys[up] = f.unusedKeys[up][3:]
	delayed = append(delayed, f.message(up, "h", f.keyOn(down)), f.message(down, "h", f.keyOn(down)))
	for range 4 {
		key := f.keyOn(up)
		healthy = append(healthy, f.message(up, "h", key), f.message(up, "h", key))
	}
	require.NoError(t, f.append(t.Context(), delayed...))
	require.NoError(t, f.append(t.Context(), healthy...))

	stop()
	resume = sync.OnceFunc(resume)
	defer resume()
	bus := newOutboxRecorder(t, f.newStore(t), "h")
	bus.start(t)
	bus.awaitFirstAttempts(t, healthy...)
	f.requireNoFalseIdle(t)

	resume()
	bus.awaitFirstAttempts(t, delayed...)
	await(t, "all deliveries are completed", func() bool { return f.count(t, bson.M{"status": "completed"}) == len(healthy)+len(delayed) })
}

// requireNoFalseIdle checks that Claim and Drain fail instead of reporting that nothing is due.
func (f *outboxFixture) requireNoFalseIdle(t *testing.T) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	idle, drained := newOutboxRecorder(t, f.newStore(t), "idle"), make(chan error, 1)
	go func() {
		_, err := idle.Drain(ctx)
		drained <- err
	}()
	_, err := f.store.Claim(ctx, outbox.ClaimOptions{Handlers: []string{"idle"}})
	require.Error(t, err)
	require.Error(t, <-drained)
}
