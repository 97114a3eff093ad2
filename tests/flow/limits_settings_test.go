package flow_test

import (
	"encoding/json"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// registerGatedHolder registers a workflow that records its run's ID, and then waits for the signal "go".
func registerGatedHolder(e *flow.Engine, begun *stepJournal) *flow.Workflow[int, int] {
	return registerProcedure(e, "holder", inOrder(func(c *flow.Context) error { return begun.do(c, c.RunID()) }, waitFor("go")))
}

func enqueueInOrder(f *fixture, w *flow.Workflow[int, int], ids ...string) {
	f.t.Helper()
	for _, id := range ids {
		enqueue(f, w, id, "", 0)
	}
}

// finishGatedHolder lets a run of registerGatedHolder finish.
func finishGatedHolder(f *fixture, e *flow.Engine, id string) {
	f.t.Helper()
	require.NoError(f.t, e.Signal(f.ctx(), id, "go", nil, ""))
	f.drain(e)
	f.requireStatus(e, id, "DONE")
}

// storedLimitDocument returns the document of the limit "l".
func storedLimitDocument(f *fixture) bson.Raw {
	f.t.Helper()
	doc, err := f.client.Database(f.db).Collection(limitsCollection).FindOne(f.ctx(), bson.M{"_id": "l"}).Raw()
	require.NoError(f.t, err)
	return doc
}

func setStoredLimitField(f *fixture, field string, value any) {
	f.t.Helper()
	_, err := f.client.Database(f.db).Collection(limitsCollection).UpdateByID(f.ctx(), "l", bson.M{"$set": bson.M{field: value}})
	require.NoError(f.t, err)
}

// setLimitSnapshotMember replaces a member of the snapshot of the limit "l".
func setLimitSnapshotMember(f *fixture, name string, value any) {
	f.t.Helper()
	var members map[string]any
	require.NoError(f.t, json.Unmarshal([]byte(storedLimitDocument(f).Lookup("data").StringValue()), &members))
	members[name] = value
	data, err := json.Marshal(members)
	require.NoError(f.t, err)
	setStoredLimitField(f, "data", string(data))
}

func TestLimitQuotasDoNotAlternateDuringADeploy(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		old, next := f.engine(concurrencyOf(3)), f.engine(concurrencyOf(1))
		w := registerGatedHolder(old, &begun)
		registerGatedHolder(next, &begun)
		f.drain(old)
		require.Equal(t, 3, statsOf(f, next).Limit.Total.Concurrency, "New stores nothing")
		f.drain(next)

		enqueueInOrder(f, w, "a", "b", "c")
		for _, e := range []*flow.Engine{old, next, old} {
			f.clock.Advance(2 * time.Hour)
			f.drain(e)
			require.Equal(t, 1, statsOf(f, e).Limit.Total.Concurrency)
		}
		require.NoError(t, old.SetQuota(f.ctx(), "l", "another key", &flow.Quota{Concurrency: 5}))
		require.NoError(t, old.Setup(f.ctx()))
		f.drain(old)
		require.Equal(t, []string{"a"}, begun.all())
	})
}

func TestLimitOverridesOutlastADeploy(t *testing.T) {
	withLimits(t, func(t *testing.T, f *fixture) {
		operator := f.engine(concurrencyOf(1)) // the limit is not stored yet
		setConcurrency(f, operator, 2)
		require.NoError(t, operator.SetQuota(f.ctx(), "l", "unpaid", &flow.Quota{Concurrency: -1}))

		var begun stepJournal
		declared := flow.Limit{Total: flow.Quota{Concurrency: 10}, PerKey: flow.Quota{Concurrency: 5}}
		e := f.engine(limitOf(declared))
		w := registerGatedHolder(e, &begun)
		enqueue(f, w, "unpaid", "unpaid", 1)
		enqueueInOrder(f, w, "a", "b", "c")
		f.drain(e)
		require.ElementsMatch(t, []string{"a", "b"}, begun.all())
		require.Equal(t, flow.Limit{Total: flow.Quota{Concurrency: 2}, PerKey: declared.PerKey}, statsOf(f, e).Limit)

		require.NoError(t, operator.SetQuota(f.ctx(), "l", "", nil))
		f.drain(e)
		require.ElementsMatch(t, []string{"a", "b", "c"}, begun.all())
		require.Equal(t, declared, statsOf(f, e).Limit)
	})
}

