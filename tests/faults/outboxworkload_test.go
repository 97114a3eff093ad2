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

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// outboxWorkload has publishers write an order and an event in one transaction, while consumers claim and
// complete the deliveries. All results are recorded for the final check.
type outboxWorkload struct {
	keys           int
	manualHandlers []string // handlers whose deliveries consume claims directly, without a bus

	mu        sync.Mutex
	published map[string]bool            // acknowledged event ids
	delivered map[string][]firstDelivery // by lane (handler and key), in order of first claim
	seen      map[string]bool            // IDs of deliveries claimed at least once
	completed map[string]int             // acknowledged completions, by delivery id
	record    *faultRecord
	failures  atomic.Int64
}

type firstDelivery struct {
	id       string
	sequence int64
}

var eventHandlers = []string{"mailer", "ledger"}

func newOutboxWorkload(keys int, r *faultRecord) *outboxWorkload {
	r.Store = "outbox"
	return &outboxWorkload{
		keys: keys, manualHandlers: eventHandlers, record: r, published: map[string]bool{}, delivered: map[string][]firstDelivery{},
		seen: map[string]bool{}, completed: map[string]int{},
	}
}

// publish appends events until ctx ends. After an unknown outcome it retries with the same event ID, which
// the outbox deduplicates.
func (e *outboxWorkload) publish(ctx context.Context, t *testing.T, store *outbox.Store, orders *mongo.Collection, worker int, rnd *rand.Rand) {
	for n := 0; ctx.Err() == nil && !t.Failed(); n++ {
		id, key := fmt.Sprintf("e-%d-%d", worker, n), fmt.Sprintf("k-%d", rnd.IntN(e.keys))
		if err := e.publishOne(store, orders, id, key); err != nil {
			t.Errorf("publish %s: %v", id, err)
		}
	}
}

func (e *outboxWorkload) publishOne(store *outbox.Store, orders *mongo.Collection, id, key string) error {
	ctx, cancel := context.WithTimeout(context.Background(), retryTimeout)
	defer cancel()
	unknown := false
	for {
		callCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
		err := store.Transaction(callCtx, func(ctx context.Context) error {
			if err := store.Append(ctx, outbox.Message{ID: id, Type: "t", Key: key, Payload: id, Handlers: eventHandlers}); err != nil {
				return err
			}
			_, err := orders.UpdateOne(ctx, bson.D{{Key: "_id", Value: id}}, bson.D{{Key: "$setOnInsert", Value: bson.D{{Key: "key", Value: key}}}}, upsert)
			return err
		})
		cancel()
		switch {
		case err == nil:
			e.mu.Lock()
			defer e.mu.Unlock()
			e.published[id] = true
			e.record.Acknowledged++
			if unknown {
				e.record.Resolved++
			}
			return nil
		case ctx.Err() != nil:
			return fmt.Errorf("no definite result within %s: %w", retryTimeout, err)
		case errors.Is(err, mongostore.ErrUnknownOutcome) && !unknown:
			unknown = true
			atomic.AddInt64(&e.record.Unknown, 1)
		default:
			e.failures.Add(1)
			time.Sleep(10 * time.Millisecond) // back off while the server is down
		}
	}
}

// consume claims and completes deliveries until ctx ends.
func (e *outboxWorkload) consume(ctx context.Context, t *testing.T, store *outbox.Store, rnd *rand.Rand) {
	for ctx.Err() == nil && !t.Failed() {
		callCtx, cancel := context.WithTimeout(ctx, 10*time.Second)
		ds, err := store.Claim(callCtx, outbox.ClaimOptions{Handlers: e.manualHandlers, Limit: 1 + rnd.IntN(20), LeaseFor: leaseTime})
		cancel()
		if err != nil {
			e.failures.Add(1)
		}
		if len(ds) == 0 {
			time.Sleep(5 * time.Millisecond) // poll interval
			continue
		}
		e.recordClaims(ds)
		e.complete(ctx, store, ds)
	}
}

const leaseTime = 3 * time.Second

func (e *outboxWorkload) recordClaims(ds []*outbox.Delivery) {
	for _, d := range ds {
		e.recordFirstDelivery(d.Handler+":"+d.Message.Key, firstDelivery{d.ID, d.Sequence})
	}
}

