package faults_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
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

// contentExecution is the execution type of the linearizability tests.
type contentExecution struct {
	mongostore.Header
	Content string `json:"content"`
}

func newContentExecution(id string) *contentExecution {
	return &contentExecution{Header: mongostore.Header{ID: id, DefinitionID: "history", Status: "RUNNING"}}
}

func (c *contentExecution) register() register { return register{c.Version, c.Content} }

// registerWorkload has clients load and commit a few shared executions and one private execution each. A
// private execution has no contention, so a delayed write can still match its version.
type registerWorkload struct {
	*history
	shared   int
	gens     []atomic.Int64 // current generation of each slot; shared slots come first
	record   *faultRecord
	failures atomic.Int64 // calls that failed with a definite error
}

// historySize is the approximate number of commits per execution.
const historySize = 60

func newRegisterWorkload(shared, clients int, r *faultRecord) *registerWorkload {
	r.Store = "executions"
	return &registerWorkload{history: newHistory(), shared: shared, gens: make([]atomic.Int64, shared+clients), record: r}
}

// runClient issues operations until ctx ends. Every third client only reads, so it never blocks on a write.
func (r *registerWorkload) runClient(ctx context.Context, t *testing.T, store *mongostore.Store, number int, rnd *rand.Rand) {
	var last string // content that this client last wrote or saw; used as the event ID for LoadForEvent
	for n := 0; ctx.Err() == nil && !t.Failed(); n++ {
		slot := rnd.IntN(r.shared + 2)
		if slot >= r.shared && number%3 == 2 {
			slot = rnd.IntN(r.shared)
		} else if slot >= r.shared {
			slot = r.shared + number
		}
		gen := r.gens[slot].Load()
		x := newContentExecution(fmt.Sprintf("h-%d-%d", slot, gen))
		if !r.load(ctx, store, number, last, x, rnd) {
			continue
		}
		if x.Version >= historySize {
			r.gens[slot].CompareAndSwap(gen, gen+1)
			continue
		}
		if number%3 == 2 {
			last = x.Content
			time.Sleep(time.Duration(rnd.IntN(20)) * time.Millisecond)
			continue
		}
		for m := range rnd.IntN(4) { // up to three commits without reloading
			last = fmt.Sprintf("%d-%d-%d", number, n, m)
			if !r.commit(ctx, store, number, x, last, rnd) {
				break
			}
		}
	}
}

// runBursts creates executions in bursts, and loads each right after its commit. Half of the callers race for
// an ID, with each other and with the bursts of other stores. Their client numbers start at firstClient.
func (r *registerWorkload) runBursts(ctx context.Context, t *testing.T, store *mongostore.Store, batches *batchCoverage, firstClient int, rnd *rand.Rand) {
	batches.runBursts(ctx, t, rnd, func(burst, member, target int, rnd *rand.Rand) {
		client := firstClient + member
		id := fmt.Sprintf("private-%d-%d", client, burst)
		if member < racersInBurst {
			id = fmt.Sprintf("raced-%d-%d", target, burst)
		}
		content := fmt.Sprintf("%d-%d", client, burst)
		r.commit(ctx, store, client, newContentExecution(id), content, rnd)
		r.load(ctx, store, client, content, newContentExecution(id), rnd)
	})
}

// load calls Load or LoadForEvent at random, with a random timeout, and reports whether the call succeeded.
func (r *registerWorkload) load(ctx context.Context, store *mongostore.Store, client int, event string, x *contentExecution, rnd *rand.Rand) bool {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), randomCallTimeout(rnd))
	defer cancel()
	if rnd.IntN(2) == 0 {
		event = ""
	}
	return r.recordLoad(ctx, store, client, event, x)
}

// recordLoad calls LoadForEvent, or Load if event is empty. If the call succeeds, it records the result and
// returns true.
func (r *registerWorkload) recordLoad(ctx context.Context, store *mongostore.Store, client int, event string, x *contentExecution) bool {
	q := request{kind: "load", execution: x.ID}
	var a response
	var err error
	called := r.now()
	if event != "" {
		q.kind, q.content = "seen", event
		a.seen, err = store.LoadForEvent(ctx, x.ID, event, x)
	} else {
		err = store.Load(ctx, x.ID, x)
	}
	if err != nil && !errors.Is(err, mongostore.ErrNotFound) {
		r.failures.Add(1)
		return false
	}
	a.found = x.register()
	r.add(client, called, q, a)
	return true
}

// randomCallTimeout returns one second, or a very short timeout for a quarter of the calls.
func randomCallTimeout(rnd *rand.Rand) time.Duration {
	if rnd.IntN(4) == 0 {
		return time.Duration(10+rnd.IntN(100)) * time.Millisecond
	}
	return time.Second
}

