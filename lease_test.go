package mongostore

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// leasedExecution is a fixture: the execution "x" under a one-hour lease. It is also its store's Clock.
type leasedExecution struct {
	store   *Store
	exe     *fuzzExecution
	lease   *Lease
	began   time.Time
	elapsed atomic.Int64
}

func (h *leasedExecution) Now() time.Time { return h.began.Add(time.Duration(h.elapsed.Load())) }

func newLeasedExecution(t *testing.T, events int) *leasedExecution {
	t.Helper()
	h := &leasedExecution{exe: &fuzzExecution{Header: Header{ID: "x"}}, began: time.Unix(1_800_000_000, 0).UTC()}
	client, database := mongotest.Standalone(t).Database(t)
	var err error
	h.store, err = New(client, Config{Database: database, Clock: h, OpTimeout: mongotest.Timeout})
	require.NoError(t, err)
	adminQueries{h.store}.ExtendClaimTimeout()
	_, err = h.store.Commit(t.Context(), h.exe, Changes{Emits: make([]Emit, events)})
	require.NoError(t, err)
	h.claim(t)
	return h
}

func (h *leasedExecution) claim(t *testing.T) {
	t.Helper()
	leases, err := h.store.Claim(t.Context(), ClaimOptions{LeaseFor: time.Hour})
	require.NoError(t, err)
	require.Len(t, leases, 1)
	h.lease = leases[0]
}

// markHandlerLongRunning marks as long-running the attempt that follows the given number of handled entries.
func (h *leasedExecution) markLongRunning(t *testing.T, handled int) error {
	return h.store.markHandlerLongRunning(t.Context(), h.lease, storedKeysOfEntries(h.lease.entries()[:handled]), h.began)
}

func (h *leasedExecution) doc(t *testing.T) bson.Raw {
	t.Helper()
	doc, err := h.store.executions.FindOne(t.Context(), document.ByID("x")).Raw()
	require.NoError(t, err)
	return doc
}

func (h *leasedExecution) requireMarked(t *testing.T) {
	t.Helper()
	doc := h.doc(t)
	require.Equal(t, document.Seconds(h.began), doc.Lookup("lease", "running_since").Double())
	require.Equal(t, document.Seconds(h.began), doc.Lookup("stuck_at").Double())
}

// reportedStuck returns the execution as Stuck lists it, or nil, and checks that Inspect and Stats agree.
func (h *leasedExecution) reportedStuck(t *testing.T) (found *Stuck) {
	t.Helper()
	page, err := h.store.Stuck(t.Context(), StuckOptions{})
	require.NoError(t, err)
	if len(page.Items) > 0 {
		found = &page.Items[0]
	}
	in, err := h.store.Inspect(t.Context(), "x")
	require.NoError(t, err)
	require.Equal(t, found, in.Stuck)
	stats, err := h.store.Stats(t.Context())
	require.NoError(t, err)
	require.Equal(t, found != nil && !found.RunningSince.IsZero(), stats.LongRunning == 1)
	return found
}

// eventWithoutToken returns the lease's i-th event as Stuck reports it, without token and attempt.
func (h *leasedExecution) eventWithoutToken(i int) OutboxEntry {
	e := h.lease.Outbox[i]
	e.Token, e.Attempt = "", 0
	return e
}

// failOnce fails the current attempt, and claims the execution again a minute later.
func (h *leasedExecution) failOnce(t *testing.T) {
	t.Helper()
	require.NoError(t, h.store.Retry(t.Context(), h.lease, 0, errors.New("down")))
	h.began = h.began.Add(time.Minute)
	h.claim(t)
}

func TestLongRunningAttemptIsReportedWhileItsLeaseLasts(t *testing.T) {
	t.Parallel()
	h := newLeasedExecution(t, 2)
	require.Nil(t, h.reportedStuck(t))
	require.NoError(t, h.markLongRunning(t, 0))
	require.Equal(t, &Stuck{Entry: h.eventWithoutToken(0), Attempts: 1, LeasedUntil: h.lease.Until, RunningSince: h.began}, h.reportedStuck(t))
	h.elapsed.Add(int64(time.Hour))
	require.Equal(t, &Stuck{Entry: h.eventWithoutToken(0), Attempts: 1}, h.reportedStuck(t), "an expired lease is not long-running")
}

