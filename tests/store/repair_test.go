package store_test

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseRepair repairs each damage of errors_damaged_fields_test.go and errors_damaged_test.go.
func exerciseRepair(t *testing.T, h *harness) {
	all := tests{}
	for name, cases := range damagedFields {
		all[name] = checkRepairs(cases)
	}
	all["OtherDamage"] = checkRepairs(otherDamage)
	run(t, h.withIndexes, all)
	run(t, h.withIndexes, repairTests)
}

// otherDamage is the damage that only scans, relays or transactions notice. Repair must change each.
var otherDamage = func() (all []damageCase) {
	for field, values := range map[string][]any{
		"outbox.0.event": {"not json"}, "spawns.0.parent_id": {"other"}, "timers": {nil, d("a.b", 1.0, "", 1.0, "$a.b", 1.0, "x", "y", "z", nan)},
		"outbox": {nil}, "spawns": {nil}, "processed": {nil}, "trace": {nil}, "commits": {nil, bson.A{1}}, "commits.1": {"a text"},
		"seq_hi": {nil, "a text", 5, d("outbox", "a text"), d("outbox", nan), d("spawn", -1)}, "trace_at": {nil, 5, bson.A{}}, "timers_carried": {5},
		"lease": {d("until", bson.A{9e9}), bson.A{d("until", 9e9)}, d("until", 1e300), d("until", nan), d("stuck", "x")},
		"dead":  {"lost", d(), bson.A{5, nil}}, "dead_at": {5.0, "x"}, "stuck_at": {"x"}, "status": {nil}, "updated_at": {nil}, "finished_at": {nil},
		"due_at": {nil, nan, "soon", bson.A{1.0}, 9e10}, "timer_at": {nil, nan, "soon", d(), 9e10},
	} {
		all = append(all, casesFor(field, damageCase{adopt: field}, values...)...)
	}
	for _, field := range []string{"version", "trace_next", "seq_hi.outbox", "outbox.0.seq", "spawns.1.seq"} {
		all = append(all, casesFor(field, damageCase{adopt: field}, math.MaxInt64)...)
	}
	for _, field := range []string{"outbox.0.seq", "due_at", "timer_at", "status"} {
		all = append(all, damageCase{unset: field, adopt: field})
	}
	return all
}()

func (b *bundle) repair(t *testing.T, id string) []string {
	t.Helper()
	fields, err := b.store.Repair(t.Context(), id)
	require.NoError(t, err)
	return fields
}

// requireHealthy checks that Repair finds nothing to do.
func (b *bundle) requireHealthy(t *testing.T, id string) {
	t.Helper()
	before := b.doc(t, id)
	require.Empty(t, b.repair(t, id), "%s", before)
	require.Equal(t, before, b.doc(t, id))
}

func checkRepairs(cases []damageCase) func(*testing.T, *bundle) {
	return func(t *testing.T, b *bundle) {
		for i, c := range mongotest.Sample(t, cases) {
			id, path := fmt.Sprint("o-", i), c.unset
			b.create(t, id, b.allChanges("ev-1"))
			if path != "" {
				b.unset(t, id, path)
			} else {
				path = c.set[0].Key
				b.set(t, id, c.set)
			}
			field, _, _ := strings.Cut(path, ".")
			t.Logf("damage: %v %s", c.set, c.unset)
			if field == "data" {
				b.requireDeletableAfterRepair(t, id, 1)
				continue
			}
			fields := b.repair(t, id)
			if c.load+c.commit+c.inspect+c.adopt != "" || field == "lease" {
				require.Equal(t, []string{field}, fields)
			} else {
				require.Empty(t, fields)
			}
			b.requireUsable(t, id, field)
		}
	}
}

// requireUsable checks a repaired execution that had allChanges, and whose named field was damaged.
func (b *bundle) requireUsable(t *testing.T, id, field string) {
	t.Helper()
	b.requireHealthy(t, id)
	in := b.inspect(t, id)
	require.NoError(t, in.Summary.Err)
	for name, kept := range map[string]bool{
		"outbox": len(in.Outbox) == 3, "spawns": len(in.Spawns) == 2, "timers": len(in.Timers) >= 2, "trace": len(in.Trace) == 1, "processed": in.Processed == 1,
	} {
		require.True(t, kept || name == field, "%s is lost", name)
	}
	o := b.load(t, id)
	require.Equal(t, newOrderAt(id, 1), exportedOnly(o))
	b.commit(t, o, b.allChanges("ev-2"))
	b.appendTrace(t, id, d("n", 1))
	b.requireHealthy(t, id)
	b.damage.take()
	require.Equal(t, []string{id}, leasedIDs(b.claim(t, 10)))
	require.Empty(t, b.damage.take())
	require.NoError(t, b.store.Delete(t.Context(), id, o.Version))
}

func newOrderAt(id string, version int64) *order {
	o := newOrder(id)
	o.Version = version
	return o
}

