package store_test

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseStuck tests the listing of entries whose delivery has failed or hangs.
func exerciseStuck(t *testing.T, h *harness) {
	run(t, h.withIndexes, stuckTests)
	run(t, h.withIndexes, longRunningTests)
}

// stuck returns the items on all pages of Stuck, and checks that Inspect agrees.
func (b *bundle) stuck(t *testing.T, limit int) (all []mongostore.Stuck) {
	t.Helper()
	opts := mongostore.StuckOptions{Limit: limit}
	for pages := 0; ; pages++ {
		require.Less(t, pages, 1000, "pagination does not end")
		page, err := b.store.Stuck(t.Context(), opts)
		require.NoError(t, err)
		for _, s := range page.Items {
			require.Equal(t, s, *b.inspect(t, ownerOf(s.Entry)).Stuck)
		}
		all = append(all, page.Items...)
		if page.Next == "" {
			return all
		}
		require.Len(t, page.Items, limit)
		opts.Cursor = page.Next
	}
}

func ownerOf(e mongostore.Entry) string {
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		return e.ExecutionID
	case mongostore.SpawnEntry:
		return e.ParentID
	}
	return e.(mongostore.Timer).ExecutionID
}

func ownersOf(all []mongostore.Stuck) []string {
	ids := []string{}
	for _, s := range all {
		ids = append(ids, ownerOf(s.Entry))
	}
	return ids
}

// retryAllDue claims every due execution and fails its lease with Retry.
func (b *bundle) retryAllDue(t *testing.T, after time.Duration) {
	t.Helper()
	for _, l := range b.claim(t, 1000) {
		require.NoError(t, b.store.Retry(t.Context(), l, after, errors.New("the receiver is away")))
	}
}

// hasStuckAt reports whether the execution's document has the indexed field stuck_at.
func (b *bundle) hasStuckAt(t *testing.T, id string) bool {
	t.Helper()
	return b.doc(t, id).Lookup("stuck_at").Type != 0
}

