package faults_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
)

// relayWorkload has executions emit events, which relays and manual lease holders deliver. Every second entry
// is acked by a commit that also updates its execution; the others are acked by completing the lease.
type relayWorkload struct {
	emits  *commitWorkload
	record *faultRecord
	slow   *slowHandlers

	handovers atomic.Int64 // events that a quiet process has handled under the lease that their commit took

	mu              sync.Mutex
	firstDeliveries map[string][]int64    // sequence numbers by execution, in order of first delivery
	seen            map[entryID]bool      // entries delivered at least once
	ops             map[string]int        // distinct events delivered, by operation
	acked           map[entryID]time.Time // when the entry's ack first succeeded
	ackCount        int64                 // successful acks, by completion or by commit
	unknown         int64                 // acking commits with an unknown outcome
}

type entryID struct {
	execution string
	seq       int64
}

func newRelayWorkload(slots int, r *faultRecord, slow *slowHandlers) *relayWorkload {
	emits := newCommitWorkload(slots+slowSlots, r)
	emits.slots = slots // only emitSlow writes to the others
	r.Store = "relay"
	return &relayWorkload{emits: emits, record: r, slow: slow, firstDeliveries: map[string][]int64{}, seen: map[entryID]bool{}, ops: map[string]int{}, acked: map[entryID]time.Time{}}
}

const (
	slowSlots  = 5 // executions whose events are slow to handle
	slowBurst  = 6 // events in one commit to them
	slowPrefix = "slow-"
)

// eventCount returns how many events an operation emits.
func eventCount(op string) int {
	if strings.HasPrefix(op, slowPrefix) {
		return slowBurst
	}
	return 1
}

func isSlow(e mongostore.OutboxEntry) bool { return bytes.Contains(e.Event, []byte(slowPrefix)) }

// emitSlow commits the n-th burst of slow events.
func (r *relayWorkload) emitSlow(t *testing.T, store *mongostore.Store, n int, rnd *rand.Rand) {
	assert.NoError(t, r.emits.commitUntilApplied(store, r.emits.slots+n%slowSlots, fmt.Sprint(slowPrefix, n), rnd))
}

// refillSlow keeps about half of the workers busy with slow events until ctx ends.
func (r *relayWorkload) refillSlow(ctx context.Context, t *testing.T, store *mongostore.Store, rnd *rand.Rand) {
	for n := slowSlots; ; n++ {
		select {
		case <-ctx.Done():
			return
		case <-time.After(1500 * time.Millisecond):
			r.emitSlow(t, store, n, rnd)
		}
	}
}

func (r *relayWorkload) runRelay(ctx context.Context, t *testing.T, store *mongostore.Store, workers int) {
	t.Helper()
	relay, err := r.newRelay(store, workers)
	if err == nil {
		err = relay.Run(ctx)
	}
	if err != nil {
		t.Errorf("relay: %v", err)
	}
}

func (r *relayWorkload) newRelay(store *mongostore.Store, workers int) (*mongostore.Relay, error) {
	return store.NewRelay(r.handlers(store), r.relayConfig(workers))
}

func (r *relayWorkload) handlers(store *mongostore.Store) mongostore.Handlers {
	return mongostore.Handlers{
		Outbox: func(ctx context.Context, e mongostore.OutboxEntry) error { return r.handle(ctx, store, e) },
		Spawn:  func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer:  func(context.Context, mongostore.Timer) error { return errors.New("no timer is due") },
	}
}

func (r *relayWorkload) relayConfig(workers int) mongostore.RelayConfig {
	return mongostore.RelayConfig{
		Workers: workers, MaxAttempts: -1, LeaseFor: leaseTime, PollEvery: 100 * time.Millisecond, Backoff: shortBackoff, Observe: r.observe,
	}
}

// shortBackoff does not grow, so that the final drain does not wait for entries that failed often.
func shortBackoff(int) time.Duration { return 100 * time.Millisecond }

func (r *relayWorkload) observe(e mongostore.RelayEvent) {
	if e.Handler != "spawn" {
		r.slow.observe(e.What, e.Key, e.ID)
	}
}

func (r *relayWorkload) handle(ctx context.Context, store *mongostore.Store, e mongostore.OutboxEntry) error {
	defer r.slow.enter(ctx, e.ExecutionID, e.EntryID())()
	if isSlow(e) {
		if err := r.slow.delay(ctx, e.EntryID()); err != nil {
			return err
		}
	}
	return r.deliver(ctx, store, e)
}

// deliver records the delivery and, for every second entry, commits its effect together with the ack.
func (r *relayWorkload) deliver(ctx context.Context, store *mongostore.Store, e mongostore.OutboxEntry) error {
	var event struct{ Op string }
	if err := bson.UnmarshalExtJSON(e.Event, false, &event); err != nil {
		return err
	}
	id := entryID{e.ExecutionID, e.Seq}
	r.mu.Lock()
	if !r.seen[id] {
		r.seen[id] = true
		r.ops[event.Op]++
		r.firstDeliveries[e.ExecutionID] = append(r.firstDeliveries[e.ExecutionID], e.Seq)
	}
	r.mu.Unlock()
	if !hasEffect(e.Seq) {
		return nil
	}
	x := &counter{}
	_, err := store.Update(ctx, e.ExecutionID, x, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
		x.Handled++
		ch.Acks = []mongostore.Entry{e}
		return nil
	})
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case err == nil:
		r.recordAck(id)
	case errors.Is(err, mongostore.ErrUnknownOutcome):
		r.unknown++ // the entry is either redelivered or already acked
	}
	return err
}

