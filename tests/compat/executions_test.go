package compat

import (
	"context"
	"encoding/json"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/tests/compat/stored"
)

// TestStoredExecutions opens what earlier releases wrote, reads all of it, and goes on
// with it until nothing is owed.
func TestStoredExecutions(t *testing.T) {
	t.Parallel()
	eachRelease(t, "executions.json", func(t *testing.T, folder string) {
		for name, server := range map[string]func(testing.TB) *mongotest.Server{"Standalone": mongotest.Standalone, "ReplicaSet": mongotest.ReplicaSet} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				db, seen := restore(t, server(t), filepath.Join(folder, "executions"))
				var held []*mongostore.Lease
				require.NoError(t, json.Unmarshal(seen["held"], &held))
				for i, prefix := range []string{"", stored.Binary} {
					read, err := stored.ReadExecutions(t.Context(), db.Client(), db.Name(), prefix)
					require.NoError(t, err)
					requireSame(t, seen[prefix+"executions"], read)

					clock := mongostoretest.NewClock(stored.Now)
					store, err := mongostore.New(db.Client(), stored.Config(db.Name(), prefix, clock))
					require.NoError(t, err)
					require.NoError(t, store.Setup(t.Context()), "it replaces the sparse indexes")
					requireSameIndexes(t, db, func() error { return store.Setup(t.Context()) })
					indexes, err := db.Collection(prefix + "executions").Indexes().ListSpecifications(t.Context())
					require.NoError(t, err)
					require.Len(t, indexes, 13)
					for _, index := range indexes {
						require.Nil(t, index.Sparse, index.Name)
					}
					(&successor{t: t, store: store, clock: clock, owed: owedBy(read)}).work(held[i])
				}
			})
		}
	})
}

// owedBy are the ids of all entries that wait or are dead.
func owedBy(read *stored.Executions) map[string]bool {
	owed := map[string]bool{}
	for _, in := range read.Inspected {
		for _, id := range in.Owes {
			owed[id] = true
		}
		for _, letter := range in.Dead {
			owed[letter.ID] = true
		}
	}
	return owed
}

// successor is a program of today that takes over.
type successor struct {
	t     *testing.T
	store *mongostore.Store
	clock *mongostoretest.Clock
	owed  map[string]bool

	mu        sync.Mutex
	delivered []string
	last      map[string]int64 // event that was delivered of each execution
}

func (s *successor) work(held *mongostore.Lease) {
	ctx := s.t.Context()
	s.commit()
	require.NoError(s.t, s.store.Complete(ctx, held), "a lease is handed over by the token that an older process got")
	for _, e := range held.Outbox {
		delete(s.owed, e.EntryID())
	}
	s.requeue()

	s.clock.Advance(2 * 365 * 24 * time.Hour) // beyond every lease and every backoff
	s.last = map[string]int64{}
	relay, err := s.store.NewRelay(mongostore.Handlers{Outbox: s.event, Spawn: s.child, Timer: s.timer}, mongostore.RelayConfig{})
	require.NoError(s.t, err)
	_, err = relay.Drain(ctx)
	require.NoError(s.t, err)
	for id := range s.owed {
		if strings.HasPrefix(id, "timeout:timers:very late") {
			delete(s.owed, id) // in the year 9999
		}
	}
	require.Len(s.t, s.delivered, len(s.owed), "each is delivered once")
	for _, id := range s.delivered {
		require.True(s.t, s.owed[id], id)
	}
	stats, err := s.store.Stats(ctx)
	require.NoError(s.t, err)
	require.Equal(s.t, mongostore.Stats{Pending: 1}, stats)
	n, err := s.store.Purge(ctx, mongostore.PurgeOptions{FinishedBefore: s.clock.Now()})
	require.NoError(s.t, err)
	require.EqualValues(s.t, 1, n)
}

// commit goes on with each execution, and begins one of which only the trace is there.
func (s *successor) commit() {
	for _, id := range append(stored.IDs, "stub") {
		var o stored.Order
		res, err := s.store.Update(s.t.Context(), id, &o, mongostore.UpdateOptions{EventID: "new", Create: id == "stub"}, func(ch *mongostore.Changes) error {
			o.Total++
			ch.Emits = []mongostore.Emit{{Event: "new"}}
			ch.Trace = map[string]any{"node": "new"}
			return nil
		})
		require.NoError(s.t, err, id)
		require.Equal(s.t, o.Version, res.Version)
		s.owed[fmt.Sprintf("outbox:%s:%d", id, res.OutboxSeqs[0])] = true
		var steps []struct{ Node string }
		require.NoError(s.t, s.store.ReadTrace(s.t.Context(), id, &steps))
		require.Equal(s.t, "new", steps[len(steps)-1].Node)
	}
	var o stored.Order
	res, err := s.store.Update(s.t.Context(), "full", &o, mongostore.UpdateOptions{EventID: "event-0"}, func(*mongostore.Changes) error {
		return fmt.Errorf("an event is handled a second time")
	})
	require.NoError(s.t, err)
	require.True(s.t, res.Deduplicated)
}

func (s *successor) requeue() {
	page, err := s.store.DeadLetters(s.t.Context(), mongostore.DeadLetterOptions{})
	require.NoError(s.t, err)
	for _, letter := range page.Items {
		n, err := s.store.Requeue(s.t.Context(), letter.Entry)
		require.NoError(s.t, err)
		require.Equal(s.t, 1, n)
	}
}

func (s *successor) deliver(e mongostore.Entry) {
	s.delivered = append(s.delivered, e.EntryID())
}

func (s *successor) event(_ context.Context, e mongostore.OutboxEntry) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e.Seq <= s.last[e.ExecutionID] {
		return mongostore.Permanent(fmt.Errorf("%s comes after number %d", e.EntryID(), s.last[e.ExecutionID]))
	}
	s.last[e.ExecutionID] = e.Seq
	s.deliver(e)
	return nil
}

func (s *successor) child(ctx context.Context, e mongostore.SpawnEntry) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.deliver(e)
	_, err := s.store.CreateChild(ctx, e, &stored.Order{}, mongostore.Changes{})
	return err
}

func (s *successor) timer(_ context.Context, t mongostore.Timer) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.deliver(t)
	return nil
}
