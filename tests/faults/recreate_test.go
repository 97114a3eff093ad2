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

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// incarnatedExecution records which of the successive executions with the same ID it is.
type incarnatedExecution struct {
	mongostore.Header
	Incarnation string `json:"incarnation"`
}

// TestStaleCommitMissesRecreatedExecution deletes and recreates executions while clients commit stale
// snapshots and the server is killed. No commit may be applied to a newer execution with the same ID.
func TestStaleCommitMissesRecreatedExecution(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	seed := mongotest.Seed(t)
	cluster := mongotest.Start(t, mongotest.Options{})
	r := &faultRecord{Kind: "server-kill", Fault: "executions deleted and recreated with the same ID, SIGKILL of the server", Topology: "standalone", Store: "executions"}
	store, err := mongostore.New(cluster.Client(), mongostore.Config{Database: "recreate"})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var clients sync.WaitGroup
	for c := range 8 {
		rnd := rand.New(rand.NewPCG(seed, uint64(c)))
		clients.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				commitOrDelete(ctx, store, r, fmt.Sprintf("recreate-%d", rnd.IntN(3)), fmt.Sprintf("%d-%d", c, n), rnd)
			}
		})
	}
	require.Eventually(t, func() bool { return atomic.LoadInt64(&r.Acknowledged) > 0 }, retryTimeout, 10*time.Millisecond, "no commit succeeded")
	for range faultCount(t, 3) {
		time.Sleep(time.Second) // let the clients run before the next fault
		cluster.Node(0).Kill()
		r.Injected++
		cluster.Node(0).Restart()
	}
	time.Sleep(300 * time.Millisecond) // let the clients run after the last fault
	stop()
	clients.Wait()
	reportAndCheck(t, r)
}

// commitOrDelete loads an execution, pauses, and then commits to it or deletes it. It creates the execution
// if there is none.
func commitOrDelete(ctx context.Context, store *mongostore.Store, r *faultRecord, id, name string, rnd *rand.Rand) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*time.Second)
	defer cancel()
	x := &incarnatedExecution{Header: mongostore.Header{ID: id}}
	err := store.Load(ctx, id, x)
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		x.Incarnation = name
	case err != nil:
		return
	}
	time.Sleep(time.Duration(rnd.IntN(20)) * time.Millisecond) // let another client recreate the execution
	if x.Version > 0 && rnd.IntN(3) == 0 {
		_ = store.Delete(ctx, id, x.Version) // any outcome is acceptable
		return
	}
	if _, err := store.Commit(ctx, x, mongostore.Changes{Emits: []mongostore.Emit{{Event: x.Incarnation}}}); err == nil {
		atomic.AddInt64(&r.Acknowledged, 1)
	}
	in, err := store.Inspect(ctx, id)
	if err != nil {
		return
	}
	for _, e := range in.Outbox {
		if string(e.Event) != string(in.Outbox[0].Event) {
			atomic.AddInt64(&r.Wrong, 1) // a commit was applied to the wrong incarnation
		}
	}
}
