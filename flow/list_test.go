package flow_test

import (
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// listIDs follows the cursors to the last page.
func (f *fixture) listIDs(e *flow.Engine, opts flow.ListOptions) (ids []string) {
	f.t.Helper()
	for {
		page, err := e.List(f.ctx(), opts)
		require.NoError(f.t, err)
		for _, run := range page.Items {
			ids = append(ids, run.ID)
		}
		if page.Next == "" {
			return ids
		}
		opts.Cursor = page.Next
	}
}

func customer(id string) map[string]string { return map[string]string{"customer": id} }

// startOrders starts "done", "failed" and "waiting", a minute apart. The last has a child, and the second belongs to another customer.
func startOrders(f *fixture, e *flow.Engine) {
	ship := registerProcedure(e, "ship", func(*flow.Context) error { return nil })
	order := registerProcedure(e, "order", func(c *flow.Context) error {
		switch c.RunID() {
		case "done":
			_, err := flow.WaitForSignal[int](c, "paid", time.Minute)
			return err
		case "failed":
			return errors.New("out of stock")
		}
		_, err := flow.RunChild(c, ship, "waiting/ship", 0)
		if err != nil {
			return err
		}
		return flow.Sleep(c, "returns", 24*time.Hour)
	})
	for _, run := range [][2]string{{"done", "7"}, {"failed", "8"}, {"waiting", "7"}} {
		_, err := order.Start(f.ctx(), run[0], 0, flow.StartOptions{Labels: customer(run[1])})
		require.NoError(f.t, err)
		f.clock.Advance(time.Minute)
	}
	f.drain(e)
	require.NoError(f.t, e.Signal(f.ctx(), "done", "paid", 0, ""))
	f.drain(e)
}

func TestListFiltersRunsNewestFirst(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.clock.Advance(300 * time.Microsecond) // start times are stored in whole milliseconds
		began := f.clock.Now()
		startOrders(f, f.engine(flow.Options{}))
		e := f.engine(flow.Options{}) // a web server, which has no workflows
		for want, opts := range map[string]flow.ListOptions{
			"waiting/ship waiting failed done": {Limit: 3},
			"waiting failed done":              {Workflow: "order", Limit: 1, StartedFrom: began},
			"waiting failed":                   {Statuses: []string{"FAILED", "WAITING"}},
			"waiting done":                     {Labels: customer("7"), Limit: 1},
			"done":                             {Workflow: "order", Statuses: []string{"DONE"}, Labels: customer("7")},
			"failed":                           {StartedFrom: began.Add(time.Minute), StartedBefore: began.Add(2 * time.Minute)},
			"":                                 {Statuses: []string{}},
		} {
			require.Equal(t, want, strings.Join(f.listIDs(e, opts), " "), "%+v", opts)
		}

		page, err := e.List(f.ctx(), flow.ListOptions{Labels: customer("8")})
		require.NoError(t, err)
		described := f.describe(e, "failed")
		require.Len(t, page.Items, 1)
		require.Equal(t, described.Summary, page.Items[0].Summary)
		require.Equal(t, "out of stock", page.Items[0].Outcome)
		require.WithinDuration(t, described.StartedAt, page.Items[0].StartedAt, 0)
	})
}

func TestListHasScheduledRunsButNoSchedules(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		c := newCalendar(f, e)
		registerProcedure(e, "backup", func(*flow.Context) error { return nil }).
			Schedule("backup", func(last time.Time) time.Time { return last.Add(time.Hour) }, func(time.Time) int { return 0 })
		c.set(hourly)
		c.runFor(time.Hour)
		stored, err := e.Store().List(f.ctx(), mongostore.ListOptions{})
		require.NoError(t, err)
		require.Len(t, stored.Items, 4)

		ids := f.listIDs(e, flow.ListOptions{})
		require.Len(t, ids, 2)
		for _, id := range ids {
			require.Regexp(t, `^(backup|report/acme)@`, id)
		}
		require.Empty(t, f.listIDs(e, flow.ListOptions{Workflow: "schedule backup"}))

		_, err = f.client.Database(f.db).Collection("flow_executions").
			UpdateOne(f.ctx(), bson.M{"_id": "schedule backup"}, bson.M{"$unset": bson.M{"run": 1}}) // the field is absent in older runs
		require.NoError(t, err)
		require.Equal(t, ids, f.listIDs(e, flow.ListOptions{}))
	})
}

func TestListShowsADamagedRunOnlyUnderItsOwnLabels(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "w", func(*flow.Context) error { return nil })
		for _, id := range []string{"7", "8"} {
			_, err := w.Start(f.ctx(), id, 0, flow.StartOptions{Labels: map[string]string{"area": "eu", "customer": id}})
			require.NoError(t, err)
			_, err = f.client.Database(f.db).Collection("flow_executions").
				UpdateOne(f.ctx(), bson.M{"_id": id}, bson.M{"$set": bson.M{"version": "broken"}})
			require.NoError(t, err)
		}

		page, err := e.List(f.ctx(), flow.ListOptions{Labels: map[string]string{"area": "eu", "customer": "7"}})
		require.NoError(t, err)
		require.Len(t, page.Items, 1)
		require.Equal(t, "7", page.Items[0].ID)
		require.ErrorIs(t, page.Items[0].Err, mongostore.ErrDamaged)
	})
}

