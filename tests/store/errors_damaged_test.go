package store_test

import (
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseDamaged checks that a damaged document does not stop a sweep or a listing, or block a writer
// forever.
func exerciseDamaged(t *testing.T, h *harness) {
	run(t, h.withIndexes, damagedTests)
}

var damagedTests = tests{
	"SkipsDocumentsWithInvalidID": func(t *testing.T, b *bundle) {
		for i, id := range []any{5, bson.NewObjectID(), d("a", 1), true, 1.5, "", bson.Symbol("z")} {
			b.insert(t, d("_id", id, "version", 1, "data", "{}", "status", "S", "timer_at", 5.0, "due_at", 5.0, "timers", d("Wait", 5.0),
				"outbox", bson.A{d("seq", i+1, "target_id", nil, "event", "{}")}, "spawns", bson.A{d("seq", i+1, "child_id", "c")}))
		}
		_, err := b.counters.InsertOne(t.Context(), d("_id", "outbox", "n", 100))
		require.NoError(t, err)
		b.create(t, "good", b.allChanges("ev-1"))
		for _, limit := range []int{1, 3, 100} {
			require.Equal(t, "good", b.outbox(t, limit)[0].ExecutionID)
			require.Equal(t, "good", b.spawns(t, limit)[0].ParentID)
			require.Equal(t, "good", b.dueTimers(t, 1e10, limit)[0].ExecutionID)
		}
		require.Len(t, b.damage.take(), 7, "each document is reported")
		require.Equal(t, []string{"good"}, b.list(t, mongostore.ListOptions{}))
		require.Equal(t, []string{"good"}, flatten(b.listPages(t, mongostore.ListOptions{Limit: 1}, nil)))
		b.adopt(t)
	},

	"ListingsContinuePastInvalidUTF8IDs": func(t *testing.T, b *bundle) {
		ids := []string{"a\xff", "b", "c\x00", "\xff", "\xff\xff"}
		for _, id := range ids {
			b.insert(t, d("_id", id, "version", 1, "data", "{}", "status", "S", "dead_at", 5.0, "dead", bson.A{
				d("kind", "timer", "path", "p\xff", "at", 5.0), d("kind", "timer", "path", "p\xfe", "at", 5.0), d("kind", "outbox", "at", 5.0)}))
		}
		require.Equal(t, ids, flatten(b.listPages(t, mongostore.ListOptions{Limit: 1}, nil)))
		require.Len(t, b.deadLetters(t, mongostore.DeadLetterOptions{Limit: 1}), 3*len(ids))
	},

	"ListReportsDamagePerRowAndContinues": func(t *testing.T, b *bundle) {
		for _, id := range []string{"a", "b", "c", "d", "e", "f"} {
			b.create(t, id)
		}
		b.set(t, "b", d("version", "one"))
		b.set(t, "d", d("outcome", 5))
		b.insert(t, d("_id", "e2", "version", 1, "data", "not json"))
		for _, limit := range []int{1, 2, 100} {
			seen := map[string]error{}
			for row, err := range b.store.All(t.Context(), mongostore.ListOptions{Limit: limit}) {
				require.NoError(t, err)
				require.NotContains(t, seen, row.ID)
				seen[row.ID] = row.Err
				if row.Err != nil {
					require.Equal(t, mongostore.Summary{ID: row.ID, Err: row.Err}, row, "a damaged row has only ID and Err")
				}
			}
			require.Len(t, seen, 7)
			requireDamaged(t, seen["b"], "b", "version")
			requireDamaged(t, seen["d"], "d", "outcome")
			requireDamaged(t, seen["e2"], "e2", "data")
			require.Equal(t, []string{"b version", "d outcome", "e2 data"}, b.damage.take())
		}
		require.Equal(t, []string{"a", "b", "c", "d", "e", "e2", "f"}, b.list(t, mongostore.ListOptions{Statuses: []string{"RUNNING"}}),
			"rows that the filter cannot evaluate are included")
	},

	"MalformedTimersHideNoValidTimersAtAnyLimit": func(t *testing.T, b *bundle) {
		wrong := []any{nan, nil, "soon", d(), 1e300, bson.DateTime(1)}
		timers := d()
		for i, v := range wrong {
			timers = append(timers, d(fmt.Sprint("wrong", i), v)...)
		}
		b.insert(t, d("_id", "all", "version", 1, "data", "{}", "timer_at", 1.0, "timers", timers))
		b.insert(t, d("_id", "some", "version", 1, "data", "{}", "timer_at", 1.0, "timers", append(timers, d("Wait", 100.0, "Later", 900.0)...)))
		b.create(t, "good", timerChanges(arm("Wait", 200)))
		for limit := 1; limit <= 4; limit++ {
			require.Equal(t, []string{"some:Wait@100", "good:Wait@200"}[:min(limit, 2)], timerNames(b.dueTimers(t, 500, limit)), "limit %d", limit)
		}
		reported := b.damage.take()
		require.Len(t, reported, 2, "%v", reported)
	},

	"LargeMalformedEntriesAreDeadLetteredInBatches": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes megabytes")
		b.create(t, "o-1", emit("x"))
		b.create(t, "o-2", emit("x"))
		var broken bson.A
		for i := range 50 {
			broken = append(broken, d("seq", i, "event", "no json "+strings.Repeat("x", 100_000)))
		}
		b.set(t, "o-1", d("outbox", broken))
		for _, l := range b.claim(t, 10) {
			require.Equal(t, "o-2", l.ExecutionID)
			require.Equal(t, 1, l.Attempt)
		}
		require.Len(t, b.deadLetters(t, mongostore.DeadLetterOptions{}), 50)
	},

	"TimerWithInvalidKeyIsDeadLettered": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", emit("x"))
		_ = o
		doc := b.doc(t, "o-1")
		var fields bson.D
		require.NoError(t, bson.Unmarshal(doc, &fields))
		for i := range fields {
			if fields[i].Key == "timers" {
				fields[i].Value = d("a.b", 1.0, "", 1.0, "$a.b", 1.0)
			}
		}
		b.skipInvariants = true
		_, err := b.executions.ReplaceOne(t.Context(), d("_id", "o-1"), fields)
		require.NoError(t, err)
		var delivered deliveries
		require.Equal(t, 1, drain(t, b.relay(t, &delivered, mongostore.RelayConfig{})))
		require.Len(t, b.deadLetters(t, mongostore.DeadLetterOptions{}), 3)
	},

	"MalformedLeaseExpiryDoesNotBlockClaim": func(t *testing.T, b *bundle) {
		decimal, err := bson.ParseDecimal128("9000000000")
		require.NoError(t, err)
		for i, lease := range []any{d("until", decimal), d("until", bson.A{9e9}), bson.A{d("until", 9e9)}, d("until", "9e9"), d("until", 1e300)} {
			id := fmt.Sprintf("o-%d", i)
			b.create(t, id, emit("x"))
			b.set(t, id, d("lease", lease))
		}
		require.Len(t, b.claim(t, 10), 5)
	},

	"PurgeContinuesPastDamage": func(t *testing.T, b *bundle) {
		for _, id := range numberedIDs("o-", 5) {
			b.createFinished(t, id, mongostore.Changes{})
		}
		b.unset(t, "o-001", "version")
		b.insert(t, d("_id", 5, "version", 1, "data", "{}", "finished_at", seconds(b.clock.Now()), "outbox", bson.A{d("seq", 1)}))
		require.EqualValues(t, 5, b.purge(t, b.clock.Now().Add(time.Second), 1))
	},

	"ClaimRepairsMalformedDueAt": func(t *testing.T, b *bundle) {
		for _, id := range numberedIDs("o-", 8) {
			b.create(t, id, emit("x"))
			b.set(t, id, d("due_at", bson.A{1.0}, "lease", d("token", "t", "until", seconds(b.clock.Now().Add(time.Hour)), "attempts", 1)))
		}
		require.Empty(t, b.claim(t, 1))
		for _, id := range numberedIDs("o-", 8) {
			require.Equal(t, bson.TypeDouble, b.doc(t, id).Lookup("due_at").Type, "due_at is repaired, so later claims skip the document")
		}
	},

	"MalformedEntriesDoNotStopRelay": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		var got deliveries
		for _, id := range numberedIDs("o-", 100) {
			b.create(t, id, emit("x"))
		}
		b.set(t, "o-010", d("outbox.0.event", "not json"))
		b.unset(t, "o-020", "outbox.0.seq")
		b.set(t, "o-030", d("outbox", "text"))
		r := b.relay(t, &got, mongostore.RelayConfig{})
		require.Equal(t, 97, drain(t, r), "in the first pass")
		for range 9 {
			require.Zero(t, drain(t, r), "malformed entries are not retried")
		}
		require.Len(t, b.damage.take(), 3)
		require.Len(t, b.deadLetters(t, mongostore.DeadLetterOptions{}), 3)
	},

	"MalformedEntriesAreDeadLetteredImmediately": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for _, id := range numberedIDs("o-", 20) {
			b.create(t, id, emit("x"))
		}
		b.set(t, "o-001", d("outbox.0.event", "not json"))
		b.unset(t, "o-002", "outbox.0.seq")
		b.set(t, "o-003", d("outbox", "gone"))
		b.set(t, "o-004", d("outbox.0", 5))
		b.set(t, "o-005", d("spawns", bson.A{d("seq", 1, "context", 7)}))
		b.set(t, "o-006", d("timers", d("A", "soon", "B", seconds(b.clock.Now()))))
		b.set(t, "o-007", d("timers", 5))
		b.set(t, "o-008", d("lease", "mine"))
		b.set(t, "o-009", d("lease", d("token", 5, "until", "never", "attempts", bson.A{}, "head", d())))
		b.set(t, "o-010", d("lease", d("until", nan)))
		b.set(t, "o-011", d("dead", "lost"))
		b.insert(t, d("_id", 5, "version", 1, "data", "{}", "due_at", 1.0, "outbox", bson.A{d("seq", 1, "event", "{}")}))
		delivered := 0
		for _, l := range b.claim(t, 100) {
			delivered += len(l.Outbox)
			require.NoError(t, b.store.Complete(t.Context(), l))
		}
		require.Equal(t, 16, delivered, "the first pass delivers all valid entries")
		require.Empty(t, b.claim(t, 100), "malformed entries are not claimed again")
		reported := b.damage.take()
		for _, line := range []string{"o-001 outbox.event", "o-002 outbox.seq", "o-003 outbox", "o-004 outbox", "o-005 spawns.context", "o-006 timers.A", "o-007 timers"} {
			require.Contains(t, reported, line)
		}
		for _, id := range []string{"o-001", "o-002", "o-003", "o-004", "o-005", "o-006", "o-007"} {
			dead := b.doc(t, id).Lookup("dead").Array()
			letter := dead.Index(0).Document()
			require.NotEmpty(t, letter.Lookup("cause").StringValue(), id)
			require.NotZero(t, letter.Lookup("value").Type, "%s: the original value is kept", id)
		}
		page, err := b.store.DeadLetters(t.Context(), mongostore.DeadLetterOptions{})
		require.NoError(t, err)
		require.Len(t, page.Items, 7)
		for _, l := range page.Items {
			require.NotNil(t, l.Entry)
			n, err := b.store.Requeue(t.Context(), l.Entry)
			require.NoError(t, err)
			require.Zero(t, n, "a malformed entry cannot be requeued")
		}
	},

	"SweepsContinuePastUndecodableEntries": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for _, id := range numberedIDs("o-", 100) {
			b.create(t, id, emit(event{"E", 1}))
		}
		b.set(t, "o-010", d("outbox.0.event", "not json"))
		b.unset(t, "o-020", "outbox.0.seq")
		b.set(t, "o-030", d("outbox", "a string"))
		b.set(t, "o-040", d("outbox.0.event", 5))
		delivered, undecodable := 0, 0
		for range 10 {
			for _, e := range b.outbox(t, 0) {
				var ev event
				if err := e.Decode(&ev); err != nil {
					requireDamaged(t, err, "o-010", "outbox.event")
					undecodable++ // a relay would dead-letter this entry
				} else {
					require.Equal(t, event{"E", 1}, ev)
					delivered++
				}
				require.NoError(t, b.store.AckOutbox(t.Context(), e))
			}
			require.Equal(t, 96, delivered, "all entries are delivered in the first pass and none again")
			require.Equal(t, 1, undecodable)
			require.Equal(t, []string{"o-040 outbox.event"}, b.damage.take(), "the sweep reports the entry that has a sequence number")
		}
		_, err := b.store.Adopt(t.Context())
		require.NoError(t, err)
		require.Equal(t, []string{"o-020 outbox.seq", "o-030 outbox", "o-040 outbox.event"}, b.damage.take(), "Adopt also reports entries without a sequence number")
	},

	"SweepsSkipDamageAtAnyLimit": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for i, id := range numberedIDs("o-", 30) {
			ch := b.allChanges("ev-1")
			b.create(t, id, ch)
			if i%3 != 0 { // two of three documents have only malformed entries
				b.set(t, id, d("outbox.$[].event", 5, "spawns.$[].context", 5))
			}
		}
		wantOutbox, wantSpawns := outboxSeqs(b.outbox(t, 1000)), b.spawns(t, 1000)
		require.Len(t, wantOutbox, 30)
		require.Len(t, wantSpawns, 20)
		for limit := 1; limit <= 30; limit++ {
			require.Equal(t, wantOutbox[:limit], outboxSeqs(b.outbox(t, limit)), "limit %d", limit)
			require.Equal(t, wantSpawns[:min(limit, 20)], b.spawns(t, limit), "limit %d", limit)
		}
	},

	"SweepsSkipMalformedEntriesWithinDocument": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit(1, 2, 3, 4))
		b.set(t, "o-1", d("outbox.0.event", 5, "outbox.1.seq", "x", "outbox.2", "no document"))
		require.Equal(t, []int64{4}, outboxSeqs(b.outbox(t, 0)))
		for limit := 1; limit <= 4; limit++ {
			require.Equal(t, []int64{4}, outboxSeqs(b.outbox(t, limit)), "limit %d", limit)
		}
		require.NoError(t, b.store.AckOutbox(t.Context(), b.outbox(t, 0)...))
		require.Empty(t, b.outbox(t, 0))
		require.Len(t, arrayValues(t, b.doc(t, "o-1"), "outbox"), 3, "the malformed entries are kept")
	},

	"AdoptRepairsDerivedFields": func(t *testing.T, b *bundle) {
		for name, damage := range map[string]any{"null": nil, "NaN": math.NaN(), "text": "soon", "infinite": math.Inf(1), "document": d()} {
			for _, field := range []string{"timer_at", "due_at", "updated_at", "finished_at"} {
				id := field + " is " + name
				o := newOrder(id)
				o.Status = "DONE"
				b.commit(t, o, timerChanges(arm("Wait", 500)))
				b.set(t, id, d(field, damage))
			}
		}
		for _, field := range []string{"status", "parent_id", "outcome", "active_path", "definition_id"} {
			b.create(t, field+" is a number", timerChanges(arm("Wait", 500)))
			b.set(t, field+" is a number", d(field, 5))
		}
		b.adopt(t)
		b.checkInvariants(t)
		for row, err := range b.store.All(t.Context(), mongostore.ListOptions{}) {
			require.NoError(t, err)
			require.NoError(t, row.Err)
			require.False(t, row.UpdatedAt.IsZero())
			require.Equal(t, row.Status == "DONE", !row.FinishedAt.IsZero(), row.ID)
		}
		require.Len(t, b.dueTimers(t, 500, 0), 25)
		require.EqualValues(t, 0, b.adopt(t))
	},

	"AdoptReportsDamageAndContinues": func(t *testing.T, b *bundle) {
		b.insert(t, harelDocument("a", `not json`, d("Wait", 500)))
		b.insert(t, harelDocument("b", `{"status":5}`, d("Wait", math.NaN(), "Other", 400)))
		b.insert(t, d("_id", "c", "version", "two", "data", "{}"))
		b.insert(t, d("_id", "", "version", 1, "data", "{}"))
		b.insert(t, d("_id", 5, "version", 1, "data", "{}"))
		b.insert(t, harelDocument("z", `{"id":"z","status":"RUNNING"}`, d("Wait", 300)))
		b.adopt(t)
		require.Equal(t, []string{"a data", "b timers.Wait", "c version"}, b.damage.take())
		require.Equal(t, []string{"z:Wait@300", "b:Other@400", "a:Wait@500"}, timerNames(b.dueTimers(t, 1000, 0)))
		require.Equal(t, "RUNNING", b.doc(t, "z").Lookup("status").StringValue())
		require.Equal(t, "not json", b.doc(t, "a").Lookup("data").StringValue())
	},

	// Documents are read in order of their lowest sequence number, and null sorts before all numbers.
	// Malformed entries must not push the oldest entry out of the result.
	"OldestEntryComesFirstDespiteMalformedEntries": func(t *testing.T, b *bundle) {
		for id, seqs := range map[string][]any{"d1": {nil, 500}, "d2": {nil, 600}, "d3": {5}} {
			var outbox, spawns bson.A
			for _, seq := range seqs {
				outbox = append(outbox, d("seq", seq, "target_id", nil, "event", "1"))
				spawns = append(spawns, d("seq", seq, "child_id", "c", "root_path", "r", "input", nil))
			}
			b.insert(t, d("_id", id, "version", 1, "data", "{}", "outbox", outbox, "spawns", spawns))
		}
		require.Equal(t, []int64{5}, outboxSeqs(b.outbox(t, 1)))
		spawned := b.spawns(t, 1)
		require.Len(t, spawned, 1)
		require.EqualValues(t, 5, spawned[0].Seq)
	},
}
