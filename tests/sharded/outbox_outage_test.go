package sharded_test

import (
	"context"
	"log/slog"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/outbox"
)

// pauseShard pauses a shard until resume is called.
func (f *outboxFixture) pauseShard(shard int) (resume func()) {
	node := f.cluster.Shard(shard).Node(0)
	node.Pause()
	return node.Resume
}

// The primary shard is down, which also lists the indexes.
func (f *outboxFixture) testDrainDuringOutage(t *testing.T) {
	key := f.keyOn(1)
	require.NoError(t, f.append(t.Context(), f.message(1, "drained", key), f.message(1, "drained", key)))
	defer f.pauseShard(0)()
	ctx, cancel := context.WithCancel(patientContext(t))
	defer cancel()
	bus := newOutboxRecorder(t, f.newStore(t), "drained")
	done := inBackground(func() error {
		_, err := bus.Drain(ctx)
		return err
	})
	await(t, "the healthy work is completed", func() bool { return f.count(t, bson.M{"key": key, "status": "completed"}) == 2 })
	cancel()
	require.Error(t, <-done)
}

func (f *outboxFixture) testSerializedDuringOutage(t *testing.T) {
	for range 4 {
		require.NoError(t, f.append(t.Context(), f.message(0, "serialized", f.keyOn(0))))
	}
	var polls partialPolls
	s, ctx := f.newStore(t, options.Client().SetMonitor(&event.CommandMonitor{Succeeded: polls.record})), t.Context()
	ds := outboxClaim(t, s, "serialized", 4)
	withBare := func(i int, call func(*outbox.Delivery) error) (err error) {
		polls.callUntilFound(t, ds[i].ID, func() { err = call(&outbox.Delivery{ID: ds[i].ID, Token: ds[i].Token}) })
		return err
	}
	defer f.pauseShard(1)()
	require.NoError(t, withBare(0, func(d *outbox.Delivery) error { return s.Extend(ctx, d, 2*time.Hour) }))
	require.NoError(t, withBare(0, func(d *outbox.Delivery) error { return s.Complete(ctx, d) }))
	require.NoError(t, withBare(1, func(d *outbox.Delivery) error { return s.Retry(ctx, d, time.Hour, nil) }))
	require.NoError(t, withBare(2, func(d *outbox.Delivery) error { return s.Release(ctx, d) }))
	require.NoError(t, withBare(3, func(d *outbox.Delivery) error { return s.Bury(ctx, d, nil) }))
}

// A claim reads a limited number of pages, so deliveries that stayed at the front could hide all others.
func (f *outboxFixture) testClaimPostpones(t *testing.T) {
	key := f.keyOn(0)
	var unavailable []outbox.Message
	var keys []string
	for i := range 250 {
		keys = append(keys, key+"-"+strconv.Itoa(i)) // with ranged keys, this stays on the same shard
		unavailable = append(unavailable, f.message(1, "postponed", keys[i]))
	}
	require.NoError(t, f.append(t.Context(), unavailable...))
	due := time.Now()
	healthy := f.message(0, "postponed", key)
	require.NoError(t, f.append(t.Context(), healthy))
	defer f.pauseShard(1)()
	s := f.newStore(t)
	await(t, "the healthy delivery is claimed", func() bool {
		ds, _ := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: healthy.Handlers, Limit: 1}) // fails if the healthy shard is slow
		return len(ds) == 1
	})
	require.Positive(t, f.count(t, bson.M{"key": bson.M{"$in": keys}, "due_at": bson.M{"$gt": due}}))
}

// outboxOutageLog records whether a log has reported an unavailable shard.
type outboxOutageLog struct{ atomic.Bool }

func (l *outboxOutageLog) Write(line []byte) (int, error) {
	if strings.Contains(string(line), "a shard did not answer") {
		l.Store(true)
	}
	return len(line), nil
}

func (f *outboxFixture) testOutageWarning(t *testing.T) {
	var warned outboxOutageLog
	s, err := outbox.New(f.db.Client(), outbox.Config{Database: f.db.Name(), Logger: slog.New(slog.NewTextHandler(&warned, nil))})
	require.NoError(t, err)
	defer f.pauseShard(1)()
	newOutboxRecorder(t, s, "warned").start(t)
	await(t, "the bus warns", warned.Load)
}