func TestLongRunningRetryKeepsTheFailuresOfItsOwnEntryOnly(t *testing.T) {
	t.Parallel()
	h := newLeasedExecution(t, 2)
	failed := h.began
	h.failOnce(t)
	require.NoError(t, h.markLongRunning(t, 0))
	require.Equal(t, &Stuck{Entry: h.eventWithoutToken(0), Attempts: 2, LastError: "down", Since: failed, LeasedUntil: h.lease.Until, RunningSince: h.began}, h.reportedStuck(t))
	require.Equal(t, document.Seconds(failed), h.doc(t).Lookup("stuck_at").Double(), "the execution should keep its position in the listing")
	require.NoError(t, h.markLongRunning(t, 1))
	require.Equal(t, &Stuck{Entry: h.eventWithoutToken(1), Attempts: 1, LeasedUntil: h.lease.Until, RunningSince: h.began}, h.reportedStuck(t))
}

func TestLongRunningHandlerIsReportedWithoutItsEntry(t *testing.T) {
	t.Parallel()
	consume := func(t *testing.T, h *leasedExecution) {
		_, err := h.store.Commit(t.Context(), h.exe, Changes{Acks: h.lease.entries()})
		require.NoError(t, err)
	}
	bury := func(t *testing.T, h *leasedExecution) {
		require.NoError(t, h.store.Bury(t.Context(), h.eventWithoutToken(0), errors.New("it hangs")))
	}
	mark := func(t *testing.T, h *leasedExecution) { require.NoError(t, h.markLongRunning(t, 0)) }
	renew := func(t *testing.T, h *leasedExecution) {
		require.NoError(t, h.store.Extend(t.Context(), h.lease, time.Hour))
	}
	for name, steps := range map[string][]func(*testing.T, *leasedExecution){
		"ConsumedBefore": {consume, mark}, "ConsumedAfter": {mark, consume, renew},
		"BuriedBefore": {bury, mark}, "BuriedAfter": {mark, bury, renew},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newLeasedExecution(t, 1)
			for _, step := range steps {
				step(t, h)
			}
			want := &Stuck{Entry: OutboxEntry{ExecutionID: "x"}, EntryGone: true, Attempts: 1, LeasedUntil: h.lease.Until, RunningSince: h.began}
			require.Equal(t, want, h.reportedStuck(t))
			require.NoError(t, h.store.Bury(t.Context(), want.Entry, nil), "burying the placeholder entry should succeed")
			renew(t, h) // restores due_at, which Bury removed and Stats needs to find the lease
			require.Equal(t, want, h.reportedStuck(t))
			require.NoError(t, h.store.Complete(t.Context(), h.lease))
			require.Nil(t, h.reportedStuck(t))
			require.Zero(t, h.doc(t).Lookup("stuck_at").Type)
		})
	}
}

func TestMarkLongRunningAcksHandledEntries(t *testing.T) {
	t.Parallel()
	h := newLeasedExecution(t, 3)
	for range 2 {
		require.NoError(t, h.markLongRunning(t, 1))
		h.requireMarked(t)
		in, err := h.store.Inspect(t.Context(), "x")
		require.NoError(t, err)
		require.Len(t, in.Outbox, 2)
		require.Equal(t, h.lease.Outbox[1].Seq, in.Outbox[0].Seq)
	}
}