// recordFirstDelivery appends d to its lane's history unless d is a redelivery.
func (e *outboxWorkload) recordFirstDelivery(lane string, d firstDelivery) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if !e.seen[d.id] {
		e.seen[d.id] = true
		e.delivered[lane] = append(e.delivered[lane], d)
	}
}

func (e *outboxWorkload) complete(ctx context.Context, store *outbox.Store, ds []*outbox.Delivery) {
	callCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 10*time.Second)
	defer cancel()
	err := store.Complete(callCtx, ds...)
	var lost *mongostore.LeaseLostError
	switch {
	case errors.As(err, &lost):
	case err != nil:
		e.failures.Add(1)
		return // the deliveries are claimed again when their leases expire
	}
	gone := map[string]bool{}
	if lost != nil {
		for _, id := range lost.IDs {
			gone[id] = true
		}
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, d := range ds {
		if !gone[d.ID] {
			e.completed[d.ID]++
			e.record.Acknowledged++
		}
	}
}

// check drains the outbox and compares the recorded results with the stored data.
func (e *outboxWorkload) check(t *testing.T, store *outbox.Store, db *mongo.Database) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), retryTimeout)
	defer cancel()
	e.drain(ctx, t, store)
	e.mu.Lock()
	defer e.mu.Unlock()
	status := map[string]string{}
	cur, err := db.Collection("outbox_deliveries").Find(ctx, bson.D{})
	require.NoError(t, err)
	for cur.Next(ctx) {
		var doc struct {
			ID     string `bson:"_id"`
			Status string
		}
		require.NoError(t, cur.Decode(&doc))
		status[doc.ID] = doc.Status
		assert.NotEqual(t, "dead", doc.Status, "no delivery may be dead-lettered: %s", cur.Current)
	}
	require.NoError(t, cur.Err())
	orders := readIDs(ctx, t, db.Collection("orders"))
	stored := readIDs(ctx, t, db.Collection("outbox_events"))
	for id := range e.published {
		if !stored[id] || !orders[id] {
			e.record.Lost++
		}
		for _, h := range eventHandlers {
			if status[h+":"+id] != "completed" {
				e.record.Lost++
			}
		}
	}
	for id := range stored {
		if !e.published[id] || !orders[id] {
			e.record.Wrong++ // a partial transaction, or one that was never acknowledged
		}
	}
	require.Len(t, status, len(stored)*len(eventHandlers), "each event must have one delivery per handler")
	for id, n := range e.completed {
		if status[id] != "completed" {
			e.record.Lost++
		}
		if n > 1 {
			e.record.Doubled++
		}
	}
	for _, lane := range e.delivered {
		for i := 1; i < len(lane); i++ {
			if lane[i].sequence <= lane[i-1].sequence {
				e.record.Reordered++
			}
		}
	}
	t.Logf("%d calls failed and were retried", e.failures.Load())
}

// drain completes all remaining deliveries, including those with abandoned leases.
func (e *outboxWorkload) drain(ctx context.Context, t *testing.T, store *outbox.Store) {
	t.Helper()
	for {
		s, err := store.Stats(ctx)
		if err == nil && s.Pending+s.Waiting+s.Processing == 0 {
			return
		}
		require.NoError(t, ctx.Err(), "deliveries remain after the drain: %+v", s)
		ds, err := store.Claim(ctx, outbox.ClaimOptions{Handlers: eventHandlers, Limit: 100, LeaseFor: leaseTime})
		if err != nil || len(ds) == 0 {
			time.Sleep(50 * time.Millisecond) // wait for abandoned leases to expire
			continue
		}
		e.recordClaims(ds)
		e.complete(ctx, store, ds)
	}
}

func readIDs(ctx context.Context, t *testing.T, coll *mongo.Collection) map[string]bool {
	t.Helper()
	cur, err := coll.Find(ctx, bson.D{})
	require.NoError(t, err)
	ids := map[string]bool{}
	for cur.Next(ctx) {
		id, _ := cur.Current.Lookup("_id").StringValueOK()
		ids[id] = true
	}
	require.NoError(t, cur.Err())
	return ids
}