func TestListOfALargeCustomerExaminesOnlyItsOwnRuns(t *testing.T) {
	mongotest.SkipIfShort(t, "stores 5,000 runs")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		startOrders(f, e)
		f.cloneRuns(0, 2500, "failed") // customer 8
		f.cloneRuns(3000, 5500, "done")
		f.cloneRuns(6000, 6001, "waiting")

		page, err := e.List(f.ctx(), flow.ListOptions{Workflow: "order", Labels: customer("7")})
		require.NoError(t, err)
		require.Len(t, page.Items, 100)

		waiting := flow.ListOptions{Statuses: []string{"WAITING"}, Labels: customer("7")}
		page, err = e.List(f.ctx(), waiting)
		require.NoError(t, err)
		require.Len(t, page.Items, 1, "the page ends among the finished runs")
		require.Equal(t, []string{"waiting", "waiting-6000"}, f.listIDs(e, waiting))
	})
}

// requireNoSkippedIDInCursors lists the runs of the workflow "order". All other runs have "secret" in their IDs.
func requireNoSkippedIDInCursors(f *fixture, e *flow.Engine, want ...string) {
	f.t.Helper()
	opts := flow.ListOptions{Workflow: "order", Labels: customer("7"), Limit: 1}
	var ids []string
	for pages := 0; pages == 0 || opts.Cursor != ""; pages++ {
		require.Less(f.t, pages, 20)
		page, err := e.List(f.ctx(), opts)
		require.NoError(f.t, err)
		for part := range strings.SplitSeq(page.Next, ".") {
			text, err := base64.RawURLEncoding.DecodeString(part)
			require.NoError(f.t, err)
			require.NotContains(f.t, string(text), "secret")
		}
		for _, run := range page.Items {
			ids = append(ids, run.ID)
		}
		opts.Cursor = page.Next
	}
	require.Equal(f.t, want, ids)
}

// startAroundASecret starts the orders "a" and "z", and between them a run of another workflow.
func startAroundASecret(f *fixture, e *flow.Engine) {
	order := registerProcedure(e, "order", inOrder())
	audit := registerProcedure(e, "audit", inOrder())
	for id, w := range map[string]*flow.Workflow[int, int]{"a": order, "secret": audit, "z": order} {
		_, err := w.Start(f.ctx(), id, 0, flow.StartOptions{Labels: customer("7")})
		require.NoError(f.t, err)
	}
}

func TestListCursorHasNoIDOfASkippedRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		startAroundASecret(f, e)
		requireNoSkippedIDInCursors(f, e, "z", "a")
	})
}

func TestListCursorHasNoIDOfASkippedRunIfThePageIsCutShort(t *testing.T) {
	mongotest.SkipIfShort(t, "stores 5,000 runs")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		startAroundASecret(f, e)
		f.cloneRuns(0, 5000, "secret")
		f.cloneRuns(6000, 6001, "a")
		requireNoSkippedIDInCursors(f, e, "z", "a", "a-6000")

		runs := f.client.Database(f.db).Collection("flow_executions")
		_, err := runs.UpdateMany(f.ctx(), bson.M{}, bson.M{"$set": bson.M{"run.started_at": float64(f.clock.Now().Unix())}})
		require.NoError(t, err)
		requireNoSkippedIDInCursors(f, e, "z", "a-6000", "a")

		_, err = runs.UpdateMany(f.ctx(), bson.M{}, bson.M{"$unset": bson.M{"run": 1}}) // the field is absent in older runs
		require.NoError(t, err)
		requireNoSkippedIDInCursors(f, e, "z", "a-6000", "a")
	})
}

func TestListRejectsInvalidOptions(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "w", func(*flow.Context) error { return nil })
		start(f, w, "a", 0)
		start(f, w, "b", 0)
		first, err := e.List(f.ctx(), flow.ListOptions{Limit: 1})
		require.NoError(t, err)

		for field, cases := range map[string][]flow.ListOptions{
			"ListOptions.Limit":       {{Limit: -1}, {Limit: 1001}},
			"ListOptions.Workflow":    {{Workflow: "a\x00"}, {Workflow: strings.Repeat("w", 1025)}},
			"ListOptions.Statuses[1]": {{Statuses: []string{"DONE", "failed"}}},
			"ListOptions.Cursor": {
				{Cursor: "page 2"},
				{Cursor: first.Next, Workflow: "w"},
				{Cursor: first.Next, Statuses: []string{"DONE"}},
				{Cursor: first.Next, Labels: customer("7")},
			},
			"ListOptions.Labels": {{Labels: map[string]string{"": "x"}}},
		} {
			for _, opts := range cases {
				_, err := e.List(f.ctx(), opts)
				require.ErrorIs(t, err, mongostore.ErrInvalid, "%+v", opts)
				require.ErrorContains(t, err, field)
			}
		}
	})
}