// commit writes text to x and reports whether the commit was acknowledged. After an unknown outcome it
// retries a random number of times, and may leave the commit unresolved.
func (r *registerWorkload) commit(ctx context.Context, store *mongostore.Store, client int, x *contentExecution, text string, rnd *rand.Rand) bool {
	q := request{kind: "commit", execution: x.ID, content: text, expected: x.register()}
	r.recordParent(text, q.expected)
	x.Content = text
	ch := randomChanges(text, rnd)
	open, retriesLeft := false, rnd.IntN(6)
	called := r.now()
	for {
		callCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), randomCallTimeout(rnd))
		res, err := store.Commit(callCtx, x, ch)
		cancel()
		var conflict *mongostore.ConflictError
		switch {
		case err == nil:
			if res.Deduplicated || res.Version != q.expected.version+1 {
				r.recordNotApplied(text) // the result is wrong; make check count it
			}
			r.countResolved(open)
			atomic.AddInt64(&r.record.Acknowledged, 1)
			r.add(client, called, q, response{outcome: outcomeApplied, found: x.register()})
			return true
		case errors.As(err, &conflict):
			r.countResolved(open)
			r.add(client, called, q, response{outcome: outcomeConflict, found: register{version: conflict.Actual}})
			return false
		case errors.Is(err, mongostore.ErrUnknownOutcome):
			if !open {
				atomic.AddInt64(&r.record.Unknown, 1)
			}
			open = true
		case !open:
			r.failures.Add(1)
			r.recordNotApplied(text)
			return false
		}
		if retriesLeft--; retriesLeft < 0 {
			r.add(client, called, q, response{outcome: outcomeUnknown})
			return false
		}
	}
}

func (r *registerWorkload) countResolved(open bool) {
	if open {
		atomic.AddInt64(&r.record.Resolved, 1)
	}
}

// check compares the clients' results with the stored data, and checks that the history is linearizable.
func (r *registerWorkload) check(t *testing.T, store *mongostore.Store, db *mongo.Database) {
	t.Helper()
	stored := r.readStored(t, db)
	r.loadAll(t, store, slices.Collect(maps.Keys(stored)))
	places := map[string][]string{}
	for id, contents := range stored {
		for i, text := range contents {
			places[text] = append(places[text], fmt.Sprintf("%s@%d", id, i+1))
		}
	}
	for _, op := range r.ops {
		q, a := op.Input.(request), op.Output.(response)
		where := places[q.content]
		switch {
		case q.kind != "commit":
		case a.outcome == outcomeUnknown:
			r.record.Resolved++ // the final data resolves it: the commit is stored or can no longer be applied
		case a.outcome == outcomeApplied && len(where) == 0:
			r.record.Lost++
		case a.outcome == outcomeApplied && where[0] != fmt.Sprintf("%s@%d", q.execution, q.expected.version+1):
			r.record.Reordered++
		}
		if q.kind == "commit" && len(where) > 1 {
			r.record.Doubled++
		}
	}
	for text := range r.notApplied {
		if len(places[text]) > 0 {
			t.Logf("%s is stored at %v but was reported as failed", text, places[text])
			r.record.Wrong++
		}
	}
	r.history.check(t, stored, &historyRecord{History: r.record.Fault, Kind: r.record.Kind, Topology: r.record.Topology, Version: r.record.Version})
	t.Logf("%d calls failed before anything was written", r.failures.Load())
}

// loadAll ends the history of each execution with a load. The loads are concurrent, because bursts leave many
// executions.
func (r *registerWorkload) loadAll(t *testing.T, store *mongostore.Store, ids []string) {
	for chunk := range slices.Chunk(ids, 64) {
		var loads sync.WaitGroup
		for _, id := range chunk {
			loads.Go(func() {
				x := &contentExecution{}
				called := r.now()
				if assert.NoError(t, store.Load(t.Context(), id, x)) {
					r.add(-1, called, request{kind: "load", execution: id}, response{found: x.register()})
				}
			})
		}
		loads.Wait()
	}
}

// readStored returns each execution's contents in version order, and checks that sequence numbers are unique.
func (r *registerWorkload) readStored(t *testing.T, db *mongo.Database) map[string][]string {
	t.Helper()
	cur, err := db.Collection("executions").Find(t.Context(), bson.D{})
	require.NoError(t, err)
	stored := map[string][]string{}
	numbers := map[string]bool{}
	checkUnique := func(kind string, seq int64) {
		number := fmt.Sprintf("%s %d", kind, seq)
		if numbers[number] {
			r.record.Doubled++
			t.Logf("sequence number %s was assigned twice", number)
		}
		numbers[number] = true
	}
	for cur.Next(t.Context()) {
		var doc struct {
			ID      string `bson:"_id"`
			Version int64
			Outbox  []struct {
				Seq   int64
				Event string
			}
			Spawns []struct{ Seq int64 }
		}
		require.NoError(t, cur.Decode(&doc))
		if int64(len(doc.Outbox)) != doc.Version {
			r.record.Lost++
			t.Logf("%s has %d events at version %d", doc.ID, len(doc.Outbox), doc.Version)
		}
		for i, e := range doc.Outbox {
			var event struct{ Op string }
			require.NoError(t, bson.UnmarshalExtJSON([]byte(e.Event), false, &event))
			stored[doc.ID] = append(stored[doc.ID], event.Op)
			checkUnique("outbox", e.Seq)
			if i > 0 && doc.Outbox[i-1].Seq >= e.Seq {
				r.record.Reordered++
			}
		}
		for _, s := range doc.Spawns {
			checkUnique("spawn", s.Seq)
		}
	}
	require.NoError(t, cur.Err())
	return stored
}
