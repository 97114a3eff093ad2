package store_test

import (
	"context"
	"errors"
	"fmt"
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

// exerciseOutcomeLossyNetwork tests a network that loses every nth reply, whatever the command.
func exerciseOutcomeLossyNetwork(t *testing.T, h *harness) {
	h.run(t, lossyTests)
}

var lossyTests = serverTests{
	"EverySeventhReplyIsLost": func(t *testing.T, h *harness) { loseEverySeventhReply(t, h, false) },

	// A relay runs through a proxy that cuts every fifth reply. Every entry must be delivered, first
	// deliveries must be in order, and each effect must be applied once.
	"RelayDeliversEverythingDespiteLostReplies": func(t *testing.T, h *harness) {
		mongotest.SkipIfShort(t, "sends many commands")
		executions, each := 60, 5
		b := h.withOwnIndexes(t).withProxy(t, func(c *mongostore.Config) { c.Clock = nil }) // use the real clock so that leases expire
		for _, id := range numberedIDs("x-", executions) {
			b.commit(t, &ledger{Header: mongostore.Header{ID: id, Status: "RUNNING"}}, mongostore.Changes{Emits: make([]mongostore.Emit, each)})
		}
		var mu sync.Mutex
		first := map[string][]int64{}
		delivered := make(chan struct{}, executions*each)
		handlers := (&deliveries{}).handlers()
		handlers.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
			mu.Lock()
			if seqs := first[e.ExecutionID]; len(seqs) == 0 || seqs[len(seqs)-1] < e.Seq {
				first[e.ExecutionID] = append(seqs, e.Seq)
				delivered <- struct{}{}
			}
			mu.Unlock()
			return applyOnce(ctx, b.store, e)
		}
		relay, err := b.store.NewRelay(handlers, mongostore.RelayConfig{
			LeaseFor: 3 * time.Second, PollEvery: 50 * time.Millisecond, MaxAttempts: -1,
			Backoff: func(int) time.Duration { return 20 * time.Millisecond },
		})
		require.NoError(t, err)
		b.proxy.OnReply(mongotest.EveryNth(5, mongotest.Cut))
		stop := runInBackground(t, relay)
		for range executions * each { // reconnecting is slow on a busy machine, so only a lack of progress fails
			mongotest.Receive(t, delivered, "the first delivery of another entry")
		}
		require.Eventually(t, func() bool {
			st, err := b.direct.Stats(t.Context())
			return err == nil && st.Pending == 0
		}, mongotest.Timeout, 20*time.Millisecond)
		b.proxy.OnReply(nil)
		stop()
		t.Logf("%d replies lost", b.proxy.Replies().Cut)
		require.Greater(t, b.proxy.Replies().Cut, executions*5/6)
		for _, id := range numberedIDs("x-", executions) {
			var o ledger
			require.NoError(t, b.direct.Load(t.Context(), id, &o))
			require.Len(t, o.Applied, each)
			require.Equal(t, first[id], o.Applied, "each once, and in order")
		}
	},
}

// loseEverySeventhReply cuts every seventh reply during 500 commits, and another writer commits up to seven times
// on top of each affected write. There must be no false conflict, duplicate entry or unknown outcome.
func loseEverySeventhReply(t *testing.T, h *harness, retryWrites bool) {
	mongotest.SkipIfShort(t, "sends many commands")
	b := h.bundle(t).withProxyOptions(t, options.Client().SetRetryWrites(retryWrites))
	top := &rivalWriter{store: b.direct, commitsByID: map[string]int{}}
	executions, commits, workers := 50, 10, 5 // with more workers the driver's pool never recovers
	b.proxy.OnReply(top.cutEveryNthReply(t, 7))

	ids := numberedIDs("x-", executions)
	var again atomic.Int64
	mongotest.Concurrently(workers, func(w int) {
		for e := w; e < executions; e += workers {
			commitAll(t, b.store, ids[e], commits, &again)
		}
	})
	b.proxy.OnReply(nil)
	t.Logf("%d replies lost, %d commits on top, %d calls failed before anything was written",
		b.proxy.Replies().Cut, top.total, again.Load())
	require.Greater(t, b.proxy.Replies().Cut, executions*commits/7)
	require.Greater(t, top.total, executions)
	for _, id := range ids {
		b.requireCommits(t, id, commits+top.commitsByID[id])
	}
}

