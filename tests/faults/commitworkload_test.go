package faults_test

import (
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

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
)

// counter is the execution type of the commit and relay workloads.
type counter struct {
	mongostore.Header
	Total   int64 `json:"total"`
	Handled int64 `json:"handled,omitempty"` // number of the execution's events whose effect was committed
}

// commitWorkload has many workers commit to a few executions and record the results. Each commit emits an
// event with a unique operation ID, so the stored documents show which commits were applied.
type commitWorkload struct {
	slots int            // number of executions in use at a time
	gens  []atomic.Int64 // current generation of each slot; an execution takes generationSize commits

	loadsMayBeStale bool // true during failovers, when a load may miss an acknowledged commit

	mu       sync.Mutex
	acked    map[string]ackedCommit // by operation ID
	record   *faultRecord
	failures atomic.Int64 // calls that failed with a definite error and were retried
}

type ackedCommit struct {
	execution string
	version   int64 // version that Commit returned
	recovered bool  // a load, not Commit, showed that the commit was applied
}

// generationSize limits the commits per execution, because all events stay in the document.
const generationSize = 100

func newCommitWorkload(slots int, r *faultRecord) *commitWorkload {
	r.Store = "executions"
	return &commitWorkload{slots: slots, gens: make([]atomic.Int64, slots), acked: map[string]ackedCommit{}, record: r}
}

// runWorker commits until ctx ends. An operation in flight at that time is still retried until its outcome is
// known.
func (c *commitWorkload) runWorker(ctx context.Context, t *testing.T, store *mongostore.Store, worker int, rnd *rand.Rand) {
	for n := 0; ctx.Err() == nil && !t.Failed(); n++ {
		slot := rnd.IntN(c.slots)
		op := fmt.Sprintf("%d-%d", worker, n)
		if err := c.commitUntilApplied(store, slot, op, rnd); err != nil {
			t.Errorf("operation %s: %v", op, err)
		}
	}
}

// runBursts creates executions in bursts, and loads each right after its commit. A caller that loses the race
// for an ID commits the next version instead. Each series of bursts needs its own number.
func (c *commitWorkload) runBursts(ctx context.Context, t *testing.T, store *mongostore.Store, batches *batchCoverage, series int, rnd *rand.Rand) {
	batches.runBursts(ctx, t, rnd, func(burst, member, target int, rnd *rand.Rand) {
		id := fmt.Sprintf("burst-%d-%d-%d", series, burst, target)
		op := fmt.Sprintf("%d-%d", 1000+series*burstSize+member, burst) // above the numbers of the workers
		if err := c.commitToExecution(store, func() string { return id }, nil, op, rnd); err != nil {
			t.Errorf("operation %s: %v", op, err)
			return
		}
		c.checkLoadSeesCommit(t, store, op, rnd)
	})
}

// checkLoadSeesCommit calls Load or LoadForEvent, which must show the acknowledged operation op.
func (c *commitWorkload) checkLoadSeesCommit(t *testing.T, store *mongostore.Store, op string, rnd *rand.Rand) {
	c.mu.Lock()
	ack := c.acked[op]
	c.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	var err error
	x, seen := &counter{}, true
	if rnd.IntN(2) == 0 {
		seen, err = store.LoadForEvent(ctx, ack.execution, op, x)
	} else {
		err = store.Load(ctx, ack.execution, x)
	}
	answered := err == nil || errors.Is(err, mongostore.ErrNotFound)
	if answered && !c.loadsMayBeStale && (!seen || x.Version < max(ack.version, 1)) {
		t.Logf("a load of %s at version %d missed the acknowledged operation %s", ack.execution, x.Version, op)
		c.increment(&c.record.Wrong)
	}
}

// retryTimeout limits how long the suite retries an operation or waits for a result.
const retryTimeout = 2 * time.Minute

// commitUntilApplied applies the operation to the slot's current execution.
func (c *commitWorkload) commitUntilApplied(store *mongostore.Store, slot int, op string, rnd *rand.Rand) error {
	currentID := func() string { return fmt.Sprintf("x-%d-%d", slot, c.gens[slot].Load()) }
	retire := func(id string) { c.gens[slot].CompareAndSwap(parseGeneration(id), parseGeneration(id)+1) }
	return c.commitToExecution(store, currentID, retire, op, rnd)
}

// commitToExecution loads and commits, reloading after each conflict, until the operation is known to be
// applied. If the execution has generationSize commits, retire must change the result of currentID.
func (c *commitWorkload) commitToExecution(store *mongostore.Store, currentID func() string, retire func(id string), op string, rnd *rand.Rand) error {
	ctx, cancel := context.WithTimeout(context.Background(), retryTimeout)
	defer cancel()
	maybeApplied := false // an earlier attempt may have been applied
	unknown := false      // an unknown outcome is still unresolved
	resolved := func() {
		if unknown {
			c.increment(&c.record.Resolved)
		}
		unknown = false
	}
	for id := ""; ; {
		if !maybeApplied { // otherwise stay on the execution that may hold the commit
			id = currentID()
		}
		x := &counter{Header: mongostore.Header{ID: id, DefinitionID: "counter", Status: "RUNNING"}}
		callCtx, done := context.WithTimeout(ctx, 5*time.Second)
		seen, err := store.LoadForEvent(callCtx, id, op, x)
		done()
		switch {
		case ctx.Err() != nil:
			return fmt.Errorf("no definite result within %s: %w", retryTimeout, err)
		case err != nil && !errors.Is(err, mongostore.ErrNotFound):
			c.failures.Add(1)
			continue
		case seen && !maybeApplied:
			c.increment(&c.record.Wrong) // applied although every attempt reported failure
			c.recordAck(op, ackedCommit{execution: id, recovered: true})
			return nil
		case seen:
			resolved()
			c.recordAck(op, ackedCommit{execution: id, recovered: true})
			return nil
		case x.Version >= generationSize:
			retire(id)
			resolved()
			maybeApplied = false // attempts at an earlier version can no longer be applied
			continue
		}
		x.Total++
		ch := randomChanges(op, rnd)
		err = c.commit(ctx, store, x, ch, &maybeApplied, &unknown)
		switch {
		case err == nil:
			resolved()
			c.recordAck(op, ackedCommit{execution: id, version: x.Version})
			return nil
		case ctx.Err() != nil:
			return fmt.Errorf("no definite result within %s: %w", retryTimeout, err)
		case errors.Is(err, mongostore.ErrConflict):
			resolved()
		}
	}
}

