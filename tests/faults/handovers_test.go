package faults_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/testenv/leasewatch"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// A commit takes the lease only if a relay of its Store has no backlog, and the relays of the relay workload are
// meant to have one. The workload therefore also has processes whose relay serves only their own few commits.

const (
	handoverPrefix = "quiet-" // of their executions and operations

	minHandovers        = 10
	minLeaseRepliesLost = 2
)

// runQuietProcess commits at a low rate, and runs a relay for those commits, until ctx ends. Each process needs its
// own number. direct is the workload's database on a client for checks.
func (r *relayWorkload) runQuietProcess(
	ctx context.Context, t *testing.T, store *mongostore.Store, direct *mongo.Database, process int, seed uint64,
) {
	prefix := fmt.Sprint(handoverPrefix, process, "-")
	cfg := r.relayConfig(8)
	cfg.IDRange = mongostore.IDRange{From: prefix, To: prefix + "~"}
	handlers := r.handlers(store)
	handlers.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
		if isHandedOver(ctx, direct, e) {
			r.handovers.Add(1)
		}
		return r.handle(ctx, store, e)
	}
	relay, err := store.NewRelay(handlers, cfg)
	if err != nil {
		t.Errorf("relay: %v", err)
		return
	}
	var committers sync.WaitGroup
	defer committers.Wait()
	for worker := range 2 {
		committers.Go(func() {
			rnd := rand.New(rand.NewPCG(seed, uint64(3000+2*process+worker)))
			for n := 0; wait.For(ctx, time.Duration(rnd.IntN(40))*time.Millisecond) && !t.Failed(); n++ {
				id := fmt.Sprint(prefix, n/16*4+n%4) // both workers commit four times to each execution
				op := fmt.Sprint(prefix, worker, "-", n)
				assert.NoError(t, r.emits.commitToExecution(store, func() string { return id }, nil, op, rnd), op)
			}
		})
	}
	assert.NoError(t, relay.Run(ctx))
}

// isHandedOver reports whether a commit has taken the lease of e. Only a commit leases work at the instant at which
// it becomes due. The result is false if the server does not answer soon.
func isHandedOver(ctx context.Context, db *mongo.Database, e mongostore.OutboxEntry) bool {
	ctx, cancel := context.WithTimeout(ctx, leaseTime/4)
	defer cancel()
	filter := bson.M{"_id": e.ExecutionID, "lease.token": e.Token, "$expr": bson.M{"$eq": bson.A{"$lease.due", "$lease.claimed_at"}}}
	return db.Collection("executions").FindOne(ctx, filter).Err() == nil
}

// awaitHandovers keeps the workload running until it has had enough handovers. It normally has when the faults end.
func (r *relayWorkload) awaitHandovers(t *testing.T) {
	t.Helper()
	t.Logf("%d events were handed over while faults were injected", r.handovers.Load())
	hasEnough := func() bool { return r.handovers.Load() >= minHandovers || t.Failed() }
	assert.Eventually(t, hasEnough, retryTimeout, 20*time.Millisecond, "too few commits took a lease")
}

// startQuietWorkload starts a relay workload that has only quiet processes, one for each client. The function that it
// returns ends and checks the workload. The caller then reports r.
func startQuietWorkload(t *testing.T, checker *mongo.Client, database string, r *faultRecord, clients ...*mongo.Client) (finish func()) {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	seed, direct, db := mongotest.Seed(t), newExecutionStore(t, checker, database), checker.Database(database)
	require.NoError(t, direct.Setup(ctx))
	work := newRelayWorkload(0, r, newSlowHandlers(ctx, seed))
	var processes sync.WaitGroup
	t.Cleanup(processes.Wait)
	for i, client := range clients {
		store := newExecutionStore(t, client, database)
		processes.Go(func() { work.runQuietProcess(ctx, t, store, db, i, seed) })
	}
	return func() {
		work.awaitHandovers(t)
		stop()
		processes.Wait()
		work.check(t, direct, db)
	}
}

// leaseReplyLoss loses replies to applied commits that take or end a lease, and counts those commits.
type leaseReplyLoss struct {
	*leasewatch.Watch
	taking, ending atomic.Int64 // lost replies
}

func newLeaseReplyLoss() *leaseReplyLoss { return &leaseReplyLoss{Watch: leasewatch.New()} }

// loses decides on a reply. It loses the first ones, so that a short test does not depend on chance.
func (l *leaseReplyLoss) loses(m *mongotest.Message, byChance bool) bool {
	l.Record(m.Request, m.Reply)
	lost := &l.taking
	if leasewatch.EndsLease(m.Request) {
		lost = &l.ending
	} else if !leasewatch.TakesLease(m.Request) {
		return false
	}
	isLost := leasewatch.IsApplied(m.Request, m.Reply) && (byChance || lost.Load() < minLeaseRepliesLost)
	if isLost {
		lost.Add(1)
	}
	return isLost
}

func (l *leaseReplyLoss) String() string {
	return fmt.Sprintf("%+v; lost replies: %d to commits that took a lease, %d to commits that ended one",
		l.Counts(), l.taking.Load(), l.ending.Load())
}