// rivalWriter commits to executions whose reply is about to be lost.
type rivalWriter struct {
	store *mongostore.Store

	mu          sync.Mutex
	commitsByID map[string]int // commit count by execution ID
	total       int
}

// cutEveryNthReply returns a hook that cuts every nth reply, after making zero to seven commits on top of the
// write.
func (o *rivalWriter) cutEveryNthReply(t *testing.T, n int64) mongotest.Hook {
	nth := mongotest.EveryNth(n, mongotest.Cut)
	return func(m *mongotest.Message) mongotest.Action {
		action := nth(m)
		if id := writtenID(m.Request); action != mongotest.Pass && id != "" {
			o.commit(t, id, m.N%8)
		}
		return action
	}
}

func (o *rivalWriter) commit(t *testing.T, id string, n int) {
	for range n {
		var x order
		_, err := o.store.Update(context.Background(), id, &x, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
			*ch = oneOfEach(fmt.Sprintf("top-%d", x.Version))
			return nil
		})
		if errors.Is(err, mongostore.ErrNotFound) || !assertNoError(t, err) {
			return // the execution's first commit was not applied
		}
		o.mu.Lock()
		o.commitsByID[id]++
		o.total++
		o.mu.Unlock()
	}
}

// writtenID returns the execution ID in an update or insert command, or "".
func writtenID(command bson.Raw) string {
	for _, path := range [][]string{{"updates", "0", "q", "_id"}, {"documents", "0", "_id"}} {
		if id, ok := command.Lookup(path...).StringValueOK(); ok {
			return id
		}
	}
	return ""
}

// commitAll commits n events, reloading after each conflict. The test fails if a commit that returned an
// error was applied.
func commitAll(t *testing.T, s *mongostore.Store, id string, n int, again *atomic.Int64) {
	for i := range n {
		eventID := fmt.Sprintf("e-%d", i)
		for !commitEvent(t, s, id, eventID) {
			again.Add(1)
			if t.Failed() {
				return
			}
		}
	}
}

// commitEvent loads the execution and commits one event. It returns false if the caller should retry.
func commitEvent(t *testing.T, s *mongostore.Store, id, eventID string) (done bool) {
	o := newOrder(id)
	seen, err := s.LoadForEvent(t.Context(), id, eventID, o)
	switch {
	case seen:
		return assertNoError(t, fmt.Errorf("commit of %s failed but was applied", eventID))
	case err != nil && !errors.Is(err, mongostore.ErrNotFound):
		return false // a read whose reply was lost twice
	}
	version := o.Version
	_, err = s.Commit(t.Context(), o, oneOfEach(eventID))
	if errors.Is(err, mongostore.ErrUnknownOutcome) {
		return assertNoError(t, err) // the server is always reachable
	}
	if err != nil && o.Version != version {
		return assertNoError(t, fmt.Errorf("failed commit of %s changed the in-memory version: %w", eventID, err))
	}
	return err == nil // a conflict, or two lost replies to a sequence number request, wrote nothing
}

// requireCommits checks that an execution holds exactly n commits of oneOfEach.
func (b *bundle) requireCommits(t *testing.T, id string, n int) {
	t.Helper()
	in := b.inspect(t, id)
	require.NoError(t, in.Summary.Err)
	require.EqualValues(t, n, in.Summary.Version)
	require.Len(t, in.Outbox, n)
	require.Len(t, in.Spawns, n)
	require.Equal(t, min(n, 1000), in.Processed)
	require.Len(t, in.Trace, min(n, 200))
	for i := 1; i < n; i++ {
		require.Greater(t, in.Outbox[i].Seq, in.Outbox[i-1].Seq, "outbox sequence numbers increase in commit order")
		require.Greater(t, in.Spawns[i].Seq, in.Spawns[i-1].Seq, "spawn sequence numbers increase in commit order")
	}
	for i, raw := range in.Trace {
		var step struct{ Index int }
		require.NoError(t, bson.Unmarshal(raw, &step))
		require.Equal(t, n-len(in.Trace)+i, step.Index, "trace indexes have no gap")
	}
}