func TestLongRunningMarkerEndsWithTheLease(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*testing.T, *leasedExecution){
		"Complete": func(t *testing.T, h *leasedExecution) { require.NoError(t, h.store.Complete(t.Context(), h.lease)) },
		"Release":  func(t *testing.T, h *leasedExecution) { require.NoError(t, h.store.Release(t.Context(), h.lease)) },
		"Retry": func(t *testing.T, h *leasedExecution) {
			require.NoError(t, h.store.Retry(t.Context(), h.lease, time.Minute, errors.New("down")))
		},
		"Takeover": func(t *testing.T, h *leasedExecution) {
			h.elapsed.Add(int64(time.Hour))
			h.claim(t)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newLeasedExecution(t, 1)
			require.NoError(t, h.markLongRunning(t, 0))
			h.elapsed.Add(int64(time.Minute))
			ended := h.lease
			end(t, h)
			require.ErrorIs(t, h.store.markHandlerLongRunning(t.Context(), ended, nil, h.began), ErrLeaseLost)
			doc := h.doc(t)
			require.Zero(t, doc.Lookup("lease", "running_since").Type)
			require.Equal(t, doc.Lookup("lease", "stuck"), doc.Lookup("stuck_at"))
			if stuck := h.reportedStuck(t); stuck != nil {
				require.Zero(t, stuck.RunningSince)
			}
		})
	}
}

func TestMarkLongRunningMakesSpaceInAFullDocument(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "writes 16 MiB")
	h := newLeasedExecution(t, 1)
	pad := strings.Repeat("x", 16<<20-len(h.doc(t))-len("\x02pad\x00size\x00"))
	_, err := h.store.executions.UpdateOne(t.Context(), document.ByID("x"), rawbson.Op("$set", rawbson.Op("pad", pad)))
	require.NoError(t, err)
	require.NoError(t, h.markLongRunning(t, 0))
	h.requireMarked(t)
}

// Half of the executions gain an entry after the claim. That must cost two extra commands for the whole
// batch, not for each execution.
func TestFinishLeasesBatchesExecutionsWithNewEntries(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	var sent mongotest.Commands
	s, err := New(server.Client(t, options.Client().SetMonitor(sent.Monitor())), Config{Database: database, OpTimeout: mongotest.Timeout})
	require.NoError(t, err)
	const executions = 20
	all := make([]*fuzzExecution, executions)
	for i := range all {
		all[i] = &fuzzExecution{Header: Header{ID: fmt.Sprintf("x-%d", i)}}
		_, err := s.Commit(t.Context(), all[i], Changes{Emits: []Emit{{Event: 1}}})
		require.NoError(t, err)
	}
	adminQueries{s}.ExtendClaimTimeout() // a claim that times out on a slow machine may return fewer leases
	leases, err := s.Claim(t.Context(), ClaimOptions{Limit: executions})
	require.NoError(t, err)
	require.Len(t, leases, executions)
	for i := 0; i < executions; i += 2 {
		_, err := s.Commit(t.Context(), all[i], Changes{Timers: []TimerOp{{Path: "Wait", FireAt: time.Now().Add(time.Hour)}}})
		require.NoError(t, err)
	}
	var finishUpdates []leaseFinishUpdate
	for _, l := range leases {
		keys := storedKeysOfEntries(l.entries())
		finishUpdates = append(finishUpdates, leaseFinishUpdate{
			ackedKeys: keys, newLeaseExpr: document.NoLease, acksAllEntries: canCompleteWithoutUpdatePipeline(l, keys),
		})
	}
	sent.Reset()
	lost, err := s.finishLeases(t.Context(), leases, finishUpdates, s.now())
	require.NoError(t, err)
	require.Empty(t, lost)
	require.Equal(t, []string{"update", "find", "update"}, sent.Names())
	st, err := s.Stats(t.Context())
	require.NoError(t, err)
	require.Equal(t, Stats{Pending: executions / 2}, st, "only the executions with timers should be pending")
}

func TestCachedExecutionExpiresAfterFiveMilliseconds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cached := &cachedExecution{cachedAtSystemTime: time.Now(), cachedAtConfigClockTime: fixedClock.Now()}
		time.Sleep(5 * time.Millisecond)
		require.True(t, cached.isFresh(fixedClock))
		time.Sleep(time.Nanosecond)
		require.False(t, cached.isFresh(fixedClock))
	})
}
