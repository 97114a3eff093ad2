package compat

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

const (
	slowKeys  = 14 // more than the workers of two peers
	batchSize = 8  // events added to a key at a time
)

// testMixedSlowHandlers runs relays and buses of both versions on a shared backlog, with slow and failing
// handlers. The two subtests mostly sleep, so they share one parallel test slot.
func testMixedSlowHandlers(t *testing.T, programs map[string]string) {
	var both sync.WaitGroup
	for name, newBacklog := range map[string]func(*testing.T) *backlog{"Relay": newRelayBacklog, "Bus": newBusBacklog} {
		both.Go(func() { t.Run(name, func(t *testing.T) { newBacklog(t).deliverWithCrashes(programs) }) })
	}
	both.Wait()
}

// backlog holds numbered events for slowKeys executions or outbox keys.
type backlog struct {
	t        *testing.T
	server   *mongotest.Server
	database string
	store    string // the store's name in peer commands
	journal  journal
	written  map[string]int
	write    func(key string, first int) // adds batchSize events
	stats    func() (pending, dead int64)
}

func newBacklog(t *testing.T, server *mongotest.Server, database, store string) *backlog {
	return &backlog{t: t, server: server, database: database, store: store, journal: newJournal(t), written: map[string]int{}}
}

func newRelayBacklog(t *testing.T) *backlog {
	server := mongotest.Standalone(t)
	client, database := server.Database(t)
	store, err := mongostore.New(client, mongostore.Config{Database: database})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	b := newBacklog(t, server, database, "executions")
	b.write = func(key string, first int) {
		var x struct{ mongostore.Header }
		_, err := store.Update(t.Context(), key, &x, mongostore.UpdateOptions{Create: true}, func(ch *mongostore.Changes) error {
			for i := range batchSize {
				ch.Emits = append(ch.Emits, mongostore.Emit{Event: first + i})
			}
			return nil
		})
		require.NoError(t, err)
	}
	b.stats = func() (pending, dead int64) {
		stats, err := store.Stats(t.Context())
		require.NoError(t, err)
		return stats.Pending, stats.Dead
	}
	return b
}

func newBusBacklog(t *testing.T) *backlog {
	server := mongotest.ReplicaSet(t)
	client, database := server.Database(t)
	store, err := outbox.New(client, outbox.Config{Database: database})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	b := newBacklog(t, server, database, "outbox")
	b.write = func(key string, first int) {
		var messages []outbox.Message
		for i := range batchSize {
			messages = append(messages, outbox.Message{ID: fmt.Sprint(key, "-", first+i), Type: "placed", Key: key, Payload: struct{}{}, Handlers: []string{"receiver"}})
		}
		require.NoError(t, store.Transaction(t.Context(), func(ctx context.Context) error { return store.Append(ctx, messages...) }))
	}
	b.stats = func() (pending, dead int64) {
		stats, err := store.Stats(t.Context())
		require.NoError(t, err)
		return stats.Pending + stats.Waiting + stats.Processing, stats.Dead
	}
	return b
}

// deliverWithCrashes kills one peer of each version while only a peer of the other version is running.
func (b *backlog) deliverWithCrashes(programs map[string]string) {
	old, current := b.startServingPeer(programs["old"], "old-1"), b.startServingPeer(programs["new"], "new-1")
	b.crashPeer(old, current)
	old = b.startServingPeer(programs["old"], "old-2")
	b.crashPeer(current, old)
	b.startServingPeer(programs["new"], "new-2")
	b.await("the backlog is delivered", func([]journalRecord) bool {
		pending, _ := b.stats()
		return pending == 0
	})
	b.requireAllDelivered()
}

func (b *backlog) startServingPeer(program, name string) *peer {
	p := startPeer(b.t, b.server, b.database, program, name, b.journal.path)
	p.do("serve " + b.store)
	return p
}

// crashPeer waits until both peers have delivered events, kills the victim inside a handler, and waits for
// the survivor to take over the lease.
func (b *backlog) crashPeer(victim, survivor *peer) {
	b.awaitWithRefill("both releases deliver and fail", func(records []journalRecord) bool {
		return min(countRecords(records, victim.name, "ok"), countRecords(records, survivor.name, "ok")) >= batchSize &&
			min(countRecords(records, "old", "failed"), countRecords(records, "new", "failed")) > 0
	})
	victim.do("hang " + b.store)
	b.awaitWithRefill("a handler hangs", func(records []journalRecord) bool { return countRecords(records, victim.name, "hang") > 0 })
	b.journal.markKilled(victim.name)
	require.NoError(b.t, victim.process.Kill())
	b.await("the lease of the hanging handler is taken over", func(records []journalRecord) bool {
		i := slices.IndexFunc(records, func(r journalRecord) bool { return r.peer == victim.name && r.kind == "hang" })
		return slices.Contains(records[i:], journalRecord{survivor.name, "start", records[i].key, records[i].number})
	})
}

// awaitWithRefill is like await, but keeps refilling the backlog so that even a slow peer finds work.
func (b *backlog) awaitWithRefill(description string, done func([]journalRecord) bool) {
	b.await(description, func(records []journalRecord) bool {
		if done(records) {
			return true
		}
		highest := highestDelivered(records)
		for i := range slowKeys {
			if key := fmt.Sprint("key-", i); highest[key] == b.written[key] {
				b.write(key, b.written[key]+1)
				b.written[key] += batchSize
			}
		}
		return false
	})
}

func (b *backlog) await(description string, done func([]journalRecord) bool) {
	for began := time.Now(); !done(b.journal.read()); time.Sleep(50 * time.Millisecond) {
		require.Less(b.t, time.Since(began), mongotest.Timeout, description)
	}
}

func (b *backlog) requireAllDelivered() {
	records := b.journal.read()
	require.Equal(b.t, b.written, highestDelivered(records), "every event must be delivered")
	require.NoError(b.t, checkOrder(records))
	require.NoError(b.t, checkNoOverlap(records))
	_, dead := b.stats()
	require.Zero(b.t, dead, "dead letters")
	events := 0
	for _, n := range b.written {
		events += n
	}
	b.t.Logf("%d events; %d delivered by the old release and %d by the new; %d failed, %d cancelled, %d stalled", events,
		countRecords(records, "old", "ok"), countRecords(records, "new", "ok"), countRecords(records, "", "failed"), countRecords(records, "", "cancelled"), countRecords(records, "", "stalled"))
}

// countRecords counts the records of one kind from peers whose names start with prefix.
func countRecords(records []journalRecord, prefix, kind string) (n int) {
	for _, r := range records {
		if strings.HasPrefix(r.peer, prefix) && r.kind == kind {
			n++
		}
	}
	return n
}