func TestLimitThatIsLoweredStopsNoHolder(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(concurrencyOf(3))
		enqueueInOrder(f, registerGatedHolder(e, &begun), "a", "b", "c", "d")
		f.drain(e)

		setConcurrency(f, e, -1)
		finishGatedHolder(f, e, "a")
		setConcurrency(f, e, 1)
		finishGatedHolder(f, e, "b")
		requireWaitsFor(f, e, "d", "limit l")
		finishGatedHolder(f, e, "c")
		require.Contains(t, begun.all(), "d")
	})
}

func TestLimitThatADeployRemovedDrainsItsBacklog(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	otherLimit := flow.Options{Limits: map[string]flow.Limit{"other": {}}}
	for name, opts := range map[string]flow.Options{"OtherLimits": otherLimit, "NoLimits": {}} {
		for _, mode := range []string{"Drain", "Run"} {
			t.Run(name+"/"+mode, func(t *testing.T) {
				withLimits(t, func(t *testing.T, f *fixture) { testRemovedLimitDrains(f, opts, mode == "Run") })
			})
		}
	}
}

func testRemovedLimitDrains(f *fixture, opts flow.Options, usesRun bool) {
	var steps stepJournal
	old := f.engine(concurrencyOf(1))
	setConcurrency(f, old, -1)
	start(f, registerProcedure(old, "job", func(c *flow.Context) error { return steps.doLimited(c, "work") }), "step", 0)
	enqueueInOrder(f, flow.Register[int, int](old, "queued", nil), "a", "b")
	f.drain(old)
	require.NoError(f.t, old.SetQuota(f.ctx(), "l", "", nil))
	require.NoError(f.t, old.Store().Close(f.ctx()))

	e := f.engine(opts)
	job, queued := registerProcedure(e, "job", steps.step("work")), registerProcedure(e, "queued", steps.step("work"))
	if usesRun {
		defer f.run(e)()
	} else {
		f.drain(e)
		f.requireStatus(e, "b", "DONE")
		f.requireStatus(e, "step", "DONE")
	}
	for _, run := range []*flow.Handle[int]{job.Handle("step"), queued.Handle("a"), queued.Handle("b")} {
		result(f, run)
	}
	require.Equal(f.t, []string{"work", "work", "work"}, steps.all())
}

func TestLimitHasAtMost1000Overrides(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e, closed := f.engine(concurrencyOf(1)), &flow.Quota{Concurrency: -1}
		f.drain(e)
		overrides := map[string]any{}
		for i := range 999 {
			overrides[fmt.Sprint(i+1)] = map[string]int{"concurrency": -1}
		}
		setLimitSnapshotMember(f, "overrides", overrides)
		require.NoError(t, e.SetQuota(f.ctx(), "l", "1000", closed))

		err := e.SetQuota(f.ctx(), "l", "1001", closed)
		require.ErrorIs(t, err, mongostore.ErrInvalid)
		require.ErrorContains(t, err, "1000 overrides")
		require.NoError(t, e.SetQuota(f.ctx(), "l", "1001", nil))
		require.NoError(t, e.SetQuota(f.ctx(), "l", "1", closed), "a replacement adds no override")
		var begun stepJournal
		w := registerGatedHolder(e, &begun)
		for _, key := range []string{"1", "1000", "1001"} {
			enqueue(f, w, key, key, 0)
		}
		f.drain(e)
		require.Equal(t, []string{"1001"}, begun.all())

		setConcurrency(f, e, -1) // the override of the total does not count
		require.NoError(t, e.SetQuota(f.ctx(), "l", "2", nil))
		require.NoError(t, e.SetQuota(f.ctx(), "l", "1001", closed))
	})
}
