package store_test

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseDeadLetters checks that dead letters are kept, listed, and requeued in their original order.
func exerciseDeadLetters(t *testing.T, h *harness) {
	run(t, h.withIndexes, deadLetterTests)
}

var deadLetterTests = tests{
	"KeepEntryCauseAndAttempts": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", b.allChanges("ev-1"))
		b.clock.Advance(time.Hour)
		l := b.claimOnly(t)
		for _, e := range []mongostore.Entry{l.Outbox[1], l.Spawns[0], l.Timers[0]} {
			require.NoError(t, b.store.Bury(t.Context(), e, errors.New("broken "+e.EntryID())))
			require.NoError(t, b.store.Bury(t.Context(), e, errors.New("again")), "burying an entry twice is not an error")
		}
		dead := b.inspect(t, "o-1").Dead
		require.Len(t, dead, 3)
		byID := map[string]mongostore.DeadLetter{}
		for _, d := range dead {
			byID[d.Entry.EntryID()] = d
		}
		require.Equal(t, byID, map[string]mongostore.DeadLetter{
			"outbox:o-1:2":        {Entry: withoutToken(l.Outbox[1]), Cause: "broken outbox:o-1:2", Attempts: 1, BuriedAt: b.clock.Now()},
			"spawn:o-1:1":         {Entry: withoutToken(l.Spawns[0]), Cause: "broken spawn:o-1:1", Attempts: 1, BuriedAt: b.clock.Now()},
			l.Timers[0].EntryID(): {Entry: withoutToken(l.Timers[0]), Cause: "broken " + l.Timers[0].EntryID(), Attempts: 1, BuriedAt: b.clock.Now()},
		})
		require.Equal(t, l.Until, b.inspect(t, "o-1").LeasedUntil, "the lease is kept")
		require.NoError(t, b.store.Complete(t.Context(), l))
		require.Empty(t, b.claim(t, 0), "a dead letter is not claimed")
		require.Len(t, b.deadLetters(t, mongostore.DeadLetterOptions{}), 3)
	},

	"BuryAcceptsEntryFromSweep": func(t *testing.T, b *bundle) {
		b.createWithTwoEvents(t, "o-1")
		for _, e := range b.outbox(t, 0) {
			require.NoError(t, b.store.Bury(t.Context(), e, nil))
		}
		require.Empty(t, b.outbox(t, 0))
		require.Zero(t, b.doc(t, "o-1").Lookup("due_at").Type)
		require.NoError(t, b.store.Bury(t.Context(), mongostore.OutboxEntry{ExecutionID: "nobody", Seq: 1}, nil))
	},

	"BuryingFailedEntryEndsBackoff": func(t *testing.T, b *bundle) {
		for id, ch := range map[string]mongostore.Changes{"alone": emit("1"), "event": emit("1", "2"), "timers": timerChanges(
			mongostore.TimerOp{Path: "a", FireAt: b.clock.Now()}, mongostore.TimerOp{Path: "b", FireAt: b.clock.Now().Add(time.Second)},
		)} {
			b.create(t, id, ch)
			b.clock.Advance(time.Second)
			b.retryAllDue(t, time.Hour)
			first := b.inspect(t, id).Stuck.Entry
			if id == "event" {
				second := b.outbox(t, 0)[1]
				require.NoError(t, b.store.Bury(t.Context(), second, nil))
				require.Empty(t, b.claim(t, 0), "the first entry is still backing off")
				_, err := b.store.Requeue(t.Context(), second)
				require.NoError(t, err)
				require.Empty(t, b.claim(t, 0))
			}
			require.NoError(t, b.store.Bury(t.Context(), first, nil))
			require.Empty(t, b.stuck(t, 10))
			if id == "alone" {
				require.Empty(t, b.claim(t, 0))
				require.Zero(t, b.doc(t, id).Lookup("due_at").Type)
				continue
			}
			b.retryAllDue(t, time.Hour)
			require.Equal(t, 1, b.inspect(t, id).Stuck.Attempts)
			_, err := b.store.Requeue(t.Context(), first)
			require.NoError(t, err)
			l := b.claimOnly(t)
			require.Len(t, l.Outbox, len(ch.Emits), "the requeued entry is due immediately")
			require.NoError(t, b.store.Complete(t.Context(), l))
		}
	},

	"RequeueRestoresOrder": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit("1", "2", "3", "4"))
		l := b.claimOnly(t)
		require.NoError(t, b.store.Bury(t.Context(), l.Outbox[1], nil))
		require.NoError(t, b.store.Bury(t.Context(), l.Outbox[0], nil))
		require.NoError(t, b.store.Release(t.Context(), l))
		n, err := b.store.Requeue(t.Context(), l.Outbox[0], l.Outbox[1], l.Outbox[2])
		require.NoError(t, err)
		require.Equal(t, 2, n)
		n, err = b.store.Requeue(t.Context(), l.Outbox[0])
		require.NoError(t, err)
		require.Zero(t, n, "the entry was already requeued")
		require.Equal(t, []int64{1, 2, 3, 4}, outboxSeqs(b.claimOnly(t).Outbox))
		require.Empty(t, b.deadLetters(t, mongostore.DeadLetterOptions{}))
		require.Zero(t, b.doc(t, "o-1").Lookup("dead").Type)
		require.Zero(t, b.doc(t, "o-1").Lookup("dead_at").Type)
	},

	"RequeueRestoresTimerUnlessRescheduled": func(t *testing.T, b *bundle) {
		first := b.clock.Now().Add(time.Second)
		o := b.create(t, "o-1", timerChanges(mongostore.TimerOp{Path: "A.$b", FireAt: first}, mongostore.TimerOp{Path: "C", FireAt: first}))
		b.clock.Advance(time.Second)
		l := b.claimOnly(t)
		for _, tm := range l.Timers {
			require.NoError(t, b.store.Bury(t.Context(), tm, nil))
		}
		require.NoError(t, b.store.Complete(t.Context(), l))
		b.commit(t, o, timerChanges(mongostore.TimerOp{Path: "C", FireAt: first.Add(time.Hour)}))
		for _, letter := range b.deadLetters(t, mongostore.DeadLetterOptions{}) {
			n, err := b.store.Requeue(t.Context(), letter.Entry)
			require.NoError(t, err)
			require.Equal(t, 1, n)
		}
		require.ElementsMatch(t, []string{
			fmt.Sprintf("o-1:A.$b@%v", seconds(first)), fmt.Sprintf("o-1:C@%v", seconds(first.Add(time.Hour))),
		}, timerNames(b.inspect(t, "o-1").Timers))
		require.Len(t, b.claimOnly(t).Timers, 1)
	},

	"RequeueKeepsTimerRescheduledByHarel": func(t *testing.T, b *bundle) {
		first := b.clock.Now()
		b.create(t, "o-1", timerChanges(mongostore.TimerOp{Path: "$x", FireAt: first}))
		l := b.claimOnly(t)
		require.NoError(t, b.store.Bury(t.Context(), l.Timers[0], nil))
		require.NoError(t, b.store.Complete(t.Context(), l))
		b.skipInvariants = true
		_, err := b.executions.UpdateByID(t.Context(), "o-1", bson.A{d("$set", d("timers", d("$literal", d("$x", 5e9))))}) // harel does not escape the key
		require.NoError(t, err)
		n, err := b.store.Requeue(t.Context(), l.Timers[0])
		require.NoError(t, err)
		require.Equal(t, 1, n)
		require.Equal(t, []string{"o-1:$x@5e+09"}, timerNames(b.inspect(t, "o-1").Timers))
	},

	"RequeueDuringLeaseKeepsExclusivityAndOrder": func(t *testing.T, b *bundle) {
		b.create(t, "acct-3", emit("1", "2", "3", "4", "5"))
		l := b.claimOnly(t)
		require.NoError(t, b.store.Bury(t.Context(), l.Outbox[0], nil))
		require.NoError(t, b.store.AckOutbox(t.Context(), l.Outbox[1])) // entry 3 is now running under the lease
		n, err := b.store.Requeue(t.Context(), l.Outbox[0])
		require.NoError(t, err)
		require.Equal(t, 1, n)
		require.Empty(t, b.claim(t, 0), "the execution is not claimed while entry 3 runs")
		require.NoError(t, b.store.AckOutbox(t.Context(), l.Outbox[2]))
		require.NoError(t, b.store.Release(t.Context(), l))

		var mu sync.Mutex
		var order []int64
		var running atomic.Int64
		var wg sync.WaitGroup
		for range 8 {
			wg.Go(func() {
				for {
					leases, err := b.store.Claim(t.Context(), mongostore.ClaimOptions{})
					if !assertNoError(t, err) {
						return
					}
					for _, l := range leases {
						if running.Add(1) != 1 {
							t.Error("two claimers hold the same execution")
						}
						mu.Lock()
						order = append(order, l.Outbox[0].Seq)
						mu.Unlock()
						assertNoError(t, b.store.AckOutbox(t.Context(), l.Outbox[0]))
						running.Add(-1)
						assertNoError(t, b.store.Release(t.Context(), l))
					}
					mu.Lock()
					done := len(order) >= 3
					mu.Unlock()
					if done || t.Failed() {
						return
					}
				}
			})
		}
		wg.Wait()
		require.Equal(t, []int64{1, 4, 5}, order)
	},

	"PaginationReturnsEachOnceDespiteRequeue": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		const executions, each = 23, 3
		for _, id := range numberedIDs("o-", executions) {
			b.create(t, id, emit("1", "2", "3"))
		}
		for _, l := range b.claim(t, 100) {
			for _, e := range l.Outbox {
				require.NoError(t, b.store.Bury(t.Context(), e, nil))
			}
		}
		for _, limit := range []int{0, 1, 2, 7, executions * each} {
			seen := map[string]int{}
			for _, l := range b.deadLetters(t, mongostore.DeadLetterOptions{Limit: limit}) {
				seen[l.Entry.EntryID()]++
			}
			require.Len(t, seen, executions*each, "limit %d", limit)
		}
		require.Len(t, b.deadLetters(t, mongostore.DeadLetterOptions{ExecutionID: "o-007", Limit: 2}), each)

		page, err := b.store.DeadLetters(t.Context(), mongostore.DeadLetterOptions{Limit: 4})
		require.NoError(t, err)
		_, err = b.store.Requeue(t.Context(), page.Items[0].Entry, page.Items[3].Entry) // includes the last item of the page
		require.NoError(t, err)
		seen := map[string]bool{}
		for _, l := range append(page.Items, b.deadLetters(t, mongostore.DeadLetterOptions{Limit: 4, Cursor: page.Next})...) {
			require.False(t, seen[l.Entry.EntryID()], "%s twice", l.Entry.EntryID())
			seen[l.Entry.EntryID()] = true
		}
		require.Len(t, seen, executions*each)
	},

	"RejectInvalidArguments": func(t *testing.T, b *bundle) {
		ctx := t.Context()
		_, err := b.store.DeadLetters(ctx, mongostore.DeadLetterOptions{Limit: -1})
		requireInvalid(t, err, "DeadLetterOptions.Limit")
		_, err = b.store.DeadLetters(ctx, mongostore.DeadLetterOptions{ExecutionID: "a\x00"})
		requireInvalid(t, err, "DeadLetterOptions.ExecutionID")
		for _, cursor := range []string{"x", "e30", "!"} {
			_, err = b.store.DeadLetters(ctx, mongostore.DeadLetterOptions{Cursor: cursor})
			requireInvalid(t, err, "DeadLetterOptions.Cursor")
		}
		b.create(t, "o-1", emit("1", "2"))
		for _, e := range b.outbox(t, 0) {
			require.NoError(t, b.store.Bury(ctx, e, nil))
		}
		page, err := b.store.DeadLetters(ctx, mongostore.DeadLetterOptions{Limit: 1})
		require.NoError(t, err)
		_, err = b.store.DeadLetters(ctx, mongostore.DeadLetterOptions{Cursor: page.Next, ExecutionID: "o-1"})
		requireInvalid(t, err, "DeadLetterOptions.Cursor")
		_, err = b.store.Requeue(ctx, page.Items[0].Entry, nil)
		requireInvalid(t, err, "entries[1]")
		require.Len(t, b.deadLetters(t, mongostore.DeadLetterOptions{}), 2, "nothing was moved")
	},

	"MalformedDeadLetterDoesNotBlockRequeue": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit("good"))
		b.set(t, "o-1", d("timers", d("\xff", "never"), "spawns", bson.A{d("seq", 5, "parent_id", "\xff", "child_id", 5)}))
		l := b.claimOnly(t)
		require.NoError(t, b.store.Bury(t.Context(), l.Outbox[0], nil))
		require.NoError(t, b.store.Release(t.Context(), l))
		var all []mongostore.Entry
		for _, letter := range b.deadLetters(t, mongostore.DeadLetterOptions{}) {
			require.Equal(t, "o-1", ownerOf(letter.Entry))
			all = append(all, letter.Entry)
		}
		require.Len(t, all, 3)
		n, err := b.store.Requeue(t.Context(), all...)
		require.NoError(t, err)
		require.Equal(t, 1, n)
	},

	"RequeueResetsAttempts": func(t *testing.T, b *bundle) {
		for id, ch := range map[string]mongostore.Changes{
			"event": emit("x"), "child": {Spawns: []mongostore.Spawn{{ChildID: "c"}}}, "timer": timerChanges(mongostore.TimerOp{Path: "a.b", FireAt: b.clock.Now()}),
		} {
			b.create(t, id, ch)
			for range 2 {
				require.NoError(t, b.store.Retry(t.Context(), b.claimOnly(t), 0, errors.New("not now")))
			}
			e := b.onlyPendingEntry(t)
			require.NoError(t, b.store.Bury(t.Context(), e, errors.New("by an operator")))
			n, err := b.store.Requeue(t.Context(), e)
			require.NoError(t, err)
			require.Equal(t, 1, n)
			l := b.claimOnly(t)
			require.Equal(t, 1, l.Attempt, id)
			require.NoError(t, b.store.Complete(t.Context(), l))
		}
	},
}

// withoutToken returns a claimed entry without its lease token and attempt, as a dead letter stores it.
func withoutToken(e mongostore.Entry) mongostore.Entry {
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		e.Token, e.Attempt = "", 0
		return e
	case mongostore.SpawnEntry:
		e.Token, e.Attempt = "", 0
		return e
	case mongostore.Timer:
		e.Token, e.Attempt = "", 0
		return e
	}
	return e
}

// onlyPendingEntry requires exactly one pending event, spawn or due timer, and returns it.
func (b *bundle) onlyPendingEntry(t *testing.T) mongostore.Entry {
	t.Helper()
	var all []mongostore.Entry
	for _, e := range b.outbox(t, 0) {
		all = append(all, e)
	}
	for _, e := range b.spawns(t, 0) {
		all = append(all, e)
	}
	for _, e := range b.dueTimers(t, seconds(b.clock.Now()), 0) {
		all = append(all, e)
	}
	require.Len(t, all, 1)
	return all[0]
}
