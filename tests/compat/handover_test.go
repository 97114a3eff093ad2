package compat

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/leasewatch"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// The commits of the peer program have a spawn, and so never take a lease. These tests use a relay of their own.

func testMixedHandovers(t *testing.T, program string) {
	for name, test := range map[string]func(*testing.T, *mongotest.Server, string){
		"Live": testOldReleaseRespectsHandedOverLease, "Expired": testOldReleaseTakesOverHandedOverLease,
		"Concurrently": testHandoversBesideOldRelay,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, mongotest.ReplicaSet(t), program)
		})
	}
}

// peerOrder and peerLedger are the execution types of the peer program.
type peerOrder struct {
	mongostore.Header
	Sent  int `json:"sent"`
	Fired int `json:"fired"`
}

type peerLedger struct {
	mongostore.Header
	Entries []string `json:"entries"`
}

// handoverProcess is a running, idle relay of the current code, beside a peer of the latest release.
type handoverProcess struct {
	t      *testing.T
	store  *mongostore.Store
	watch  *leasewatch.Watch
	old    *peer
	cancel func() // lets the relay begin to stop
	stop   func()
}

const handoverLease = time.Hour

// startHandoverProcess starts a relay for the IDs in ids, whose clock is behind by lag. The relay calls before, and
// delivers the event unless before fails.
func startHandoverProcess(
	t *testing.T, server *mongotest.Server, program string, ids mongostore.IDRange, lag time.Duration,
	before func(context.Context, mongostore.OutboxEntry) error,
) *handoverProcess {
	_, database := server.Database(t)
	p := &handoverProcess{t: t, watch: leasewatch.New(), old: startPeer(t, server, database, program, "old")}
	cfg := mongostore.Config{Database: database, OpTimeout: mongotest.Timeout}
	if lag > 0 {
		cfg.Clock = mongostoretest.NewClock(time.Now().Add(-lag))
	}
	var err error
	p.store, err = mongostore.New(server.Client(t, options.Client().SetMonitor(p.watch.Monitor())), cfg)
	require.NoError(t, err)
	admin.ForStore(p.store).ExtendClaimTimeout() // a claim or release that times out could leave a lease for an hour
	require.NoError(t, p.store.Setup(t.Context()))
	relay, err := p.store.NewRelay(mongostore.Handlers{
		Outbox: func(ctx context.Context, e mongostore.OutboxEntry) error {
			if err := before(ctx, e); err != nil {
				return err
			}
			return p.deliver(ctx, e)
		},
		Spawn: func(context.Context, mongostore.SpawnEntry) error { return mongostore.Permanent(assert.AnError) },
		Timer: func(context.Context, mongostore.Timer) error { return mongostore.Permanent(assert.AnError) },
	}, mongostore.RelayConfig{Workers: 2, IDRange: ids, LeaseFor: handoverLease, StopTimeout: mongotest.Timeout})
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	idle, ended := p.watch.NextIdlePoll(), make(chan error, 1)
	go func() { ended <- relay.Run(ctx) }()
	p.cancel = cancel
	p.stop = sync.OnceFunc(func() { cancel(); assert.NoError(t, <-ended) })
	t.Cleanup(p.stop)
	mongotest.Receive(t, idle)
	return p
}

// deliver adds an event to its ledger as the peer does, and then acks it with a commit.
func (p *handoverProcess) deliver(ctx context.Context, e mongostore.OutboxEntry) error {
	var text string
	if err := e.Decode(&text); err != nil {
		return err
	}
	var l peerLedger
	opts := mongostore.UpdateOptions{EventID: e.EntryID(), Create: true}
	_, err := p.store.Update(ctx, e.TargetID, &l, opts, func(*mongostore.Changes) error {
		l.Entries = append(l.Entries, text+" new")
		return nil
	})
	if err != nil {
		return err
	}
	return p.ack(ctx, e)
}

func (p *handoverProcess) ack(ctx context.Context, e mongostore.OutboxEntry) error {
	_, err := p.store.Update(ctx, e.ExecutionID, &peerOrder{}, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
		ch.Acks = []mongostore.Entry{e}
		return nil
	})
	return err
}