// commit retries the same commit until its outcome is known. If later commits have made that impossible, the
// caller's next load resolves the outcome.
func (c *commitWorkload) commit(ctx context.Context, store *mongostore.Store, x *counter, ch mongostore.Changes, maybeApplied, unknown *bool) error {
	for tries := 0; ; tries++ {
		callCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
		_, err := store.Commit(callCtx, x, ch)
		cancel()
		var conflict *mongostore.ConflictError
		switch {
		case err == nil, errors.As(err, &conflict):
			if conflict != nil && conflict.Own {
				*maybeApplied = true
			}
			return err
		case errors.Is(err, mongostore.ErrUnknownOutcome):
			if !*unknown {
				c.increment(&c.record.Unknown)
			}
			*maybeApplied, *unknown = true, true
			if tries >= 3 {
				return err
			}
		case ctx.Err() != nil:
			return err
		default:
			c.failures.Add(1)                 // retrying the same commit is always safe
			time.Sleep(10 * time.Millisecond) // back off while the server is down
		}
	}
}

func parseGeneration(id string) int64 {
	var slot, gen int64
	_, _ = fmt.Sscanf(id, "x-%d-%d", &slot, &gen)
	return gen
}

// randomChanges returns changes that emit the operation ID and, at random, include a spawn, a timer and a
// trace step.
func randomChanges(op string, rnd *rand.Rand) mongostore.Changes {
	ch := mongostore.Changes{Processed: op, Emits: []mongostore.Emit{{Event: map[string]string{"op": op}}}}
	ch.Emits = slices.Repeat(ch.Emits, eventCount(op))
	if rnd.IntN(2) == 0 && !strings.HasPrefix(op, handoverPrefix) { // a commit with a spawn takes no lease
		ch.Spawns = []mongostore.Spawn{{ChildID: "c-" + op, RootPath: "A"}}
	}
	if rnd.IntN(2) == 0 {
		ch.Timers = []mongostore.TimerOp{{Path: "A.B", FireAt: time.Unix(4e9, 0)}}
	}
	if rnd.IntN(2) == 0 {
		ch.Trace = bson.D{{Key: "op", Value: op}}
	}
	return ch
}

func (c *commitWorkload) increment(n *int64) { atomic.AddInt64(n, 1) }

func (c *commitWorkload) recordAck(op string, ack ackedCommit) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.acked[op] = ack
	c.record.Acknowledged++
}

// check compares the acknowledged commits with the stored documents.
func (c *commitWorkload) check(t *testing.T, db *mongo.Database) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), retryTimeout)
	defer cancel()
	cur, err := db.Collection("executions").Find(ctx, bson.D{}, options.Find().SetProjection(bson.D{{Key: "version", Value: 1}, {Key: "outbox", Value: 1}, {Key: "data", Value: 1}}))
	require.NoError(t, err)
	places := map[string][]string{} // "execution@version" locations by operation ID
	numbers := map[int64]bool{}
	for cur.Next(ctx) {
		var doc struct {
			ID      string `bson:"_id"`
			Version int64
			Outbox  []struct {
				Seq   int64
				Event string
			}
		}
		require.NoError(t, cur.Decode(&doc))
		require.Len(t, doc.Outbox, int(doc.Version), "%s: each commit emits one event", doc.ID)
		for i, e := range doc.Outbox {
			var event struct{ Op string }
			require.NoError(t, bson.UnmarshalExtJSON([]byte(e.Event), false, &event))
			places[event.Op] = append(places[event.Op], fmt.Sprintf("%s@%d", doc.ID, i+1))
			if numbers[e.Seq] {
				t.Logf("sequence number %d was assigned twice", e.Seq)
				c.record.Doubled++
			}
			numbers[e.Seq] = true
			if i > 0 && doc.Outbox[i-1].Seq >= e.Seq {
				c.record.Reordered++
			}
		}
	}
	require.NoError(t, cur.Err())
	for op, ack := range c.acked {
		where := places[op]
		switch {
		case len(where) == 0:
			c.record.Lost++
		case len(where) > 1:
			c.record.Doubled++
		case !ack.recovered && where[0] != fmt.Sprintf("%s@%d", ack.execution, ack.version):
			c.record.Reordered++ // stored at a different version than acknowledged
		}
		delete(places, op)
	}
	for op, where := range places {
		t.Logf("%s is stored at %v but was never acknowledged", op, where)
		c.record.Wrong++
	}
	t.Logf("%d calls failed and were retried", c.failures.Load())
}
