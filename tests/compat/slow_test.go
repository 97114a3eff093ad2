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
	slowKeys  = 14 // more than two peers have workers
	batchSize = 8  // events that are added to a key at a time
)

// slowSideBySide runs relays, and buses, of both releases on one backlog with slow and failing handlers.
// Both mostly sleep, so they share one slot of the parallel tests.
func slowSideBySide(t *testing.T, programs map[string]string) {
	var both sync.WaitGroup
	for name, newBacklog := range map[string]func(*testing.T) *backlog{"Relay": relayBacklog, "Bus": busBacklog} {
		both.Go(func() { t.Run(name, func(t *testing.T) { newBacklog(t).deliverWithCrashes(programs) }) })
	}
	both.Wait()
}

// backlog holds numbered events of slowKeys executions, or keys of the outbox.
type backlog struct {
	t        *testing.T
	server   *mongotest.Server
	database string
	store    string // its name in the peer's commands
	journal  journal
	written  map[string]int
	write    func(key string, first int) // adds batchSize events
	stats    func() (pending, dead int64)
}

func newBacklog(t *testing.T, server *mongotest.Server, database, store string) *backlog {
	return &backlog{t: t, server: server, database: database, store: store, journal: newJournal(t), written: map[string]int{}}
}

func relayBacklog(t *testing.T) *backlog {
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

func busBacklog(t *testing.T) *backlog {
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

// deliverWithCrashes kills one peer of each release while only the other release runs beside it.
func (b *backlog) deliverWithCrashes(programs map[string]string) {
	old, current := b.serve(programs["old"], "old-1"), b.serve(programs["new"], "new-1")
	b.crash(old, current)
	old = b.serve(programs["old"], "old-2")
	b.crash(current, old)
	b.serve(programs["new"], "new-2")
	b.await("the backlog is delivered", func([]record) bool {
		pending, _ := b.stats()
		return pending == 0
	})
	b.check()
}

func (b *backlog) serve(program, name string) *peer {
	p := start(b.t, b.server, b.database, program, name, b.journal.path)
	p.do("serve " + b.store)
	return p
}

// crash kills the victim inside a handler once both peers have worked, and waits for the takeover.
func (b *backlog) crash(victim, survivor *peer) {
	b.awaitWithWork("both releases deliver and fail", func(records []record) bool {
		return min(count(records, victim.name, "ok"), count(records, survivor.name, "ok")) >= batchSize &&
			min(count(records, "old", "failed"), count(records, "new", "failed")) > 0
	})
	victim.do("hang " + b.store)
	b.awaitWithWork("a handler hangs", func(records []record) bool { return count(records, victim.name, "hang") > 0 })
	b.journal.markKilled(victim.name)
	require.NoError(b.t, victim.process.Kill())
	b.await("the lease of the hanging handler is taken over", func(records []record) bool {
		i := slices.IndexFunc(records, func(r record) bool { return r.peer == victim.name && r.what == "hang" })
		return slices.Contains(records[i:], record{survivor.name, "start", records[i].key, records[i].number})
	})
}

// awaitWithWork refills the backlog while it waits, so that every peer finds work at any speed.
func (b *backlog) awaitWithWork(what string, done func([]record) bool) {
	b.await(what, func(records []record) bool {
		if done(records) {
			return true
		}
		highest := delivered(records)
		for i := range slowKeys {
			if key := fmt.Sprint("key-", i); highest[key] == b.written[key] {
				b.write(key, b.written[key]+1)
				b.written[key] += batchSize
			}
		}
		return false
	})
}

func (b *backlog) await(what string, done func([]record) bool) {
	for began := time.Now(); !done(b.journal.read()); time.Sleep(50 * time.Millisecond) {
		require.Less(b.t, time.Since(began), mongotest.Timeout, what)
	}
}

func (b *backlog) check() {
	records := b.journal.read()
	require.Equal(b.t, b.written, delivered(records), "nothing is lost")
	require.NoError(b.t, checkOrder(records))
	require.NoError(b.t, checkExclusive(records))
	_, dead := b.stats()
	require.Zero(b.t, dead, "dead letters")
	events := 0
	for _, n := range b.written {
		events += n
	}
	b.t.Logf("%d events; %d delivered by the old release and %d by the new; %d failed, %d cancelled, %d stalled", events,
		count(records, "old", "ok"), count(records, "new", "ok"), count(records, "", "failed"), count(records, "", "cancelled"), count(records, "", "stalled"))
}

// count counts the records of one kind from the peers whose names have the prefix.
func count(records []record, prefix, what string) (n int) {
	for _, r := range records {
		if strings.HasPrefix(r.peer, prefix) && r.what == what {
			n++
		}
	}
	return n
}
