package store_test

import (
	"bytes"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseBatches checks that executions that share a command do not affect each other.
func exerciseBatches(t *testing.T, h *harness) {
	run(t, h.withIndexes, batchTests)
}

// restoreCounters resets the counters to n, as restoring an old backup does, and replaces b.store to simulate
// a restart.
func (b *bundle) restoreCounters(t *testing.T, n int64) {
	t.Helper()
	b.skipInvariants = true
	_, err := b.counters.UpdateMany(t.Context(), d("_id", d("$in", []string{"outbox", "spawn"})), d("$set", d("n", n), "$unset", d("by", "")))
	assertNoError(t, err)
	b.store = b.newStore(t, func(*mongostore.Config) {})
}

// newProxiedStore returns another store on the same database, and the proxy that it connects through.
func (b *bundle) newProxiedStore(t *testing.T, change func(*mongostore.Config)) (*mongostore.Store, *mongotest.Proxy) {
	t.Helper()
	proxy := mongotest.NewProxy(t, b.server.Addr(t))
	return b.newStoreOn(t, b.server.Client(t, append(slices.Clip(b.opts), b.through(t, proxy))...), change), proxy
}

// requireAckMatchesOneExecution makes a new entry of "b" reuse the sequence number of an entry of "a"
// while one claim holds both. The command that acks both executions must not remove the new entry.
func requireAckMatchesOneExecution(t *testing.T, b *bundle, entry, extra mongostore.Changes) {
	withTimers := entry
	withTimers.Timers = extra.Timers
	for _, id := range []string{"first", "b", "a"} {
		b.create(t, id, withTimers)
		b.clock.Advance(time.Second)
	}
	store, proxy := b.newProxiedStore(t, func(*mongostore.Config) {})
	queued := make(chan struct{})
	sendFirstAck := sync.OnceFunc(func() { close(queued) })
	// On a slow machine, the relay may release a prefetched lease. That release waits behind the first ack, which must then go ahead.
	defer time.AfterFunc(5*time.Second, sendFirstAck).Stop()
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action { // a slow first ack lets the next two share a command
		if m.Command == "update" && m.N > 1 && bytes.Contains(m.Request, []byte("\x00first\x00")) { // the first update is the claim
			return mongotest.Hold(queued)
		}
		return mongotest.Pass
	})
	// Once these three executions are being handled, each worker has queued its ack.
	b.enqueue(t, emit("x"), numberedIDs("last-", 3)...)
	var last atomic.Int64
	var got deliveries
	got.fail = func(e mongostore.Entry, _ int) error {
		id := ownerOf(e)
		if id == "a" || id == "b" {
			assert.Eventually(t, func() bool { return proxy.Requests().Held > 0 }, mongotest.Timeout, time.Millisecond)
		}
		switch {
		case id == "b" && b.load(t, "b").Version == 1:
			b.restoreCounters(t, 2)
			return b.apply(t.Context(), "b", entry)
		case strings.HasPrefix(id, "last-"):
			if last.Add(1) == 3 {
				sendFirstAck()
			}
			<-queued
		}
		return nil
	}
	r, err := store.NewRelay(got.handlers(), mongostore.RelayConfig{Workers: 3})
	require.NoError(t, err)
	require.Equal(t, 7, drain(t, r), "%v", got.list())
}

var batchTests = tests{
	"AckIgnoresEventOfOtherExecution": func(t *testing.T, b *bundle) {
		requireAckMatchesOneExecution(t, b, emit("x"), mongostore.Changes{})
	},

	"AckIgnoresEventOfOtherExecutionWithTimer": func(t *testing.T, b *bundle) {
		requireAckMatchesOneExecution(t, b, emit("x"), timerChanges(arm("later", 4e9)))
	},

	"AckIgnoresSpawnOfOtherExecution": func(t *testing.T, b *bundle) {
		requireAckMatchesOneExecution(t, b, entryKinds["Spawn"](b), mongostore.Changes{})
	},

	"ClaimIgnoresEntryOfOtherExecution": func(t *testing.T, b *bundle) {
		b.create(t, "b", emit("old"))
		b.clock.Advance(time.Second)
		b.create(t, "a", emit("x"))
		store, proxy := b.newProxiedStore(t, func(*mongostore.Config) {})
		var once sync.Once
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "update" { // between the claim's read and its write
				once.Do(func() {
					b.restoreCounters(t, 1)
					assert.NoError(t, b.apply(t.Context(), "b", mongostore.Changes{
						Acks: []mongostore.Entry{mongostore.OutboxEntry{ExecutionID: "b", Seq: 1}}, Emits: emit("new").Emits,
					}))
				})
			}
			return mongotest.Pass
		})
		leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{})
		require.NoError(t, err)
		leases = append(leases, b.claim(t, 0)...)
		require.Equal(t, []string{"a", "b"}, slices.Sorted(slices.Values(leasedIDs(leases))))
		for _, l := range leases {
			require.Equal(t, []int64{2}, outboxSeqs(l.Outbox), l.ExecutionID)
		}
	},
}
