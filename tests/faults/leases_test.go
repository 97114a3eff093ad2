package faults_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const shortLease = 400 * time.Millisecond

// TestLeaseInvariants checks the invariants of leaseHistory while slow holders lose their leases and the
// network loses messages.
func TestLeaseInvariants(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	seed := mongotest.Seed(t)
	cluster := mongotest.Start(t, mongotest.Options{})
	r := &faultRecord{Kind: "network", Fault: "slow lease holders; messages dropped, cut off, delayed or duplicated", Topology: "standalone", Store: "relay"}
	l := &leaseHistory{events: map[string][]int64{}, record: r}
	cfg := mongostore.Config{Database: "leases"}
	direct, err := mongostore.New(cluster.Client(), cfg)
	require.NoError(t, err)
	require.NoError(t, direct.Setup(t.Context()))
	clients, proxies := lossyClients(t, cluster, seed, 3, options.Client().SetRetryWrites(false))
	ctx, cancel := context.WithTimeout(t.Context(), faultDuration(t))
	defer cancel()
	var workers sync.WaitGroup
	for i, client := range clients {
		store, err := mongostore.New(client, cfg)
		require.NoError(t, err)
		proxies[i].start(moderateFaults)
		for n := range 3 {
			n += 3 * i
			workers.Go(func() { l.runHolder(ctx, store, rand.New(rand.NewPCG(seed, uint64(n)))) })
		}
		workers.Go(func() { l.emit(ctx, t, store, i, rand.New(rand.NewPCG(seed, uint64(50+i)))) })
	}
	workers.Wait()
	for _, p := range proxies {
		p.stop()
		r.addNetworkFaults(p.proxy)
	}
	left, err := l.drain(t.Context(), direct, cluster)
	require.NoError(t, err)
	if left > 0 {
		r.Lost += left
		t.Logf("%d executions have pending entries that Claim does not find", left)
	}
	for i, v := range l.violations() {
		if i < 5 {
			t.Log(v)
		}
	}
	t.Logf("%d leases", len(l.leases))
	reportAndCheck(t, r)
}

// runHolder claims leases, pauses and finishes each lease in a random way, until ctx ends.
func (l *leaseHistory) runHolder(ctx context.Context, store *mongostore.Store, rnd *rand.Rand) {
	for ctx.Err() == nil {
		leases := l.claim(ctx, store, 1+rnd.IntN(5))
		if len(leases) == 0 {
			time.Sleep(time.Duration(rnd.IntN(20)) * time.Millisecond)
		}
		for _, h := range leases {
			time.Sleep(time.Duration(rnd.IntN(20)) * time.Millisecond)
			if rnd.IntN(8) == 0 {
				time.Sleep(shortLease) // let the lease expire
			}
			if rnd.IntN(4) == 0 {
				l.extend(ctx, store, h)
			}
			l.finish(ctx, store, h, rnd.IntN(10))
		}
	}
}

func (l *leaseHistory) claim(ctx context.Context, store *mongostore.Store, limit int) []*leaseRecord {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	claimed := time.Now()
	leases, _ := store.Claim(ctx, mongostore.ClaimOptions{Limit: limit, LeaseFor: shortLease}) // leases from a failed claim expire
	return l.recordClaims(claimed, leases)
}

func (l *leaseHistory) extend(ctx context.Context, store *mongostore.Store, h *leaseRecord) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if err := store.Extend(ctx, h.Lease, shortLease); err == nil {
		l.withLock(func() { h.expiries = append(h.expiries, leaseExpiry{time.Now(), h.Until}) })
	}
}

func (l *leaseHistory) finish(ctx context.Context, store *mongostore.Store, h *leaseRecord, way int) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
	defer cancel()
	l.withLock(func() { h.finishStart = time.Now() })
	var err error
	switch way {
	case 0:
		return // simulate a crash
	case 1:
		err = store.Release(ctx, h.Lease)
	case 2:
		err = store.Retry(ctx, h.Lease, 20*time.Millisecond, nil)
	default:
		err = store.Complete(ctx, h.Lease)
	}
	l.withLock(func() {
		if h.finishEnd = time.Now(); way > 2 && err == nil {
			h.completed = true
			l.record.Acknowledged++
		}
	})
}

const executionsPerEmitter = 3

// emit commits events to the emitter's own executions, retrying each commit until its outcome is known.
func (l *leaseHistory) emit(ctx context.Context, t *testing.T, store *mongostore.Store, emitter int, rnd *rand.Rand) {
	for n := 0; ctx.Err() == nil && !t.Failed(); n++ {
		x := &counter{Header: mongostore.Header{ID: fmt.Sprintf("l-%d-%d", emitter, rnd.IntN(executionsPerEmitter)), Status: "RUNNING"}}
		if err := store.Load(ctx, x.ID, x); err != nil && !errors.Is(err, mongostore.ErrNotFound) {
			continue
		}
		ch := mongostore.Changes{}
		for range 1 + rnd.IntN(3) {
			ch.Emits = append(ch.Emits, mongostore.Emit{Event: n})
		}
		unknown := false
		for {
			callCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*time.Second)
			res, err := store.Commit(callCtx, x, ch)
			cancel()
			if err == nil {
				l.recordEmits(x.ID, res.OutboxSeqs)
			}
			if !errors.Is(err, mongostore.ErrUnknownOutcome) {
				if unknown {
					atomic.AddInt64(&l.record.Resolved, 1)
				}
				break
			}
			if !unknown {
				atomic.AddInt64(&l.record.Unknown, 1)
			}
			unknown = true
		}
		time.Sleep(time.Duration(rnd.IntN(30)) * time.Millisecond)
	}
}

// drain completes all remaining entries, including those with abandoned leases. It returns the number of
// executions that still have pending events once claims stop finding any.
func (l *leaseHistory) drain(ctx context.Context, store *mongostore.Store, cluster *mongotest.Cluster) (left int64, err error) {
	executions := cluster.Client().Database("leases").Collection("executions")
	ctx, cancel := context.WithTimeout(ctx, retryTimeout)
	defer cancel()
	for quiet, late := time.Now(), false; ; {
		left, err = executions.CountDocuments(ctx, bson.D{{Key: "outbox.0", Value: bson.D{{Key: "$exists", Value: true}}}})
		if err != nil || left == 0 || late {
			return left, err
		}
		claimed := time.Now()
		leases, claimErr := store.Claim(ctx, mongostore.ClaimOptions{Limit: 100, LeaseFor: shortLease})
		if claimErr != nil { // a failed claim proves nothing, and may have taken leases
			quiet = time.Now()
		}
		late = claimed.Sub(quiet) > 10*shortLease // every lease had ended before this claim began
		for _, h := range l.recordClaims(claimed, leases) {
			quiet, late = time.Now(), false
			l.finish(ctx, store, h, 3)
		}
	}
}
