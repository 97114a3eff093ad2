package store_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseClaims checks that Claim finds every due execution and leases it to only one caller.
func exerciseClaims(t *testing.T, h *harness) {
	run(t, h.withIndexes, claimTests)
	run(t, h.withIndexes, claimRollbackTests)
}

var claimTests = tests{
	"ClaimsOldestDueFirst": func(t *testing.T, b *bundle) {
		ids := numberedIDs("o-", 25)
		for _, id := range ids {
			b.createWithTwoEvents(t, id)
			b.clock.Advance(time.Second)
		}
		require.Equal(t, ids[:10], leasedIDs(b.claim(t, 0)), "10 by default")
		require.Equal(t, ids[10:13], leasedIDs(b.claim(t, 3)))
		require.Equal(t, ids[13:], leasedIDs(b.claim(t, 100)))
		require.Empty(t, b.claim(t, 100))
	},

	"ClaimsOldestDueFirstDespiteStaleDueAt": func(t *testing.T, b *bundle) {
		for _, id := range numberedIDs("acked-", 10) {
			b.create(t, id)
			b.set(t, id, d("due_at", 1.0))
		}
		ids := numberedIDs("o-", 20)
		for i, id := range ids {
			if b.clock.Advance(time.Second); i%2 == 0 {
				b.createWithTwoEvents(t, id)
			} else {
				b.create(t, id, timerChanges(mongostore.TimerOp{Path: "Wait", FireAt: b.clock.Now()}))
			}
		}
		require.Equal(t, ids[:10], leasedIDs(b.claim(t, 10)))
		require.Equal(t, ids[10:], leasedIDs(b.claim(t, 10)))
	},

	"RecomputesStaleDueAtDespiteLostReply": func(t *testing.T, b *bundle) {
		b.create(t, "acked")
		b.set(t, "acked", d("due_at", 1.0))
		h := b.withProxy(t)
		h.proxy.OnReply(mongotest.Once(mongotest.Cut, "update"))
		leases, err := h.store.Claim(t.Context(), mongostore.ClaimOptions{})
		require.NoError(t, err)
		require.Empty(t, leases)
		require.Equal(t, 1, h.proxy.Replies().Cut)
	},

	"LeasesOnceWhatAScanReturnsTwice": func(t *testing.T, b *bundle) {
		b.createWithTwoEvents(t, "o-1")
		b.clock.Advance(time.Second)
		b.createWithTwoEvents(t, "o-2")
		h := b.withProxy(t)
		h.proxy.OnReply(mongotest.RepeatFirstDocument)
		leases, err := h.store.Claim(t.Context(), mongostore.ClaimOptions{LeaseFor: time.Hour}) // takes the path that reads the leases back
		require.NoError(t, err)
		require.Len(t, leasedIDs(leases), 1)
	},

	"NeverReturnsEntriesFromStaleRead": func(t *testing.T, b *bundle) {
		o := b.createWithTwoEvents(t, "o")
		h := b.withProxy(t)
		other := sync.OnceFunc(func() { // another relay delivers the entry first, then a new entry is committed
			l := b.claimOnly(t)
			require.NoError(t, b.store.Complete(t.Context(), l))
			b.commit(t, o, emit("new"))
		})
		h.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "update" {
				other()
			}
			return mongotest.Pass
		})
		leases, err := h.store.Claim(t.Context(), mongostore.ClaimOptions{})
		require.NoError(t, err)
		for _, l := range leases {
			require.Equal(t, `"new"`, string(l.Outbox[0].Event), "delivered twice")
			require.NoError(t, h.store.Complete(t.Context(), l))
		}
		h.proxy.OnRequest(nil)
		for _, l := range b.claim(t, 1) {
			require.Equal(t, `"new"`, string(l.Outbox[0].Event))
		}
	},

	"ClaimsDocumentsWithMissingOrNullFields": func(t *testing.T, b *bundle) {
		one := mongostore.Changes{Emits: []mongostore.Emit{{Event: 1}}, Spawns: []mongostore.Spawn{{ChildID: "c"}}}
		for id, absent := range map[string]string{"no-spawns": "spawns", "no-timers": "timers", "no-outbox": "outbox"} {
			b.create(t, id, one)
			b.unset(t, id, absent)
			b.create(t, "null-"+id, one)
			b.set(t, "null-"+id, d(absent, nil))
		}
		leases := b.claim(t, 0)
		require.Len(t, leases, 6)
		for _, l := range leases {
			require.Positive(t, len(l.Outbox)+len(l.Spawns))
			require.NoError(t, b.store.Complete(t.Context(), l))
		}
		require.Empty(t, b.claim(t, 0))
	},

	// The claim sends two updates: one for the executions with events and one for the execution with a timer.
	// The test drops the reply to each in turn.
	"LostReplyLosesNoLease": func(t *testing.T, b *bundle) {
		for lost := 1; lost <= 2; lost++ {
			h := b.withProxy(t)
			ids := numberedIDs(fmt.Sprintf("lost-%d-", lost), 3)
			b.create(t, ids[0], emit("a"))
			b.create(t, ids[1], timerChanges(mongostore.TimerOp{Path: "Wait", FireAt: b.clock.Advance(time.Second)}))
			b.clock.Advance(time.Second)
			b.create(t, ids[2], emit("a", "b"))
			updates := 0
			h.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
				if m.Command == "update" {
					if updates++; updates == lost {
						return mongotest.Cut
					}
				}
				return mongotest.Pass
			})
			leases, err := h.store.Claim(t.Context(), mongostore.ClaimOptions{})
			require.NoError(t, err)
			require.Equal(t, ids, leasedIDs(leases))
			require.Equal(t, 1, h.proxy.Replies().Cut)
			for _, l := range leases {
				require.Equal(t, 1, l.Attempt)
				require.NoError(t, h.store.Complete(t.Context(), l))
			}
			require.Empty(t, b.claim(t, 0))
		}
	},

	"OnlyLongLeaseMovesDueAt": func(t *testing.T, b *bundle) {
		for _, c := range []struct {
			lasts time.Duration
			moves bool
		}{{time.Minute, false}, {time.Hour, true}} {
			id := c.lasts.String()
			b.createWithTwoEvents(t, id)
			since := b.doc(t, id).Lookup("due_at").Double()
			leases, err := b.store.Claim(t.Context(), mongostore.ClaimOptions{LeaseFor: c.lasts})
			require.NoError(t, err)
			require.Equal(t, []string{id}, leasedIDs(leases))
			want := since
			if c.moves {
				want = seconds(leases[0].Until)
			}
			require.InDelta(t, want, b.doc(t, id).Lookup("due_at").Double(), 1e-6)
			b.clock.Advance(c.lasts)
			again := b.claimOnly(t)
			require.Equal(t, 2, again.Attempt)
			require.NoError(t, b.store.Complete(t.Context(), again))
		}
	},

	"NeverLeasesExecutionTwice": func(t *testing.T, b *bundle) {
		const executions, claimers = 120, 8
		for _, id := range numberedIDs("o-", executions) {
			b.createWithTwoEvents(t, id)
		}
		var held sync.Map
		var total atomic.Int64
		var wg sync.WaitGroup
		for range claimers {
			wg.Go(func() {
				for total.Load() < executions {
					leases, err := b.store.Claim(t.Context(), mongostore.ClaimOptions{Limit: 7})
					if !assertNoError(t, err) {
						return
					}
					for _, l := range leases {
						if other, had := held.LoadOrStore(l.ExecutionID, l.Token); had {
							t.Errorf("%s is held by %s and %s", l.ExecutionID, other, l.Token)
						}
						total.Add(1)
					}
				}
			})
		}
		wg.Wait()
		require.EqualValues(t, executions, total.Load())
	},

	"LeasedExecutionsDoNotBlockQueue": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		busy := map[string]*order{}
		for _, id := range numberedIDs("busy-", 200) {
			busy[id] = b.createWithTwoEvents(t, id)
		}
		require.Len(t, b.claim(t, 200), 200)
		for _, o := range busy {
			b.commit(t, o, emit("more")) // makes the execution due again
		}
		b.clock.Advance(time.Second)
		for _, id := range numberedIDs("fresh-", 50) {
			b.createWithTwoEvents(t, id)
		}
		seen := map[string]bool{}
		for range 5 {
			for _, id := range leasedIDs(b.claim(t, 10)) {
				require.True(t, strings.HasPrefix(id, "fresh-"), id)
				seen[id] = true
			}
		}
		require.Len(t, seen, 50, "the first five claims return all")
		require.Empty(t, b.claim(t, 10))
	},

	"BackedOffExecutionsDoNotFillClaim": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for _, id := range numberedIDs("bad-", 100) {
			b.createWithTwoEvents(t, id)
		}
		for _, l := range b.claim(t, 100) {
			require.NoError(t, b.store.Retry(t.Context(), l, time.Minute, nil))
		}
		b.createWithTwoEvents(t, "fresh")
		require.Equal(t, []string{"fresh"}, leasedIDs(b.claim(t, 10)))
	},

	"ClearsDueAtWithoutPendingEntries": func(t *testing.T, b *bundle) {
		for _, id := range numberedIDs("o-", 100) {
			b.createWithTwoEvents(t, id)
		}
		b.set(t, "o-007", d("due_at", seconds(b.clock.Now())-3600))
		require.NoError(t, b.store.AckOutbox(t.Context(), b.outbox(t, 1000)...))
		b.clock.Advance(time.Second)
		b.createWithTwoEvents(t, "fresh")
		require.Equal(t, []string{"fresh"}, leasedIDs(b.claim(t, 5)), "the claim skips 100 executions with a stale due_at")
		require.Zero(t, b.doc(t, "o-007").Lookup("due_at").Type)
		require.Zero(t, b.doc(t, "o-007").Lookup("lease").Type)
	},

	"TimerMakesExecutionDueAtFireTime": func(t *testing.T, b *bundle) {
		at := b.clock.Now().Add(time.Minute)
		b.create(t, "o-1", timerChanges(mongostore.TimerOp{Path: "Wait", FireAt: at}, mongostore.TimerOp{Path: "Later", FireAt: at.Add(time.Hour)}))
		require.Empty(t, b.claim(t, 0))
		b.clock.Advance(time.Minute)
		l := b.claimOnly(t)
		require.Len(t, l.Timers, 1)
		require.Equal(t, "Wait", l.Timers[0].Path)
		require.NoError(t, b.store.Complete(t.Context(), l))
		require.Equal(t, seconds(at.Add(time.Hour)), b.doc(t, "o-1").Lookup("due_at").Double())
	},

	"CompleteKeepsRescheduledTimer": func(t *testing.T, b *bundle) {
		at := b.clock.Now().Add(100 * time.Second)
		for name, c := range map[string]struct {
			op   mongostore.TimerOp
			left []string
		}{
			"later":        {mongostore.TimerOp{Path: "Wait", FireAt: at.Add(400 * time.Second)}, []string{"Wait"}},
			"cancelled":    {mongostore.TimerOp{Path: "Wait", Cancel: true}, nil},
			"the very one": {mongostore.TimerOp{Path: "Wait", FireAt: at}, nil},
		} {
			b.create(t, "ord-"+name, timerChanges(mongostore.TimerOp{Path: "Wait", FireAt: at}))
			_ = c
		}
		b.clock.Advance(120 * time.Second)
		leases := b.claim(t, 0)
		require.Len(t, leases, 3)
		for _, l := range leases {
			require.Len(t, l.Timers, 1)
			o := b.load(t, l.ExecutionID)
			var left int
			switch l.ExecutionID {
			case "ord-later":
				b.commit(t, o, timerChanges(mongostore.TimerOp{Path: "Wait", FireAt: at.Add(400 * time.Second)}))
				left = 1
			case "ord-cancelled":
				b.commit(t, o, timerChanges(mongostore.TimerOp{Path: "Wait", Cancel: true}))
			default:
				b.commit(t, o, timerChanges(mongostore.TimerOp{Path: "Wait", FireAt: at}))
			}
			require.NoError(t, b.store.Complete(t.Context(), l))
			require.Len(t, b.inspect(t, l.ExecutionID).Timers, left, l.ExecutionID)
		}
		require.Empty(t, b.claim(t, 0), "a timer at 500s is not due at 120s")
		b.clock.Advance(time.Hour)
		require.Equal(t, []string{"ord-later"}, leasedIDs(b.claim(t, 0)))
	},

	// Two leases expire and the same relay claims both executions again in one batch. The relay then finishes
	// one expired lease and the other execution's current lease in a single command.
	"ExpiredHolderDoesNotFinishNewerLeaseOfSameRelay": func(t *testing.T, b *bundle) {
		type call struct {
			id  string
			end chan bool
		}
		calls, waiting := make(chan call, 100), map[string][]call{}
		next := func(id string) call {
			for len(waiting[id]) == 0 {
				select {
				case c := <-calls:
					waiting[c.id] = append(waiting[c.id], c)
				case <-time.After(time.Minute):
					require.Fail(t, "never called", id)
				}
			}
			c := waiting[id][0]
			waiting[id] = waiting[id][1:]
			return c
		}
		h := (&deliveries{}).handlers()
		h.Outbox = func(_ context.Context, e mongostore.OutboxEntry) error {
			c := call{e.ExecutionID, make(chan bool)}
			calls <- c
			<-c.end
			return nil
		}
		proxy := mongotest.NewProxy(t, b.server.Addr(t))
		store := b.newStoreOn(t, mongotest.Connect(t, proxy.URI()), func(*mongostore.Config) {})
		r, err := store.NewRelay(h, mongostore.RelayConfig{Workers: 10, PollEvery: 10 * time.Millisecond})
		require.NoError(t, err)
		late, _ := b.create(t, "late", emit("1")), b.create(t, "quick", emit("1"))
		stop := runInBackground(t, r)
		lateFirst, quickFirst := next("late"), next("quick")
		b.clock.Advance(31 * time.Second)
		lateSecond, quickSecond := next("late"), next("quick")
		b.create(t, "busy", emit("1"))
		busy := next("busy")

		sent, resume := make(chan bool, 1), make(chan struct{})
		hold := mongotest.Once(mongotest.Hold(resume), "update")
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "update" {
				select {
				case sent <- true:
				default:
				}
			}
			return hold(m)
		})
		close(busy.end)
		<-sent
		close(lateFirst.end)
		close(quickSecond.end)
		<-time.After(200 * time.Millisecond) // both leases queue behind the in-flight command
		close(resume)
		require.Eventually(t, func() bool { return len(b.inspect(t, "quick").Outbox) == 0 }, time.Minute, 5*time.Millisecond)

		b.commit(t, late, emit("2"))
		select {
		case c := <-calls:
			t.Errorf("two handlers at once on %s", c.id)
			close(c.end)
		case <-time.After(time.Second):
		}
		close(lateSecond.end)
		close(quickFirst.end)
		go func() {
			for c := range calls {
				close(c.end)
			}
		}()
		stop()
		close(calls)
	},
}
