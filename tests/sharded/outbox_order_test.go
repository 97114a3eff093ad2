package sharded_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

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