// requireDeletableAfterRepair checks an execution whose snapshot is unreadable, at least as an order.
func (b *bundle) requireDeletableAfterRepair(t *testing.T, id string, version int64) {
	t.Helper()
	data := b.doc(t, id).Lookup("data")
	_, err := b.store.Repair(t.Context(), id)
	if text, _ := data.StringValueOK(); data.Type == bson.TypeBinary || text == `{"total":"five"}` {
		require.NoError(t, err, "only the codec or the Go type rejects this snapshot")
	} else {
		requireDamaged(t, err, id, "data")
	}
	require.Equal(t, data, b.doc(t, id).Lookup("data"))
	require.Equal(t, version, b.inspect(t, id).Summary.Version)
	require.NoError(t, b.store.Delete(t.Context(), id, version))
}

// deadValues returns the original values that the dead letters of an execution keep.
func (b *bundle) deadValues(t *testing.T, id string) (values []string) {
	t.Helper()
	for _, letter := range arrayValues(t, b.doc(t, id), "dead") {
		values = append(values, letter.Document().Lookup("value").String())
	}
	return values
}

var repairTests = tests{
	"LeavesAnOverdueTimerAloneAfterACrash": func(t *testing.T, b *bundle) {
		b.create(t, "o", timerChanges(mongostore.TimerOp{Path: "t", FireAt: b.clock.Now().Add(-time.Hour)}))
		require.NoError(t, b.store.Extend(t.Context(), b.claimOnly(t), time.Minute))
		b.clock.Advance(time.Hour)
		b.requireHealthy(t, "o")
	},

	"LeavesHealthyDocumentsAlone": func(t *testing.T, b *bundle) {
		b.appendTrace(t, "only a trace", d())
		b.requireHealthy(t, "only a trace")
		o := b.create(t, "o-1", b.allChanges("ev-1"))
		var l *mongostore.Lease
		for _, step := range []func() error{
			func() error { b.commit(t, o, timerChanges(mongostore.TimerOp{Path: "Idle", Cancel: true})); return nil },
			func() error { l = b.claimOnly(t); return nil },
			func() error { return b.store.Extend(t.Context(), l, time.Hour) },
			func() error { return b.store.Retry(t.Context(), l, 24*time.Hour, errors.New("down")) },
			func() error { _, err := b.store.Pause(t.Context(), "o-1"); return err },
			func() error { o.Status = "DONE"; b.commit(t, o, emit(1)); return nil },
			func() error { return b.store.Bury(t.Context(), b.inspect(t, "o-1").Outbox[0], nil) },
			func() error { _, err := b.store.Resume(t.Context(), "o-1"); return err },
		} {
			require.NoError(t, step())
			b.requireHealthy(t, "o-1")
		}
		var sent mongotest.Commands
		store := b.newStoreOn(t, b.server.Client(t, options.Client().SetMonitor(sent.Monitor())), func(*mongostore.Config) {})
		_, err := store.Repair(t.Context(), "o-1")
		require.NoError(t, err)
		require.Equal(t, []string{"find"}, sent.Names())
		require.Equal(t, `{"_id": "o-1"}`, sent.Commands()[0].Body.Lookup("filter").String())
	},

	"KeepsEveryDamagedEntryAsADeadLetter": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", b.allChanges("ev-1"))
		b.set(t, "o-1", d("outbox.0", "$a", "outbox.2", "$a", "spawns", "$b", "timers.Idle", "$c", "dead", "$d"))
		require.Equal(t, []string{"dead", "outbox", "spawns", "timers"}, b.repair(t, "o-1"))
		require.ElementsMatch(t, []string{`"$a"`, `"$a"`, `"$b"`, `"$c"`, `"$d"`}, b.deadValues(t, "o-1"))
		in := b.inspect(t, "o-1")
		require.Equal(t, []int{1, 1}, []int{len(in.Outbox), len(in.Timers)})
		for _, letter := range b.deadLetters(t, mongostore.DeadLetterOptions{}) {
			_, err := b.store.Discard(t.Context(), letter.Entry)
			require.NoError(t, err)
		}
		require.Empty(t, b.deadValues(t, "o-1"))
	},

	"HugeSequenceNumberDoesNotExhaustTheCounter": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit(1))
		b.set(t, "o-1", d("seq_hi.outbox", math.MaxInt64, "dead", bson.A{d("kind", "outbox", "seq", math.MaxInt64)}))
		_, err := b.store.Commit(t.Context(), b.load(t, "o-1"), emit(1))
		requireDamaged(t, err, "o-1", "seq_hi.outbox")
		b.create(t, "o-2", emit(1))
		require.Equal(t, []string{"dead", "seq_hi"}, b.repair(t, "o-1"))
		require.Equal(t, []int64{3}, b.commit(t, b.load(t, "o-1"), emit(1)).OutboxSeqs)
	},

	"RepairsEverythingAtOnce": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", b.allChanges("ev-1"))
		b.commit(t, o, mongostore.Changes{})
		damage := map[string]any{"labels": 5, "trace_at": 5, "lease": 5, "dead": 5}
		for _, field := range fieldNames(t, b.doc(t, "o-1")) {
			if field != "_id" && field != "data" {
				damage[field] = true
			}
		}
		b.change(t, "o-1", d("$set", damage))
		require.Subset(t, slices.Collect(maps.Keys(damage)), b.repair(t, "o-1"))
		require.Equal(t, newOrderAt("o-1", 2), exportedOnly(b.load(t, "o-1")))
		b.commit(t, b.load(t, "o-1"), b.allChanges("ev-2"))
		b.checkInvariants(t)
	},

	"MakesAnUnreadableExecutionDeletable": func(t *testing.T, b *bundle) {
		for _, id := range []string{"damaged", "missing"} {
			b.commit(t, b.create(t, id), mongostore.Changes{})
		}
		b.set(t, "damaged", d("data", "{", "version", "two", "status", 5))
		b.unset(t, "missing", "data", "version")
		b.insert(t, append(harelDocument("harel", "not json", d()), d("finished_at", 5.0)...)) // left by AppendTrace
		_, err := b.store.Repair(t.Context(), "harel")
		requireDamaged(t, err, "harel", "data")
		require.Zero(t, b.purge(t, b.clock.Now(), 10), "the execution may not have finished")
		for _, id := range []string{"damaged", "missing", "harel"} {
			b.requireDeletableAfterRepair(t, id, 2)
		}
	},

	"LetsABinarySnapshotSupplyItsHeader": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		b.set(t, "o-1", d("data", bson.Binary{Data: []byte(b.doc(t, "o-1").Lookup("data").StringValue())}, "status", 5))
		require.Equal(t, []string{"commits", "status"}, b.repair(t, "o-1"))
		o := b.load(t, "o-1")
		require.Equal(t, "RUNNING", o.Status)
		b.commit(t, o, mongostore.Changes{})
		b.checkInvariants(t)
	},

	"AdoptsADocumentOfHarel": func(t *testing.T, b *bundle) {
		b.insert(t, harelDocument("o-1", `{"id":"o-1","status":"DONE","outcome":"paid"}`, d("Wait", 300)))
		require.Equal(t, []string{"due_at", "finished_at", "outcome", "status", "timer_at", "updated_at"}, b.repair(t, "o-1"))
		b.requireHealthy(t, "o-1")
		require.Equal(t, "M", b.claimOnly(t).DefinitionID)
	},

	"KeepsAPause": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", emit(1))
		_, err := b.store.Pause(t.Context(), "o-1")
		require.NoError(t, err)
		before := b.doc(t, "o-1").Lookup("lease")
		b.set(t, "o-1", d("lease", 5, "due_at", "x"))
		require.Contains(t, b.repair(t, "o-1"), "lease")
		require.Equal(t, before, b.doc(t, "o-1").Lookup("lease"))
		require.Empty(t, b.claim(t, 10))
	},

	"DoesNotUndoAConcurrentWrite": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", b.allChanges("ev-1"))
		b.set(t, "o-1", d("timers.Idle", "soon", "outcome", 5, "trace_at", 5))
		proxy := mongotest.NewProxy(t, b.server.Addr(t))
		store := b.newStoreOn(t, b.server.Client(t, b.through(t, proxy)), func(*mongostore.Config) {})
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "update" { // a commit replaces the damaged values after Repair has read them
				o.Outcome = "paid"
				_, err := b.store.Commit(t.Context(), o, mongostore.Changes{Timers: []mongostore.TimerOp{arm("Idle", 7)}, Trace: d()})
				assertNoError(t, err)
			}
			return mongotest.Pass
		})
		fields, err := store.Repair(t.Context(), "o-1")
		require.NoError(t, err)
		require.Empty(t, fields)
		in := b.inspect(t, "o-1")
		require.Equal(t, []any{"paid", 2, 0}, []any{in.Summary.Outcome, len(in.Timers), len(in.Dead)})
	},

	"SurvivesALostReply": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		b.set(t, "o-1", d("outbox", "x"))
		proxy := mongotest.NewProxy(t, b.server.Addr(t))
		store := b.newStoreOn(t, b.server.Client(t, b.through(t, proxy)), func(*mongostore.Config) {})
		proxy.OnReply(mongotest.Once(mongotest.Cut, "update"))
		fields, err := store.Repair(t.Context(), "o-1")
		require.NoError(t, err)
		require.Equal(t, []string{"outbox"}, fields)
		require.Equal(t, []string{`"x"`}, b.deadValues(t, "o-1"))
	},

	"ReportsAFullDocument": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes 16 MiB")
		b.create(t, "o-1")
		b.set(t, "o-1", d("outbox", "x"))
		b.padDocument(t, "o-1", 10)
		_, err := b.store.Repair(t.Context(), "o-1")
		require.ErrorIs(t, err, mongostore.ErrTooLarge)
	},

	"RejectsBadInput": func(t *testing.T, b *bundle) {
		_, err := b.store.Repair(t.Context(), "never")
		require.ErrorIs(t, err, mongostore.ErrNotFound)
		_, err = b.store.Repair(t.Context(), "")
		requireInvalid(t, err, "id")
		_, err = b.newStore(t, func(c *mongostore.Config) { c.Clock = mongotest.FixedClock(time.Unix(1<<50, 0)) }).Repair(t.Context(), "o-1")
		requireInvalid(t, err, "Config.Clock")
	},
}
