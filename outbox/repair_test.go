package outbox_test

import (
	"fmt"
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestRepair(t *testing.T) { run(t, repairTests) }

// stallKeyQueues creates n stalled key queues, each with one waiting delivery that has no predecessor. If marked is
// true, the deliveries are marked as suspect.
func (b *bundle) stallKeyQueues(t testing.TB, n int, marked bool) {
	t.Helper()
	var all []outbox.Message
	for i := range n {
		all = append(all, msg(fmt.Sprintf("e-%05d", i), fmt.Sprintf("k-%05d", i)))
	}
	b.append(t, all...)
	set := kv("status", "waiting", "waiting_lane", "$active_lane")
	if marked {
		set = append(set, kv("suspect_since", b.clock.Now())...)
	}
	_, err := b.deliveries.UpdateMany(t.Context(), bson.D{}, bson.A{kv("$set", set), kv("$unset", bson.A{"active_lane", "due_at"})})
	require.NoError(t, err)
	require.EqualValues(t, n, b.stats(t).Waiting)
}

// finishWithoutPromotion completes a delivery like a worker that crashes before it promotes the successor.
func (b *bundle) finishWithoutPromotion(t testing.TB, id string) {
	t.Helper()
	edit(t, b.deliveries, id, kv("$set", kv("status", "completed", "finished_at", b.clock.Now()), "$unset", kv("due_at", "", "active_lane", "")))
}

func (b *bundle) suspectIDs(t testing.TB) (ids []string) {
	t.Helper()
	for _, doc := range allDocs(t, b.deliveries) {
		if doc.Lookup("suspect_since").Type != 0 {
			ids = append(ids, doc.Lookup("_id").StringValue())
		}
	}
	return ids
}

var repairTests = tests{
	"RepairsALaneStalledByACrash": func(t *testing.T, b *bundle) {
		b.append(t, msg("e-1", "k"))
		d := b.claimOne(t)
		b.append(t, msg("e-2", "k"), msg("e-3", "k"))
		require.Equal(t, []string{"h:e-2"}, b.suspectIDs(t), "only the first waiting delivery is marked")
		b.finishWithoutPromotion(t, d.ID)
		eventually(t, func() bool { return len(b.claim(t, 10)) == 1 }, "the successor is claimed")
		require.Equal(t, "processing", b.status(t, "h:e-2"))
		require.Empty(t, b.suspectIDs(t))
	},

	"KeepsTheSuspectMarkOnlyWhileTheLaneIsLeased": func(t *testing.T, b *bundle) {
		b.append(t, msg("e-1", "k"))
		d := b.claimOne(t)
		b.append(t, msg("e-2", "k"))
		claims := func() { // a new store repairs on its first claim
			ds, err := b.newStore(t, b.client).Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"nobody"}})
			require.NoError(t, err)
			require.Empty(t, ds)
		}
		claims()
		require.Equal(t, []string{"h:e-2"}, b.suspectIDs(t), "the holder of e-1 could finish it without having seen e-2")
		require.NoError(t, b.store.Release(t.Context(), d))
		claims()
		require.Empty(t, b.suspectIDs(t), "the next claim of e-1 will see e-2")
		b.complete(t, b.claimOne(t))
		require.Equal(t, "h:e-2", b.claimOne(t).ID)
	},

	"RepairsAllSuspectsInOnePass": func(t *testing.T, b *bundle) {
		b.stallKeyQueues(t, 2300, true)
		_, err := b.newStore(t, b.client).Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"nobody"}})
		require.NoError(t, err)
		require.Zero(t, b.stats(t).Waiting)
		require.EqualValues(t, 2300, b.stats(t).Pending)
	},

	"SweepRepairsUnmarkedLanes": func(t *testing.T, b *bundle) {
		b.stallKeyQueues(t, 2300, false)
		s := b.newStore(t, b.client)
		claim := func() {
			_, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"nobody"}})
			require.NoError(t, err)
		}
		claim()
		require.EqualValues(t, 1300, b.stats(t).Waiting, "the sweep handles one page at a time")
		eventually(t, func() bool { claim(); return b.stats(t).Waiting == 0 }, "the sweep finishes")
		edit(t, b.deliveries, "h:e-00001", bson.A{kv("$set", kv("status", "waiting", "waiting_lane", "$active_lane")), kv("$unset", bson.A{"active_lane", "due_at"})})
		claim()
		require.EqualValues(t, 1, b.stats(t).Waiting, "the next sweep does not start immediately")
	},

	"SweepLeavesHealthyLanesUnchanged": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "k", 5)...)
		before := allDocs(t, b.deliveries)
		_, err := b.newStore(t, b.client).Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"nobody"}})
		require.NoError(t, err)
		for i, doc := range allDocs(t, b.deliveries) {
			want := decodeDoc(t, before[i])
			got := append(decodeDoc(t, doc), bson.E{})[:len(want)]
			if before[i].Lookup("suspect_since").Type != 0 {
				want, got = want[:len(want)-1], got[:len(want)-1] // the suspect mark is cleared
			}
			require.Equal(t, want, got)
		}
	},

	"FailedRepairDoesNotFailTheClaim": func(t *testing.T, b *bundle) {
		proxy := mongotest.NewProxy(t, b.server.Addr(t))
		client := b.server.Client(t, b.through(t, proxy), options.Client().SetRetryReads(false))
		var log mongotest.LogBuffer
		s, err := outbox.New(client, outbox.Config{Database: b.db.Name(), Clock: b.clock, Logger: slog.New(slog.NewTextHandler(&log, nil))})
		require.NoError(t, err)
		b.append(t, msg("e-1", "k"))
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "find" && m.Request.Lookup("filter", "suspect_since").Type != 0 {
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}})
		require.NoError(t, err)
		require.Len(t, ds, 1)
		require.Contains(t, log.String(), "failed to check for keys whose next delivery")
	},
}