func hasEffect(seq int64) bool { return seq%2 == 0 }

func (r *relayWorkload) recordAck(id entryID) {
	r.ackCount++
	if r.acked[id].IsZero() {
		r.acked[id] = time.Now()
	}
}

// runHolder claims, delivers and completes without a relay until ctx ends.
func (r *relayWorkload) runHolder(ctx context.Context, store *mongostore.Store, rnd *rand.Rand) {
	for ctx.Err() == nil {
		callCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
		claimed := time.Now()
		leases, _ := store.Claim(callCtx, mongostore.ClaimOptions{Limit: 1 + rnd.IntN(4), LeaseFor: leaseTime}) // leases from a failed claim expire
		cancel()
		pause := 10 * time.Millisecond
		for _, l := range leases {
			r.checkNotAcked(claimed, l)
			if slices.ContainsFunc(l.Outbox, isSlow) { // leave slow events to the relays
				_ = store.Release(context.WithoutCancel(ctx), l) // on failure the lease expires
				pause *= 2
				continue
			}
			r.deliverLease(ctx, store, l)
			pause = 0
		}
		time.Sleep(pause)
	}
}

// checkNotAcked counts as lost each entry of l whose ack succeeded before the claim began.
func (r *relayWorkload) checkNotAcked(claimed time.Time, l *mongostore.Lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, e := range l.Outbox {
		r.slow.recordManualClaim(l.ExecutionID, e.EntryID())
		if at := r.acked[entryID{l.ExecutionID, e.Seq}]; !at.IsZero() && at.Before(claimed) {
			r.record.Lost++
		}
	}
}

// deliverLease delivers the entries of l and completes it, stopping halfway to the lease's expiry.
func (r *relayWorkload) deliverLease(ctx context.Context, store *mongostore.Store, l *mongostore.Lease) {
	deadline := l.Until.Add(-leaseTime / 2)
	callCtx, cancel := context.WithDeadline(context.WithoutCancel(ctx), deadline)
	defer cancel()
	for _, e := range l.Outbox {
		if callCtx.Err() != nil || r.deliverManually(callCtx, store, e) != nil {
			_ = store.Release(context.WithoutCancel(ctx), l) // on failure the lease expires
			return
		}
	}
	if store.Complete(callCtx, l) != nil {
		return // the lease expires
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, e := range l.Outbox {
		r.recordAck(entryID{l.ExecutionID, e.Seq})
	}
}

func (r *relayWorkload) deliverManually(ctx context.Context, store *mongostore.Store, e mongostore.OutboxEntry) error {
	defer r.slow.enter(ctx, e.ExecutionID, e.EntryID())()
	return r.deliver(ctx, store, e)
}

// check delivers the remaining entries and compares the recorded results with the stored data.
func (r *relayWorkload) check(t *testing.T, store *mongostore.Store, db *mongo.Database) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), retryTimeout)
	defer cancel()
	r.drain(ctx, t, store, db)
	r.slow.check(t)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.record.Acknowledged += r.ackCount
	r.record.Unknown += r.unknown
	r.record.Resolved += r.unknown // every entry is now acked, and the effects are counted below
	for op := range r.emits.acked {
		r.record.Lost += int64(max(eventCount(op)-r.ops[op], 0))
		r.record.Doubled += int64(max(r.ops[op]-eventCount(op), 0))
		delete(r.ops, op)
	}
	for op := range r.ops {
		t.Logf("%s was delivered but its commit was never acknowledged", op)
		r.record.Wrong++
	}
	effects := map[string]int64{}
	for id, seqs := range r.firstDeliveries {
		for i, seq := range seqs {
			if hasEffect(seq) {
				effects[id]++
			}
			if i > 0 && seqs[i-1] >= seq {
				r.record.Reordered++
			}
		}
	}
	cur, err := db.Collection("executions").Find(ctx, bson.D{})
	require.NoError(t, err)
	for cur.Next(ctx) {
		id := cur.Current.Lookup("_id").StringValue()
		var x counter
		require.NoError(t, bson.UnmarshalExtJSON([]byte(cur.Current.Lookup("data").StringValue()), false, &x))
		r.record.Lost += max(effects[id]-x.Handled, 0)
		r.record.Doubled += max(x.Handled-effects[id], 0)
		require.Empty(t, cur.Current.Lookup("dead"), "%s: no entry may be dead-lettered", id)
	}
	require.NoError(t, cur.Err())
	t.Logf("%d entries, %d acks, %d calls failed and were retried", len(r.seen), r.ackCount, r.emits.failures.Load())
}

// drain delivers all pending entries, including those with abandoned leases.
func (r *relayWorkload) drain(ctx context.Context, t *testing.T, store *mongostore.Store, db *mongo.Database) {
	t.Helper()
	relay, err := r.newRelay(store, len(r.emits.gens))
	require.NoError(t, err)
	some := bson.D{{Key: "$exists", Value: true}}
	hasPending := bson.D{{Key: "$or", Value: bson.A{bson.D{{Key: "outbox.0", Value: some}}, bson.D{{Key: "spawns.0", Value: some}}}}}
	for {
		left, err := db.Collection("executions").CountDocuments(ctx, hasPending)
		if err == nil && left == 0 {
			return
		}
		require.NoError(t, ctx.Err(), "%d executions still have pending entries", left)
		if _, err := relay.Drain(ctx); err != nil {
			t.Log(fmt.Errorf("drain: %w", err))
		}
		time.Sleep(50 * time.Millisecond)
	}
}
