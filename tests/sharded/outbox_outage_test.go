package sharded_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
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
	outboxAwait(t, "the healthy work is completed", func() bool { return f.count(t, bson.M{"key": key, "status": "completed"}) == 2 })
	cancel()
	require.Error(t, <-done)
}