func (p *handoverProcess) emit(id string) {
	var o peerOrder
	_, err := p.store.Update(p.t.Context(), id, &o, mongostore.UpdateOptions{Create: true}, func(ch *mongostore.Changes) error {
		o.Sent++
		ch.Emits = []mongostore.Emit{{TargetID: "ledger-" + id, Event: fmt.Sprintf("%d new", o.Sent)}}
		return nil
	})
	require.NoError(p.t, err)
}

func (p *handoverProcess) ledger(id string) []string {
	var l peerLedger
	require.NoError(p.t, p.store.Load(p.t.Context(), "ledger-"+id, &l))
	return l.Entries
}

// finish lets the old release deliver the rest, which it can only if the stopped relay has left no lease.
func (p *handoverProcess) finish() {
	p.stop()
	p.old.do("drain executions")
	stats, err := p.store.Stats(p.t.Context())
	require.NoError(p.t, err)
	require.Zero(p.t, stats, "no entry may be pending or dead-lettered")
}

var firstPeerOrder = mongostore.IDRange{From: "order-0", To: "order-0-"}

// testOldReleaseRespectsHandedOverLease lets the release commit to the leased execution, and poll for it.
func testOldReleaseRespectsHandedOverLease(t *testing.T, server *mongotest.Server, program string) {
	began := make(chan struct{}, 1)
	proceed, release := context.WithCancel(t.Context())
	defer release()
	p := startHandoverProcess(t, server, program, firstPeerOrder, 0, func(context.Context, mongostore.OutboxEntry) error {
		began <- struct{}{}
		<-proceed.Done()
		return nil
	})
	p.emit("order-0")
	mongotest.Receive(t, began)
	p.old.do("write executions")
	p.old.do("drain executions")
	require.ErrorIs(t, p.store.Load(t.Context(), "ledger-order-0", &peerLedger{}), mongostore.ErrNotFound)
	p.cancel() // leaves the release's entries to the release
	release()
	p.finish()
	require.Equal(t, []string{"1 new new", "2 old old"}, p.ledger("order-0"))
	require.Equal(t, leasewatch.Counts{Taken: 1, HandedOver: 1}, p.watch.Counts())
}

// testOldReleaseTakesOverHandedOverLease stalls the handler under a lease that has expired by the release's clock.
func testOldReleaseTakesOverHandedOverLease(t *testing.T, server *mongotest.Server, program string) {
	began := make(chan mongostore.OutboxEntry, 1)
	proceed, release := context.WithCancel(t.Context())
	defer release()
	p := startHandoverProcess(t, server, program, firstPeerOrder, 2*handoverLease, func(_ context.Context, e mongostore.OutboxEntry) error {
		began <- e
		<-proceed.Done()
		return nil
	})
	p.emit("order-0")
	stalled := mongotest.Receive(t, began)
	require.Equal(t, 1, p.watch.Counts().Taken)
	p.old.do("drain executions")
	require.ErrorIs(t, p.ack(t.Context(), stalled), mongostore.ErrLeaseLost)
	release()
	p.finish()
	require.Equal(t, []string{"1 new old"}, p.ledger("order-0"))
}

// testHandoversBesideOldRelay commits while the release's relay competes for the same executions.
func testHandoversBesideOldRelay(t *testing.T, server *mongotest.Server, program string) {
	const executions, events = 10, 10
	ids := mongostore.IDRange{From: "quiet-", To: "quiet."}
	p := startHandoverProcess(t, server, program, ids, 0, func(context.Context, mongostore.OutboxEntry) error { return nil })
	p.old.send("write-and-deliver executions")
	for n := range executions * events {
		p.emit(fmt.Sprint("quiet-", n%executions))
	}
	p.old.wait()
	p.finish()
	for i := range executions {
		entries := p.ledger(fmt.Sprint("quiet-", i))
		require.Len(t, entries, events)
		for n, entry := range entries {
			require.Contains(t, []string{fmt.Sprint(n+1, " new new"), fmt.Sprint(n+1, " new old")}, entry)
		}
	}
	t.Logf("%+v", p.watch.Counts())
	require.Positive(t, p.watch.Counts().HandedOver)
}
