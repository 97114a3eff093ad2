package mongostore

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// heldExecution is the execution "x" under a lease of an hour, and the clock of its store.
type heldExecution struct {
	store   *Store
	exe     *fuzzed
	lease   *Lease
	began   time.Time
	elapsed atomic.Int64
}

func (h *heldExecution) Now() time.Time { return h.began.Add(time.Duration(h.elapsed.Load())) }

func newHeldExecution(t *testing.T, events int) *heldExecution {
	t.Helper()
	h := &heldExecution{exe: &fuzzed{Header: Header{ID: "x"}}, began: time.Unix(1_800_000_000, 0).UTC()}
	client, database := mongotest.Standalone(t).Database(t)
	var err error
	h.store, err = New(client, Config{Database: database, Clock: h})
	require.NoError(t, err)
	_, err = h.store.Commit(t.Context(), h.exe, Changes{Emits: make([]Emit, events)})
	require.NoError(t, err)
	h.claim(t)
	return h
}

func (h *heldExecution) claim(t *testing.T) {
	t.Helper()
	leases, err := h.store.Claim(t.Context(), ClaimOptions{LeaseFor: time.Hour})
	require.NoError(t, err)
	require.Len(t, leases, 1)
	h.lease = leases[0]
}

// mark marks the attempt that follows the given number of handled entries.
func (h *heldExecution) mark(t *testing.T, handled int) error {
	return h.store.markLongRunning(t.Context(), h.lease, keysOf(h.lease.entries()[:handled]), h.began)
}

func (h *heldExecution) doc(t *testing.T) bson.Raw {
	t.Helper()
	doc, err := h.store.executions.FindOne(t.Context(), document.ByID("x")).Raw()
	require.NoError(t, err)
	return doc
}

func (h *heldExecution) requireMarked(t *testing.T) {
	t.Helper()
	doc := h.doc(t)
	require.Equal(t, document.Seconds(h.began), doc.Lookup("lease", "running_since").Double())
	require.Equal(t, document.Seconds(h.began), doc.Lookup("stuck_at").Double())
}

func TestMarkLongRunningAcksHandledEntries(t *testing.T) {
	t.Parallel()
	h := newHeldExecution(t, 3)
	for range 2 {
		require.NoError(t, h.mark(t, 1))
		h.requireMarked(t)
		in, err := h.store.Inspect(t.Context(), "x")
		require.NoError(t, err)
		require.Len(t, in.Outbox, 2)
		require.Equal(t, h.lease.Outbox[1].Seq, in.Outbox[0].Seq)
	}
}

func TestLongRunningMarkerEndsWithTheLease(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(*testing.T, *heldExecution){
		"Complete": func(t *testing.T, h *heldExecution) { require.NoError(t, h.store.Complete(t.Context(), h.lease)) },
		"Release":  func(t *testing.T, h *heldExecution) { require.NoError(t, h.store.Release(t.Context(), h.lease)) },
		"Retry": func(t *testing.T, h *heldExecution) {
			require.NoError(t, h.store.Retry(t.Context(), h.lease, time.Minute, errors.New("down")))
		},
		"Takeover": func(t *testing.T, h *heldExecution) {
			h.elapsed.Add(int64(time.Hour))
			h.claim(t)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHeldExecution(t, 1)
			require.NoError(t, h.mark(t, 0))
			h.elapsed.Add(int64(time.Minute))
			ended := h.lease
			end(t, h)
			require.ErrorIs(t, h.store.markLongRunning(t.Context(), ended, nil, h.began), ErrLeaseLost)
			doc := h.doc(t)
			require.Zero(t, doc.Lookup("lease", "running_since").Type)
			require.Equal(t, doc.Lookup("lease", "stuck"), doc.Lookup("stuck_at"))
		})
	}
}

func TestMarkLongRunningMakesSpaceInAFullDocument(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "writes 16 MiB")
	h := newHeldExecution(t, 1)
	pad := strings.Repeat("x", 16<<20-len(h.doc(t))-len("\x02pad\x00size\x00"))
	_, err := h.store.executions.UpdateOne(t.Context(), document.ByID("x"), rawbson.Op("$set", rawbson.Op("pad", pad)))
	require.NoError(t, err)
	require.NoError(t, h.mark(t, 0))
	h.requireMarked(t)
}
