package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestStuck(t *testing.T) { run(t, stuckTests) }

// stuck returns all stuck deliveries, reading pages of the given size.
func (b *bundle) stuck(t testing.TB, limit int) (all []outbox.Delivery) {
	t.Helper()
	opts := outbox.StuckOptions{Limit: limit}
	for pages := 0; ; pages++ {
		require.Less(t, pages, 1000, "pagination does not end")
		page, err := b.store.Stuck(t.Context(), opts)
		require.NoError(t, err)
		all = append(all, page.Items...)
		if opts.Cursor = page.Next; page.Next == "" {
			return all
		}
	}
}

// failAllDue claims the due deliveries and schedules a retry for each, with an error.
func (b *bundle) failAllDue(t testing.TB, after time.Duration) {
	t.Helper()
	for _, d := range b.claim(t, 1000) {
		require.NoError(t, b.store.Retry(t.Context(), d, after, errors.New("the receiver is away")))
	}
}

var stuckTests = tests{
	"ListsFailedDeliveriesWithTheirError": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "k", 2)...)
		first := b.claimOne(t)
		require.Empty(t, b.stuck(t, 10), "a first attempt is not stuck")
		failed := b.clock.Now()
		require.NoError(t, b.store.Retry(t.Context(), first, time.Hour, errors.New("no")))
		b.clock.Advance(time.Minute)
		require.Equal(t, outbox.Stats{Pending: 1, Waiting: 1, BackingOff: 1, OldestDue: failed.Add(time.Hour)}, b.stats(t))
		d := b.stuck(t, 10)[0]
		require.Equal(t, outbox.Delivery{ID: "h:e-0", Handler: "h", Status: "pending", LastError: "no", Message: d.Message, Sequence: 1, Attempt: 1,
			DueAt: failed.Add(time.Hour), StuckSince: failed}, withStuck(d))

		b.clock.Advance(time.Hour)
		require.Equal(t, outbox.Stats{Pending: 1, Waiting: 1, Due: 1, OldestDue: failed.Add(time.Hour)}, b.stats(t))
		again := b.claimOne(t)
		d = b.stuck(t, 10)[0]
		require.Equal(t, "processing no 2", fmt.Sprint(d.Status, " ", d.LastError, " ", d.Attempt))
		require.Equal(t, []time.Time{failed, again.Until}, []time.Time{d.StuckSince, d.Until})
		require.NoError(t, b.store.Release(t.Context(), again))
		require.Equal(t, failed, b.stuck(t, 10)[0].StuckSince)
		b.complete(t, b.claimOne(t))
		require.Empty(t, b.stuck(t, 10))
		require.Zero(t, b.doc(t, "h:e-0").Lookup("stuck_at").Type)
	},

	"CrashedDeliveryIsListedWithoutAnError": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "k"))
		died := b.claimOne(t).Until
		b.clock.Advance(time.Hour)
		require.Equal(t, outbox.Stats{Processing: 1, Due: 1, OldestDue: died}, b.stats(t))
		b.claimOne(t)
		d := b.stuck(t, 10)[0]
		require.Equal(t, died, d.StuckSince)
		require.Empty(t, d.LastError)
		b.clock.Advance(time.Hour)
		b.failAllDue(t, time.Minute)
		require.Equal(t, died, b.stuck(t, 10)[0].StuckSince, "a later failure does not change StuckSince")
	},

	"ListsOldestFirstWithoutDuplicates": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		var want []string
		for round := range 4 { // the deliveries of one round fail at the same time
			all := msgs(fmt.Sprint(9-round), "", 7)
			b.append(t, all...)
			b.failAllDue(t, time.Duration(round+1)*time.Hour)
			for _, m := range all {
				want = append(want, "h:"+m.ID)
			}
			b.clock.Advance(time.Minute)
		}
		for _, limit := range []int{1, 3, 7, 28, 100} {
			got := []string{}
			for _, d := range b.stuck(t, limit) {
				got = append(got, d.ID)
			}
			require.Equal(t, want, got, limit)
		}
	},

	"FinishedDeliveryIsNoLongerStuck": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "", 3)...)
		b.failAllDue(t, 0)
		require.Len(t, b.stuck(t, 10), 3)
		ds := b.claim(t, 10)
		b.complete(t, ds[0])
		require.NoError(t, b.store.Bury(t.Context(), ds[1], nil))
		require.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error { return b.store.Complete(ctx, ds[2]) }))
		require.Empty(t, b.stuck(t, 10))
		n, err := b.store.Requeue(t.Context(), ds[1].ID)
		require.NoError(t, err)
		require.Equal(t, 1, n)
		require.Empty(t, b.stuck(t, 10))
		b.clock.Advance(time.Hour)
		b.failAllDue(t, time.Minute)
		require.Equal(t, b.clock.Now(), b.stuck(t, 10)[0].StuckSince, "Requeue resets StuckSince")
	},

	// Older deliveries can still have stuck_at after they were completed or requeued.
	"IgnoresStaleMarks": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "", 3)...)
		b.failAllDue(t, 0)
		edit(t, b.deliveries, "h:e-0", kv("$set", kv("status", "completed", "finished_at", b.clock.Now()), "$unset", kv("due_at", "")))
		edit(t, b.deliveries, "h:e-1", kv("$set", kv("attempts", int64(0))))
		found := b.stuck(t, 1)
		require.Len(t, found, 1)
		require.Equal(t, "h:e-2", found[0].ID)
		page, err := b.store.List(t.Context(), outbox.ListOptions{Limit: 2})
		require.NoError(t, err)
		for _, d := range page.Items {
			require.Zero(t, d.StuckSince, d.ID)
		}
	},

	"RejectsInvalidOptions": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "", 2)...)
		page, err := b.store.List(t.Context(), outbox.ListOptions{Limit: 1})
		require.NoError(t, err)
		for _, c := range []struct {
			opts  outbox.StuckOptions
			field string
		}{
			{outbox.StuckOptions{Limit: -1}, "StuckOptions.Limit"}, {outbox.StuckOptions{Limit: 10_001}, "StuckOptions.Limit"},
			{outbox.StuckOptions{Cursor: "x"}, "StuckOptions.Cursor"}, {outbox.StuckOptions{Cursor: page.Next}, "StuckOptions.Cursor"},
		} {
			_, err := b.store.Stuck(t.Context(), c.opts)
			require.ErrorIs(t, err, mongostore.ErrInvalid)
			require.Equal(t, c.field, invalidField(err))
		}
	},

	"TakeoverAfterACrashIsLogged": func(t *testing.T, b *bundle) {
		store, log := b.loggingStore(t, b.client)
		bus := newBusOn(t, store, outbox.BusConfig{})
		r := receiver{}
		r.subscribe(t, bus, "h")
		b.publish(t, bus, outbox.PublishOptions{}, orders(30)...)
		until := b.claim(t, 30)[0].Until
		b.clock.Advance(time.Hour)
		require.Equal(t, 30, drain(t, bus))
		const line = "took over expired lease from a crashed or hung process"
		require.Equal(t, 10, strings.Count(log.String(), line), "the message is limited to 10 per minute")
		require.Contains(t, log.String(), "attempt=2 since="+until.Format("2006-01-02T15:04:05.000Z07:00"))
	},
}

// withStuck returns exportedFields(d) with StuckSince kept.
func withStuck(d outbox.Delivery) outbox.Delivery {
	out := exportedFields(d)
	out.StuckSince = d.StuckSince
	return out
}
