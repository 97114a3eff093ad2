package outbox_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

func TestInProgress(t *testing.T) { run(t, inProgressTests) }

func (b *bundle) requireInProgress(t *testing.T, limit int, wantComplete bool, want ...string) []outbox.Delivery {
	t.Helper()
	leased, complete, err := admin.ForOutbox(b.store).InProgress(t.Context(), limit)
	require.NoError(t, err)
	var ids []string
	for _, d := range leased {
		ids = append(ids, d.ID)
		require.Empty(t, d.Token)
	}
	require.Equal(t, want, ids)
	require.Equal(t, wantComplete, complete)
	return leased
}

var inProgressTests = tests{
	"ListsLiveLeasesOldestFirst": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "k", "a", "b", "c", "expired", "failed", "due"), msg("waiting", "k", "a"))
		b.claimOne(t, "expired")
		require.NoError(t, b.store.Retry(t.Context(), b.claimOne(t, "failed"), time.Hour, nil))
		began := b.clock.Advance(time.Minute)
		oldest := b.claimOne(t, "c")
		require.Equal(t, began, oldest.ClaimedAt)
		for _, handler := range []string{"a", "b"} {
			b.clock.Advance(time.Second)
			b.claimOne(t, handler)
		}
		require.NoError(t, b.store.Extend(t.Context(), oldest, time.Hour))
		require.Equal(t, began, b.requireInProgress(t, 3, true, "c:e", "a:e", "b:e")[0].ClaimedAt)
		b.requireInProgress(t, 2, false, "c:e", "a:e")

		edit(t, b.deliveries, "c:e", kv("$set", kv("token", "TOKENOFANEARLIERRELEASE")))
		require.Zero(t, b.requireInProgress(t, 3, true, "a:e", "b:e", "c:e")[2].ClaimedAt)
		_, _, err := admin.ForOutbox(b.store).InProgress(t.Context(), 0)
		require.Equal(t, "limit", invalidField(err))
	},

	"ClaimedAtEndsWithTheLease": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "k"))
		require.NoError(t, b.store.Retry(t.Context(), b.claimOne(t), 0, nil))
		require.Zero(t, b.stuck(t, 1)[0].ClaimedAt)
		again := b.clock.Advance(time.Minute)
		b.claimOne(t)
		require.Equal(t, again, b.stuck(t, 1)[0].ClaimedAt)
	},

	"ReadsABoundedNumberOfLaterDeliveries": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "k"))
		b.claimOne(t)
		var later []any
		for i := range 1100 {
			later = append(later, kv("_id", fmt.Sprint("h:", i), "handler", "h", "status", "pending", "due_at", b.clock.Now().Add(time.Hour)))
		}
		_, err := b.deliveries.InsertMany(t.Context(), later)
		require.NoError(t, err)
		b.requireInProgress(t, 10, false, "h:e")
	},
}