func TestListNamesSetupInsteadOfUsingAnotherOrder(t *testing.T) {
	mongotest.SkipIfShort(t, "needs a database of its own")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e := f.engine(flow.Options{})
		require.Empty(t, f.listIDs(e, flow.ListOptions{}), "no run has been stored")
		w := registerProcedure(e, "w", func(*flow.Context) error { return nil })
		for i := range 2 {
			_, err := w.Start(f.ctx(), fmt.Sprint(i), 0, flow.StartOptions{Labels: customer("7")})
			require.NoError(t, err)
			f.clock.Advance(time.Second)
		}
		cases := []flow.ListOptions{{}, {Labels: customer("7")}}
		for _, opts := range cases {
			_, err := e.List(f.ctx(), opts)
			require.ErrorContains(t, err, "call Engine.Setup")
		}

		require.NoError(t, e.Setup(f.ctx()))
		for _, opts := range cases {
			require.Equal(t, []string{"1", "0"}, f.listIDs(e, opts))
		}
	})
}

func idsWithLabel(f *fixture, e *flow.Engine, key, value string) (ids []string) {
	f.t.Helper()
	page, err := e.Store().List(f.ctx(), mongostore.ListOptions{Labels: map[string]string{key: value}})
	require.NoError(f.t, err)
	for _, item := range page.Items {
		ids = append(ids, item.ID)
	}
	return ids
}

func numberedLabels(n int) map[string]string {
	labels := map[string]string{}
	for i := range n {
		labels[strconv.Itoa(i)] = "v"
	}
	return labels
}

func TestLabelsAreStoredAtStartAtSuspensionAndAtFinish(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerFunc(e, func(c *flow.Context) (int, error) {
			c.SetLabel("stage", "packing")
			_ = flow.Sleep(c, "pack", time.Hour)
			c.SetLabel("stage", "shipped")
			return 0, nil
		})
		labels := map[string]string{"customer": "ada", "stage": "new"}
		_, err := w.Start(t.Context(), "run", 0, flow.StartOptions{Labels: labels})
		require.NoError(t, err)
		_, err = w.Start(t.Context(), "run", 0, flow.StartOptions{Labels: map[string]string{"customer": "bob"}})
		require.NoError(t, err)
		require.Equal(t, []string{"run"}, idsWithLabel(f, e, "stage", "new"))

		f.drain(e)
		require.NoError(t, e.Signal(t.Context(), "run", "other", 1, ""))
		require.Equal(t, []string{"run"}, idsWithLabel(f, e, "stage", "packing"))
		require.Empty(t, idsWithLabel(f, e, "stage", "new"))

		f.clock.RunUntilIdle(t, e)
		require.Equal(t, map[string]string{"customer": "ada", "stage": "shipped"}, f.describe(e, "run").Summary.Labels())
		require.Equal(t, "new", labels["stage"], "the caller's map is not changed")
	})
}

func TestLabelsOfBranchesSurviveContinueAsNewAndTerminate(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, want := f.engine(flow.Options{}), numberedLabels(63)
		want[strings.Repeat("$.", 128)] = strings.Repeat("é", 512) // all three limits
		start(f, flow.Register(e, "job", func(c *flow.Context, keys []string) (int, error) {
			if len(keys) == 0 {
				return flow.WaitForSignal[int](c, "never", 0)
			}
			_ = flow.ForEach(c, keys, 8, func(c *flow.Context, _ int, key string) error { c.SetLabel(key, want[key]); return nil })
			return 0, flow.ContinueAsNew([]string{})
		}), "run", slices.Collect(maps.Keys(want)))
		f.drain(e)
		f.requireStatus(e, "run", "WAITING")
		require.NoError(t, e.Terminate(t.Context(), "run", ""))

		require.Equal(t, want, f.describe(e, "run").Summary.Labels())
	})
}

func TestBlockedReplayDoesNotSetLabelsBack(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			c.SetLabel("stage", "new")
			c.SetLabel("stage", "packing")
			return 0, flow.Sleep(c, "pack", time.Hour)
		})
		f.drain(e)
		f.clock.RunFor(t, time.Hour, deployFunc(f, func(c *flow.Context) (int, error) {
			c.SetLabel("stage", "new")
			panic("nil map")
		}))

		requireBlockedBy(f, e, "run", "nil map")
		require.Equal(t, []string{"run"}, idsWithLabel(f, e, "stage", "packing"))
	})
}

func TestLabelBeyondLimitsBlocksRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		set := func(labels map[string]string) func(*flow.Context) {
			return func(c *flow.Context) {
				for key, value := range labels {
					c.SetLabel(key, value)
				}
			}
		}
		requireEachBugBlocks(f, map[string]blockingBug{
			"empty key":  {"key must have 1 to 256 bytes", set(map[string]string{"": "v"})},
			"long key":   {"key must have 1 to 256 bytes", set(map[string]string{strings.Repeat("k", 257): "v"})},
			"long value": {"value must have 0 to 1024 bytes", set(map[string]string{"k": strings.Repeat("v", 1025)})},
			"NUL":        {"SetLabel", set(map[string]string{"k": "\x00"})},
			"too many":   {"at most 64 labels", set(numberedLabels(65))},
		})
	})
}