var stuckTests = tests{
	"ReportsTheFailedEntryAndItsError": func(t *testing.T, b *bundle) {
		b.create(t, "other", emit("x"))
		require.NoError(t, b.store.Complete(t.Context(), b.claimOnly(t)))
		b.create(t, "o-1", emit("1", "2"))
		first := b.outbox(t, 1)[0]
		require.Empty(t, b.stuck(t, 10), "the entry has not been attempted")
		failed := b.clock.Now()
		b.retryAllDue(t, time.Hour)
		want := mongostore.Stuck{Entry: first, Attempts: 1, LastError: "the receiver is away", Since: failed, RetryAt: failed.Add(time.Hour)}
		require.Equal(t, []mongostore.Stuck{want}, b.stuck(t, 10))

		b.clock.Advance(time.Hour)
		want.RetryAt = time.Time{}
		require.Equal(t, []mongostore.Stuck{want}, b.stuck(t, 10), "the backoff has ended")
		l := b.claimOnly(t)
		want.Attempts, want.LeasedUntil = 2, l.Until
		require.Equal(t, []mongostore.Stuck{want}, b.stuck(t, 10), "an attempt is in progress")
		require.NoError(t, b.store.Release(t.Context(), l))
		want.Attempts, want.LeasedUntil = 1, time.Time{}
		require.Equal(t, []mongostore.Stuck{want}, b.stuck(t, 10), "a release counts no attempt")
		require.NoError(t, b.store.Complete(t.Context(), b.claimOnly(t)))
		require.Empty(t, b.stuck(t, 10))
		require.Nil(t, b.inspect(t, "o-1").Stuck)
		require.False(t, b.hasStuckAt(t, "o-1"))
	},

	"ExcludesFirstAttempts": func(t *testing.T, b *bundle) {
		b.create(t, "event", emit("1"))
		b.create(t, "timer", timerChanges(mongostore.TimerOp{Path: "A", FireAt: b.clock.Now()}))
		leases := b.claim(t, 10)
		require.Len(t, leases, 2)
		for _, l := range leases {
			require.Nil(t, b.inspect(t, l.ExecutionID).Stuck)
			require.False(t, b.hasStuckAt(t, l.ExecutionID))
			require.NoError(t, b.store.Release(t.Context(), l))
		}
		require.Empty(t, b.stuck(t, 10))
	},

	"ReportsEachKindOfEntry": func(t *testing.T, b *bundle) {
		b.create(t, "all", b.allChanges("ev-1"), mongostore.Changes{})
		b.create(t, "event", emit("1"))
		for i, nanos := range []int{0, 1000, 123456000, 999999000} {
			b.create(t, fmt.Sprint("timer-", i), timerChanges(mongostore.TimerOp{Path: "Pay.Wait", FireAt: b.clock.Now().Add(time.Duration(nanos))}))
		}
		b.clock.Advance(time.Minute)
		b.retryAllDue(t, time.Minute)
		kinds := map[string]int{}
		for _, s := range b.stuck(t, 2) {
			kinds[fmt.Sprintf("%T", s.Entry)]++
		}
		require.Equal(t, map[string]int{"mongostore.SpawnEntry": 1, "mongostore.OutboxEntry": 1, "mongostore.Timer": 4}, kinds)
	},

	"ReportsACrashWithoutAnError": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit("kills"))
		died := b.claimOnly(t).Until
		b.clock.Advance(time.Hour)
		left := b.inspect(t, "o-1").Stuck
		require.Equal(t, mongostore.Stuck{Entry: left.Entry, Attempts: 1}, *left)
		second := b.claimOnly(t)
		want := mongostore.Stuck{Entry: left.Entry, Attempts: 2, Since: died, LeasedUntil: second.Until}
		require.Equal(t, []mongostore.Stuck{want}, b.stuck(t, 10))
		require.NoError(t, b.store.Retry(t.Context(), second, time.Minute, errors.New("an error at last")))
		require.Equal(t, died, b.stuck(t, 10)[0].Since, "Since is unchanged")
		b.clock.Advance(time.Hour)
		b.claimOnly(t)
		b.clock.Advance(time.Hour)
		require.Equal(t, "an error at last", b.stuck(t, 10)[0].LastError)
	},

	"ListsOldestFirstAndEachOnce": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		var want []string
		for round := range 4 { // the executions of one round fail at the same time
			ids := numberedIDs(fmt.Sprint(9-round, "-"), 7)
			for _, id := range ids {
				b.create(t, id, emit("x"))
			}
			b.retryAllDue(t, time.Duration(round+1)*time.Hour)
			want = append(want, ids...)
			b.clock.Advance(time.Minute)
		}
		for _, limit := range []int{1, 3, 7, 28, 100} {
			require.Equal(t, want, ownersOf(b.stuck(t, limit)), limit)
		}
		page, err := b.store.Stuck(t.Context(), mongostore.StuckOptions{Limit: 10})
		require.NoError(t, err)
		b.clock.Advance(2 * time.Hour)
		b.retryAllDue(t, time.Hour)
		rest, err := b.store.Stuck(t.Context(), mongostore.StuckOptions{Cursor: page.Next})
		require.NoError(t, err)
		require.Equal(t, want[10:], ownersOf(rest.Items), "another failure does not change the order")
	},

	"EndsWhenTheEntryIsGone": func(t *testing.T, b *bundle) {
		for name, remove := range map[string]func(o *order, e mongostore.OutboxEntry) error{
			"acked":  func(_ *order, e mongostore.OutboxEntry) error { return b.store.AckOutbox(t.Context(), e) },
			"buried": func(_ *order, e mongostore.OutboxEntry) error { return b.store.Bury(t.Context(), e, nil) },
			"consumed": func(o *order, e mongostore.OutboxEntry) error {
				_, err := b.store.Commit(t.Context(), o, mongostore.Changes{Acks: []mongostore.Entry{e}})
				return err
			},
		} {
			for _, events := range []int{1, 2} {
				o := b.create(t, fmt.Sprint(name, events), emit(make([]any, events)...))
				b.retryAllDue(t, time.Minute)
				require.NoError(t, remove(o, b.stuck(t, 10)[0].Entry.(mongostore.OutboxEntry)))
				require.Empty(t, b.stuck(t, 10), o.ID)
				require.Nil(t, b.inspect(t, o.ID).Stuck, o.ID)
				b.clock.Advance(time.Minute)
				for _, l := range b.claim(t, 10) {
					require.Equal(t, 1, l.Attempt)
					require.NoError(t, b.store.Complete(t.Context(), l))
				}
				require.False(t, b.hasStuckAt(t, o.ID), o.ID)
			}
		}
	},

	"EndsWhenAnotherEntryComesFirst": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit("1", "2"))
		l := b.claimOnly(t)
		require.NoError(t, b.store.Bury(t.Context(), l.Outbox[0], nil))
		require.NoError(t, b.store.Retry(t.Context(), l, time.Minute, errors.New("no")))
		require.Len(t, b.stuck(t, 10), 1)
		_, err := b.store.Requeue(t.Context(), l.Outbox[0])
		require.NoError(t, err)
		require.Empty(t, b.stuck(t, 10))
	},

	"ExcludesAnEntryQueuedBehindAPoisonMessage": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit("kills", "good"))
		kills := b.claimOnly(t).Outbox[0]
		b.clock.Advance(time.Hour)
		require.NoError(t, b.store.Bury(t.Context(), mongostore.OutboxEntry{ExecutionID: "o-1", Seq: kills.Seq}, nil))
		require.Nil(t, b.inspect(t, "o-1").Stuck, "the next entry has not been attempted")
		_, err := b.store.Requeue(t.Context(), kills)
		require.NoError(t, err)
		require.Nil(t, b.inspect(t, "o-1").Stuck, "attempts count from 1 again")
		require.Equal(t, 1, b.claimOnly(t).Attempt)
	},

	// In an older document, stuck_at may remain after a success, or be absent after a failure.
	"ToleratesAStaleOrAbsentStuckAt": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for _, id := range numberedIDs("o-", 150) {
			b.create(t, id, emit("x"))
		}
		b.retryAllDue(t, time.Minute)
		b.skipInvariants = true
		_, err := b.executions.UpdateMany(t.Context(), d("_id", d("$lt", "o-149")), d("$unset", d("lease", "", "due_at", ""), "$set", d("outbox", bson.A{})))
		require.NoError(t, err)
		b.create(t, "older", emit("x"))
		b.set(t, "older", d("lease", d("until", seconds(b.clock.Now().Add(time.Minute)), "attempts", 3, "head", "outbox:151", "cause", "no")))
		require.Equal(t, []string{"o-149"}, ownersOf(b.stuck(t, 1)))
		require.Equal(t, 3, b.inspect(t, "older").Stuck.Attempts)
		b.clock.Advance(time.Hour)
		b.retryAllDue(t, time.Minute)
		require.Equal(t, []string{"o-149", "older"}, ownersOf(b.stuck(t, 1)))
		require.True(t, b.hasStuckAt(t, "o-000"))
		b.adopt(t)
		require.False(t, b.hasStuckAt(t, "o-000"))
		require.Equal(t, []string{"o-149", "older"}, ownersOf(b.stuck(t, 1)))
	},

	"SkipsDamagedDocuments": func(t *testing.T, b *bundle) {
		ids := numberedIDs("o-", 8)
		for _, id := range ids {
			b.create(t, id, emit("x"))
		}
		b.retryAllDue(t, time.Minute)
		for i, damage := range []bson.D{
			d("stuck_at", "long ago"), d("stuck_at", nan), d("lease", 5), d("lease.head", bson.A{}), d("lease.attempts", "some"), d("outbox", "none"), d("outbox", bson.A{1}),
		} {
			b.set(t, ids[i], damage)
		}
		page, err := b.store.Stuck(t.Context(), mongostore.StuckOptions{})
		require.NoError(t, err)
		require.Contains(t, ownersOf(page.Items), "o-007")
		b.clock.Advance(time.Hour)
		b.retryAllDue(t, time.Minute)
		require.Contains(t, ownersOf(b.stuck(t, 2)), "o-000", "another attempt repairs stuck_at")
	},

	"RejectsInvalidOptions": func(t *testing.T, b *bundle) {
		_, err := b.store.Stuck(t.Context(), mongostore.StuckOptions{Limit: -1})
		requireInvalid(t, err, "StuckOptions.Limit")
		b.create(t, "o-1")
		b.create(t, "o-2")
		page, err := b.store.List(t.Context(), mongostore.ListOptions{Limit: 1})
		require.NoError(t, err)
		for _, text := range []string{"x", page.Next} {
			_, err = b.store.Stuck(t.Context(), mongostore.StuckOptions{Cursor: text})
			requireInvalid(t, err, "StuckOptions.Cursor")
		}
	},

	"TakeoverAfterACrashIsLogged": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		var log mongotest.LogBuffer
		b.store = b.newStore(t, func(c *mongostore.Config) { c.Logger = slog.New(slog.NewTextHandler(&log, nil)) })
		for _, id := range numberedIDs("o-", 30) {
			b.create(t, id, emit("x"))
		}
		until := b.claim(t, 30)[0].Until
		b.clock.Advance(time.Hour)
		var got deliveries
		require.Equal(t, 30, drain(t, b.relay(t, &got, mongostore.RelayConfig{})))
		const line = "took over expired lease from a crashed or hung process"
		require.Equal(t, 10, strings.Count(log.String(), line), "the log is limited to 10 lines a minute")
		require.Contains(t, log.String(), fmt.Sprintf("execution=o-000 attempt=2 since=%s", until.Format("2006-01-02T15:04:05.000Z07:00")))
		b.create(t, "new", emit("x"))
		log.Reset()
		require.Equal(t, 1, drain(t, b.relay(t, &got, mongostore.RelayConfig{})))
		require.NotContains(t, log.String(), line)
	},
}
