package store_test

import (
	"fmt"
	"math"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseDamagedFields stores values of wrong types in every field. Each method must either work without the
// field, or report the field and leave the document unchanged.
func exerciseDamagedFields(t *testing.T, h *harness) {
	all := tests{}
	for name, cases := range damagedFields {
		all[name] = func(t *testing.T, b *bundle) {
			for i, c := range mongotest.Sample(t, cases) {
				b.requireDamageReported(t, fmt.Sprint("o-", i), c)
			}
		}
	}
	run(t, h.withoutIndexes, all)
	run(t, h.withoutIndexes, damagedFieldTests)
}

// damageCase is a corruption of a document and the field that each method must report. An empty field name
// means that the method must succeed.
type damageCase struct {
	set   bson.D
	unset string

	load, commit, row, inspect, appendTrace, readTrace, adopt string
}

// casesFor returns a copy of want for each wrong value of a field.
func casesFor(field string, want damageCase, values ...any) (all []damageCase) {
	for _, v := range values {
		want.set = d(field, v)
		all = append(all, want)
	}
	return all
}

func concatCases(lists ...[]damageCase) (all []damageCase) {
	for _, list := range lists {
		all = append(all, list...)
	}
	return all
}

func arrayCases(name string, elements ...string) []damageCase {
	want := damageCase{commit: name, inspect: name, adopt: name}
	all := casesFor(name, want, "a text", 5, d("0", 1), true)
	for _, element := range elements {
		all = append(all, elementCases(name, element)...)
	}
	return all
}

func elementCases(name, element string) []damageCase {
	field := name + "." + element
	return casesFor(name+".0."+element, damageCase{inspect: field, adopt: field}, bson.A{}, d("n", 1), true)
}

var damagedFields = map[string][]damageCase{
	"VersionIsReportedByAllMethodsThatNeedIt": concatCases(
		casesFor("version", damageCase{load: "version", commit: "version", row: "version", inspect: "version", adopt: "version"},
			nil, "7", 7.5, nan, math.Inf(1), -1, bson.A{}, d(), true),
		[]damageCase{{unset: "version", load: "version", commit: "version", row: "version", inspect: "version", adopt: "version"}},
	),
	"DataIsReportedByLoadInspectAndAdopt": concatCases(
		casesFor("data", damageCase{load: "data", inspect: "data", adopt: "data"}, nil, 5, d(), bson.A{}, true),
		casesFor("data", damageCase{load: "data"}, "not json", "", `{"total":"five"}`, "[]", "5", "null", " null", bson.Binary{Data: []byte("{")}),
		[]damageCase{{unset: "data", load: "data", inspect: "data", adopt: "data"}},
	),
	"HeaderFieldsAreReportedByLoadAndListAndRepairedByCommit": concatCases(
		casesFor("definition_id", damageCase{load: "definition_id", row: "definition_id", inspect: "definition_id"}, 5, d(), bson.A{"a"}),
		casesFor("status", damageCase{load: "status", row: "status", inspect: "status"}, 5, d(), bson.A{"a"}),
		casesFor("outcome", damageCase{load: "outcome", row: "outcome", inspect: "outcome"}, 5, d(), bson.A{"a"}),
		casesFor("active_path", damageCase{load: "active_path", row: "active_path", inspect: "active_path"}, 5, d(), bson.A{"a"}),
		casesFor("parent_id", damageCase{load: "parent_id", row: "parent_id", inspect: "parent_id"}, 5, d(), bson.A{"a"}),
	),
	"TimestampsAreReportedByList": concatCases(
		casesFor("updated_at", damageCase{row: "updated_at", inspect: "updated_at"}, "soon", nan, math.Inf(1), 1e300, bson.DateTime(5), d()),
		casesFor("finished_at", damageCase{row: "finished_at", inspect: "finished_at"}, "soon", nan, math.Inf(-1), bson.DateTime(5), d()),
	),
	"LabelsAreReportedByList": concatCases(
		casesFor("labels", damageCase{row: "labels", inspect: "labels"}, "a=1", 5, d(), true),
		casesFor("labels", damageCase{row: "labels.1", inspect: "labels.1"}, bson.A{"a=1", 5}, bson.A{"a=1", nil}),
		casesFor("labels", damageCase{}, nil, bson.A{}, bson.A{"no value"}),
	),
	"OutboxIsReportedByCommitWithEmits": concatCases(
		arrayCases("outbox", "seq", "event", "target_id"),
		casesFor("outbox.0.seq", damageCase{inspect: "outbox.seq", adopt: "outbox.seq"}, nil, "1", 1.5, nan),
		casesFor("outbox.0.event", damageCase{inspect: "outbox.event", adopt: "outbox.event"}, nil, 5),
		casesFor("outbox.0", damageCase{inspect: "outbox.0", adopt: "outbox.0"}, nil, 5, "text", bson.A{}),
	),
	"SpawnsAreReportedByCommitWithSpawns": concatCases(
		arrayCases("spawns", "seq", "parent_id", "child_id", "root_path"),
		casesFor("spawns.0.seq", damageCase{inspect: "spawns.seq", adopt: "spawns.seq"}, nil, "1", 1.5, nan),
		casesFor("spawns.0.child_id", damageCase{inspect: "spawns.child_id", adopt: "spawns.child_id"}, nil, ""),
		casesFor("spawns.0.context", damageCase{inspect: "spawns.context", adopt: "spawns.context"}, 5, "text", bson.A{}),
		casesFor("spawns.0", damageCase{inspect: "spawns.0", adopt: "spawns.0"}, nil, 5, "text", bson.A{}),
	),
	"ProcessedIsReportedByCommitWithEventID": casesFor("processed", damageCase{commit: "processed", inspect: "processed"}, "a text", 5, d("0", 1), true),
	"TimersAreReportedByCommitWithTimers": concatCases(
		casesFor("timers", damageCase{commit: "timers", inspect: "timers", adopt: "timers"}, "a text", 5, bson.A{1}, true),
		casesFor("timers.Wait", damageCase{inspect: "timers.Wait", adopt: "timers.Wait"}, nil, "soon", nan, math.Inf(1), 1e300, d(), bson.A{}, bson.DateTime(5)),
	),
	"TraceIsReportedByAllMethodsThatUseIt": concatCases(
		casesFor("trace", damageCase{commit: "trace", inspect: "trace", appendTrace: "trace", readTrace: "trace"}, "a text", 5, d("0", 1), true),
		casesFor("trace.0", damageCase{inspect: "trace.0", readTrace: "trace.0"}, nil, 5, "text", bson.A{}),
		casesFor("trace.0.index", damageCase{}, nil, "text", nan, math.Inf(1), d(), bson.A{}),
	),
	"TraceNextIsReportedByLoadAndCommitWithTrace": casesFor("trace_next", damageCase{load: "trace_next", commit: "trace_next"}, "text", nan, math.Inf(1), 1.5, -1, d()),
	"CommitIDsAreReportedByCommit":                casesFor("commits", damageCase{commit: "commits"}, "a text", 5, true),
	"MalformedLeaseIsIgnored":                     casesFor("lease", damageCase{}, "a text", 5, bson.A{}, d("token", 5), d("until", "soon", "token", "t")),
}

// requireDamageReported checks every method on one damaged document.
func (b *bundle) requireDamageReported(t *testing.T, id string, c damageCase) {
	t.Helper()
	o := b.create(t, id, b.allChanges("ev-1"))
	if c.unset != "" {
		b.unset(t, id, c.unset)
	} else {
		b.set(t, id, c.set)
	}
	what := fmt.Sprintf("%v %s", c.set, c.unset)
	before := b.doc(t, id)
	outcome := func(method, field string, err error) {
		t.Helper()
		if field == "" {
			require.NoError(t, err, "%s with %s", method, what)
			return
		}
		require.Error(t, err, "%s with %s", method, what)
		requireDamaged(t, err, id, field)
		require.Equal(t, before.String(), b.doc(t, id).String(), "%s with %s left the document as it was", method, what)
	}
	outcome("Load", c.load, b.store.Load(t.Context(), id, &order{}))
	_, err := b.store.LoadForEvent(t.Context(), id, "ev-9", &order{})
	outcome("LoadForEvent", c.load, err)
	page, err := b.store.List(t.Context(), mongostore.ListOptions{IDPrefix: id})
	require.NoError(t, err)
	require.Equal(t, []string{id}, idsOf(page.Items), what)
	outcome("List", c.row, page.Items[0].Err)
	in, err := b.store.Inspect(t.Context(), id)
	require.NoError(t, err)
	outcome("Inspect", c.inspect, in.Summary.Err)
	var steps []bson.Raw
	outcome("ReadTrace", c.readTrace, b.store.ReadTrace(t.Context(), id, &steps))
	b.requireDamageSkipped(t, id, what)
	before = b.doc(t, id) // DueTimers may have recomputed timer_at

	notLoaded := newOrder(id)
	notLoaded.Version = o.Version
	_, err = b.store.Commit(t.Context(), notLoaded, b.allChanges("ev-2"))
	outcome("Commit", c.commit, err)
	outcome("AppendTrace", c.appendTrace, b.store.AppendTrace(t.Context(), id, d("n", 1)))
	b.damage.take()
	require.NoError(t, b.executions.FindOneAndReplace(t.Context(), d("_id", id), before).Err())
	b.adopt(t)
	if c.adopt != "" {
		require.Equal(t, []string{id + " " + c.adopt}, b.damage.take(), what)
	}
	_, err = b.executions.DeleteOne(t.Context(), d("_id", id))
	require.NoError(t, err)
}

// requireDamageSkipped checks that IsProcessed, acks and sweeps succeed despite the damaged document.
func (b *bundle) requireDamageSkipped(t *testing.T, id, what string) {
	t.Helper()
	before := b.doc(t, id)
	_, err := b.store.IsProcessed(t.Context(), id, "ev-9")
	require.NoError(t, err, what)
	for _, err := range []error{
		b.store.AckOutbox(t.Context(), mongostore.OutboxEntry{ExecutionID: id, Seq: 1 << 40}, mongostore.OutboxEntry{ExecutionID: "other", Seq: 1}),
		b.store.AckOutbox(t.Context(), mongostore.OutboxEntry{ExecutionID: id, Seq: 1 << 40}),
		b.store.AckSpawn(t.Context(), mongostore.SpawnEntry{ParentID: id, Seq: 1 << 40}),
		b.store.DeleteTimer(t.Context(), mongostore.Timer{ExecutionID: id, Path: "Wait", FireAt: at(1)}),
	} {
		require.NoError(t, err, what)
	}
	require.Equal(t, before.String(), b.doc(t, id).String(), what)
	b.outbox(t, 0)
	b.spawns(t, 0)
	b.dueTimers(t, 1e10, 0)
}

var damagedFieldTests = tests{
	"InspectReturnsReadableParts": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", b.allChanges("ev-1"))
		b.set(t, "o-1", d("data", 5, "outbox.1.seq", "x", "timers.Idle", "soon"))
		in := b.inspect(t, "o-1")
		require.ErrorIs(t, in.Summary.Err, mongostore.ErrDamaged)
		require.Equal(t, "RUNNING", in.Summary.Status)
		require.Len(t, in.Spawns, 2)
		require.Len(t, in.Timers, 1)
		require.Len(t, in.Trace, 1)
		require.Equal(t, 1, in.Processed)
	},

	"ExecutionIsUsableAfterManualRepair": func(t *testing.T, b *bundle) {
		b.create(t, "o-1", b.allChanges("ev-1"))
		for _, field := range []string{"outbox", "spawns", "processed", "timers", "trace", "commits"} {
			good := b.doc(t, "o-1").Lookup(field)
			b.set(t, "o-1", d(field, "damaged"))
			ch := b.allChanges("ev-2")
			o := b.load(t, "o-1")
			_, err := b.store.Commit(t.Context(), o, ch)
			requireDamaged(t, err, "o-1", field)
			if field != "commits" { // acks plus new entries of the same kind use a pipeline update
				ch.Acks = []mongostore.Entry{mongostore.OutboxEntry{ExecutionID: "o-1", Seq: 1}}
				before := b.doc(t, "o-1")
				_, err = b.store.Commit(t.Context(), o, ch)
				requireDamaged(t, err, "o-1", field)
				require.Equal(t, before, b.doc(t, "o-1"))
			}
			require.EqualValues(t, 1, o.Version)
			b.set(t, "o-1", d(field, good))
		}
		b.commit(t, b.load(t, "o-1"), b.allChanges("ev-2"))
	},

	"MalformedCommitIDIsNotReportedAsConflict": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		b.set(t, "o-1", d("commits.1", "a text"))
		o := b.load(t, "o-1")
		_, err := b.store.Commit(t.Context(), o, mongostore.Changes{})
		if err != nil { // the commit may succeed or report the damage, but must not conflict forever
			requireDamaged(t, err, "o-1", "commits.1")
		}
	},

	"SequenceBlocksSurviveDamagedHighWaterMark": func(t *testing.T, b *bundle) {
		store := b.newStore(t, func(c *mongostore.Config) { c.SeqBlock = 5 })
		for i, v := range []any{"a text", 5, d("outbox", "a text"), d("outbox", nan)} {
			id := fmt.Sprint("o-", i)
			o := newOrder(id)
			commitEntries(t, store, o, 1, 0)
			b.set(t, id, d("seq_hi", v))
			loaded := &order{}
			require.NoError(t, store.Load(t.Context(), id, loaded))
			_, err := store.Commit(t.Context(), loaded, emit(1))
			if err != nil {
				require.ErrorIs(t, err, mongostore.ErrDamaged, "%v", v)
				continue
			}
			got := seqs(t, b.doc(t, id), "outbox")
			require.Less(t, got[0], got[1])
		}
	},

	"CommitSucceedsIfItDoesNotUseDamagedField": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", b.allChanges("ev-1"))
		b.set(t, "o-1", d("outbox", "x", "spawns", 5, "processed", d(), "timers", "x", "trace", 1))
		o.Total = 7
		b.commit(t, o, mongostore.Changes{})
		require.Equal(t, 7, b.load(t, "o-1").Total)
		require.Equal(t, "x", b.doc(t, "o-1").Lookup("outbox").StringValue())
	},

	"ValueFromFailedLoadCannotBeCommitted": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		b.set(t, "o-1", d("data", `{"id":"o-1","version":1,"total":"five"}`))
		o := &order{Total: 9}
		requireDamaged(t, b.store.Load(t.Context(), "o-1", o), "o-1", "data")
		_, err := b.store.Commit(t.Context(), o, mongostore.Changes{})
		require.Error(t, err, "a careless caller must not overwrite the document")
		require.Contains(t, b.doc(t, "o-1").Lookup("data").StringValue(), "five")
	},

	"CreateChildReportsDamagedChild": func(t *testing.T, b *bundle) {
		e := b.createParent(t, "p-1", "p-1/c1")
		b.insert(t, d("_id", "p-1/c1", "version", 3, "data", `{}`, "status", "S", "parent_id", 5))
		_, err := b.store.CreateChild(t.Context(), e, newChild(), mongostore.Changes{})
		requireDamaged(t, err, "p-1/c1", "parent_id")
		b.set(t, "p-1/c1", d("version", "three"))
		_, err = b.store.CreateChild(t.Context(), e, newChild(), mongostore.Changes{})
		requireDamaged(t, err, "p-1/c1", "version")
	},

	"DeleteReportsMalformedVersion": func(t *testing.T, b *bundle) {
		b.insert(t, d("_id", "o-1", "version", "seven", "data", "{}"))
		requireDamaged(t, b.store.Delete(t.Context(), "o-1", 7), "o-1", "version")
		require.Equal(t, 1, b.count(t))
	},

	"DamagedCounterIsReportedAndNothingIsWritten": func(t *testing.T, b *bundle) {
		for id, n := range map[string]any{"text": "41", "null": nil, "NaN": nan, "fraction": 41.5, "array": []int{1}} {
			_, err := b.counters.DeleteMany(t.Context(), d())
			require.NoError(t, err)
			_, err = b.counters.InsertOne(t.Context(), d("_id", "spawn", "n", n))
			require.NoError(t, err)
			o := newOrder(id)
			_, err = b.store.Commit(t.Context(), o, mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: "c"}}})
			requireDamaged(t, err, "spawn", "counters.n")
			require.Zero(t, o.Version)
			require.Zero(t, b.count(t))
			b.commit(t, newOrder("other"), emit(1)) // the outbox counter is intact
			require.NoError(t, b.store.Delete(t.Context(), "other", 1))
		}
	},

	"CommitReplacesUnreadableSnapshot": func(t *testing.T, b *bundle) {
		for _, data := range []any{"{broken", 5, bson.Binary{Data: []byte{1}}} {
			id := fmt.Sprintf("o-%T", data)
			b.insert(t, d("_id", id, "version", 1, "data", data))
			o := newOrder(id)
			o.Version, o.Total = 1, 3
			b.commit(t, o, mongostore.Changes{})
			require.Equal(t, 3, b.load(t, id).Total)
		}
	},
}
