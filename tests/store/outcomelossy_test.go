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

// exerciseOutcomeOfMany: a network loses every n-th reply, whatever it answers.
func exerciseOutcomeOfMany(t *testing.T, h *harness) {
	h.run(t, lossyTests)
}

var lossyTests = serverTests{
	// Commits 500 times through a proxy that cuts every seventh reply, of first and later
	// commits, while another writer commits up to seven times on top of each write whose reply
	// was lost: no wrong conflict, no entry twice, no unknown outcome.
	"EverySeventhReplyIsLost": func(t *testing.T, h *harness) {
		for _, retries := range []bool{false, true} {
			t.Run(fmt.Sprintf("with the driver's retries %t", retries), func(t *testing.T) {
				t.Parallel()
				b := h.bundle(t).through(t, options.Client().SetRetryWrites(retries))
				top := &onTop{store: b.direct, made: map[string]int{}}
				executions, commits, workers := mongotest.Scale(50, 15), 10, 5 // more workers keep the driver's pool down for good
				b.proxy.OnReply(top.losing(t, 7))

				ids := numbered("x-", executions)
				var again atomic.Int64
				together(workers, func(w int) {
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
					b.requireCommits(t, id, commits+top.made[id])
				}
			})
		}
	},

	// Drains through a proxy that cuts every fifth reply: every entry is delivered, in order by
	// first delivery, and each effect is there once.
	"ARelayWhoseRepliesAreLost": func(t *testing.T, h *harness) {
		executions, each := mongotest.Scale(60, 18), 5
		b := h.withOwnIndexes(t).behind(t, func(c *mongostore.Config) { c.Clock = nil }) // leases have to end
		for _, id := range numbered("x-", executions) {
			b.commit(t, &ledger{Header: mongostore.Header{ID: id, Status: "RUNNING"}}, mongostore.Changes{Emits: make([]mongostore.Emit, each)})
		}
		var mu sync.Mutex
		first := map[string][]int64{}
		handlers := (&deliveries{}).handlers()
		handlers.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
			mu.Lock()
			if seqs := first[e.ExecutionID]; len(seqs) == 0 || seqs[len(seqs)-1] < e.Seq {
				first[e.ExecutionID] = append(seqs, e.Seq)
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
		stop := running(t, relay)
		require.Eventually(t, func() bool {
			st, err := b.direct.Stats(t.Context())
			return err == nil && st.Pending == 0
		}, 2*time.Minute, 20*time.Millisecond)
		b.proxy.OnReply(nil)
		stop()
		t.Logf("%d replies lost", b.proxy.Replies().Cut)
		require.Greater(t, b.proxy.Replies().Cut, executions*5/6)
		for _, id := range numbered("x-", executions) {
			var o ledger
			require.NoError(t, b.direct.Load(t.Context(), id, &o))
			require.Len(t, o.Applied, each)
			require.Equal(t, first[id], o.Applied, "each once, and in order")
		}
	},
}

// onTop makes commits on the executions whose reply is being lost.
type onTop struct {
	store *mongostore.Store

	mu    sync.Mutex
	made  map[string]int // commits on top, by execution
	total int
}

// losing cuts every n-th reply, after zero to seven commits on top of the write.
func (o *onTop) losing(t *testing.T, n int64) mongotest.Hook {
	nth := mongotest.EveryNth(n, mongotest.Cut)
	return func(m *mongotest.Message) mongotest.Action {
		action := nth(m)
		if id := writtenID(m.Request); action != mongotest.Pass && id != "" {
			o.commit(t, id, m.N%8)
		}
		return action
	}
}

func (o *onTop) commit(t *testing.T, id string, n int) {
	for range n {
		var x order
		_, err := o.store.Update(context.Background(), id, &x, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
			*ch = oneOfEach(fmt.Sprintf("top-%d", x.Version))
			return nil
		})
		if errors.Is(err, mongostore.ErrNotFound) || !assertNoError(t, err) {
			return // the first commit did not match
		}
		o.mu.Lock()
		o.made[id]++
		o.total++
		o.mu.Unlock()
	}
}

// writtenID is the execution that a write command is about.
func writtenID(command bson.Raw) string {
	for _, path := range [][]string{{"updates", "0", "q", "_id"}, {"documents", "0", "_id"}} {
		if id, ok := command.Lookup(path...).StringValueOK(); ok {
			return id
		}
	}
	return ""
}

// commitAll makes n commits of a writer's own events, loading again after each
// conflict. A conflict over an event that is in the document would be a wrong one.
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

// commitEvent loads and commits; false: to be done again.
func commitEvent(t *testing.T, s *mongostore.Store, id, eventID string) (done bool) {
	o := newOrder(id)
	seen, err := s.LoadForEvent(t.Context(), id, eventID, o)
	switch {
	case seen:
		return assertNoError(t, fmt.Errorf("%s was refused, and is in the document", eventID))
	case err != nil && !errors.Is(err, mongostore.ErrNotFound):
		return false // a read whose reply was lost twice
	}
	version := o.Version
	_, err = s.Commit(t.Context(), o, oneOfEach(eventID))
	if errors.Is(err, mongostore.ErrUnknownOutcome) {
		return assertNoError(t, err) // the server is up all the time
	}
	if err != nil && o.Version != version {
		return assertNoError(t, fmt.Errorf("%s moved the version in memory: %w", eventID, err))
	}
	return err == nil // else a conflict, or numbers whose reply was lost twice: nothing is written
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
		require.Greater(t, in.Outbox[i].Seq, in.Outbox[i-1].Seq, "outbox numbers rise in commit order")
		require.Greater(t, in.Spawns[i].Seq, in.Spawns[i-1].Seq, "spawn numbers rise in commit order")
	}
	for i, raw := range in.Trace {
		var step struct{ Index int }
		require.NoError(t, bson.Unmarshal(raw, &step))
		require.Equal(t, n-len(in.Trace)+i, step.Index, "trace indexes have no gap")
	}
}
