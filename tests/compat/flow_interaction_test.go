package compat

import (
	"cmp"
	"context"
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// Release 3 has no delays, deadlines, attached children, Select, reruns or streams. These tests check that it loses no run
// that uses them, and record what it does differently. The workflows "race" and "talk" exist only in the current code.

var refund = wf.Step("refund")

// testFlowInteractions uses one database for all cases, because its setup is slow. Each finishes its runs.
func testFlowInteractions(t *testing.T, f *fleet) {
	race := registerRace(f)
	testReleaseSignalsSelect(f, race)
	testReleaseStopsParents(f, race)
	for _, test := range []func(*fleet){
		testReleaseKeepsDelay, testReleaseCancelsDelayedRuns, testReleaseExecutesTimedRuns, testReleaseExecutesReruns,
		testReleaseCancelsRunWithUnreadSignal,
	} {
		test(f)
	}
	f.drain("new")
	requireOnlyScheduleIsPending(t, f.current.App)
	requireEffectsOnce(t, f.current.App)
	testReleaseSharesFailingRuns(f)
	testReleaseCleansUpBesideStreams(f)
}

func (f *fleet) advance(d time.Duration) { f.setClocks(f.now.Add(d)) }

func (f *fleet) sendByOld(verb, id string) { f.do("old", wf.Command{Verb: verb, Run: id}) }

func (f *fleet) startWith(id string, opts flow.StartOptions, calls ...wf.Call) {
	require.NoError(f.t, f.current.StartWith(f.t.Context(), id, wf.NewScript(calls...).WithUndo(refund), opts))
}

func (f *fleet) requireStatus(id, want string) {
	f.t.Helper()
	require.Equal(f.t, want, f.inspect(id).Summary.Status, id)
}

func (f *fleet) inspect(id string) *mongostore.Inspection {
	f.t.Helper()
	run, err := f.current.Engines[""].Store().Inspect(f.t.Context(), id)
	require.NoError(f.t, err, id)
	return run
}

// requireKept requires that change keeps the given members of a run's snapshot. A path leads through objects, and through the
// first element of an array.
func (f *fleet) requireKept(id string, paths [][]string, change func()) {
	f.t.Helper()
	read := func() (values []any) {
		var snapshot any
		require.NoError(f.t, json.Unmarshal(f.inspect(id).Data, &snapshot))
		for _, path := range paths {
			value := snapshot
			for _, name := range path {
				if array, ok := value.([]any); ok {
					value = array[0]
				}
				object, _ := value.(map[string]any)
				value = object[name]
			}
			require.NotNil(f.t, value, "%s has no %q", id, path)
			values = append(values, value)
		}
		return values
	}
	before, version := read(), f.inspect(id).Summary.Version
	change()
	require.Greater(f.t, f.inspect(id).Summary.Version, version)
	require.Equal(f.t, before, read(), id)
}

// registerRace registers a workflow that races the signal "go" against an attached child, and then reads the signal "note".
func registerRace(f *fleet) *flow.Workflow[int, string] {
	return flow.Register(f.current.Engines[""], "race", func(c *flow.Context, _ int) (string, error) {
		flow.Version(c, 1)
		if err := flow.Do(c, "greet", func(ctx context.Context) error { return flow.Emit(ctx, "hello") }); err != nil {
			return "", err
		}
		kid, err := flow.StartChild(c, f.current.Scripts(), c.RunID()+"/kid", wf.NewScript(awaitGo).WithUndo(refund))
		if err != nil {
			return "", err
		}
		if _, err := flow.Select(c, "first", 0, flow.OnSignal[string]("go"), kid); err != nil {
			return "", err
		}
		sent, err := flow.WaitForSignal[string](c, "go", 0)
		note, noteErr := flow.WaitForSignal[string](c, "note", 0)
		return sent + " " + note, cmp.Or(err, noteErr)
	})
}

var (
	membersOfRace = [][]string{
		{"timeout"}, {"deadline"}, {"child_queues"}, {"signals_before"}, {"stream"},
		{"calls", "select first: signal go", "select"}, {"signals", "starts"},
	}
	membersOfKid = [][]string{{"parent", "attached"}, {"parent", "deadline"}}
)

func (f *fleet) startRace(race *flow.Workflow[int, string], id string) {
	_, err := race.SignalWithStart(f.t.Context(), id, 0, "note", "early", "", flow.StartOptions{Timeout: time.Hour})
	require.NoError(f.t, err)
	f.drain("new")
	f.requireState(id, "WAITING child "+id+"/kid, select first, select first: signal go")
}

func testReleaseSignalsSelect(f *fleet, race *flow.Workflow[int, string]) {
	f.startRace(race, "selecting")
	f.sendByOld("describe", "selecting")
	for id, members := range map[string][][]string{"selecting": membersOfRace, "selecting/kid": membersOfKid} {
		f.requireKept(id, members, func() { f.do("old", wf.Command{Verb: "signal", Run: id, Name: "other", Payload: "x"}) })
		f.requireStatus(id, "WAITING")
	}
	f.requireKept("selecting", membersOfRace, func() { f.signal("old", "selecting") })
	f.requireStatus("selecting", "RUNNING")
	f.requireKept("selecting", membersOfRace, func() { f.drain("old") })
	f.requireState("selecting", "RETRYING blocked")

	f.advance(10 * time.Second)
	f.drain("new")
	f.requireStatus("selecting", "DONE")
	result, err := race.Handle("selecting").Result(f.t.Context())
	require.NoError(f.t, err)
	require.Equal(f.t, "now early", result)
	f.requireState("selecting/kid", "CANCELLED refund")
}

func testReleaseStopsParents(f *fleet, race *flow.Workflow[int, string]) {
	f.startRace(race, "cancelled")
	f.requireKept("cancelled", membersOfRace, func() { f.sendByOld("cancel", "cancelled") })
	f.requireState("cancelled/kid", "WAITING "+atGo)
	f.drain("new")
	f.requireState("cancelled/kid", "CANCELLED refund")
	f.requireStatus("cancelled", "CANCELLED")

	f.startRace(race, "terminated")
	f.sendByOld("terminate", "terminated")
	f.drain("new")
	f.requireState("terminated/kid", "WAITING "+atGo) // only its parent's deadline cancels it
	f.advance(time.Hour)
	f.drain("new")
	f.requireState("terminated/kid", "CANCELLED timed out")

	f.startRace(race, "terminated-by-new")
	f.do("new", wf.Command{Verb: "terminate", Run: "terminated-by-new"})
	f.requireKept("terminated-by-new/kid", membersOfKid, func() { f.drain("old") })
	f.requireState("terminated-by-new/kid", "CANCELLED refund")
	require.Empty(f.t, f.inspect("terminated-by-new").Outbox, "the release drops the event that cancels the children")
}

func testReleaseKeepsDelay(f *fleet) {
	f.startWith("delayed", flow.StartOptions{At: f.now.Add(time.Hour), Timeout: time.Hour}, charge, awaitGo, nap, ship)
	f.requireKept("delayed", [][]string{{"start_at"}, {"timeout"}, {"deadline"}}, func() {
		f.signal("old", "delayed")
		f.sendByOld("resume", "delayed")
		f.drain("old")
	})
	f.requireState("delayed", "WAITING start")
	f.advance(time.Hour)
	f.drain("old")
	f.requireAttempts("delayed charge", "old")
	f.advance(wf.Moment)
	f.drain("new")
	f.requireState("delayed", "DONE charge now ship")
}

// testReleaseCancelsDelayedRuns lets each version take the activation that the release's Cancel has caused.
func testReleaseCancelsDelayedRuns(f *fleet) {
	for process, end := range map[string]string{"old": "CANCELLED charge refund", "new": "CANCELLED flow"} {
		id := "delayed-" + process
		f.startWith(id, flow.StartOptions{At: f.now.Add(time.Hour)}, charge, awaitGo)
		f.sendByOld("cancel", id)
		f.drain(process)
		f.requireState(id, end)
	}
}

// testReleaseExecutesTimedRuns shows that the release suspends a run without the timer of its deadline. The deadline then applies
// only when a current engine next executes the run.
func testReleaseExecutesTimedRuns(f *fleet) {
	ids := []string{"timed-by-new", "timed-by-old"}
	for i, id := range ids {
		f.startWith(id, flow.StartOptions{Timeout: time.Hour}, charge, wf.Signal("never", 2*time.Hour), ship)
		f.drain(version(i + 1))
	}
	f.advance(time.Hour)
	f.requireKept("timed-by-new", [][]string{{"timeout"}, {"deadline"}}, func() { f.drain("old") })
	f.drain("new")
	for _, id := range ids {
		f.requireState(id, "WAITING signal never#1")
	}
	f.advance(time.Hour)
	f.drain("new")
	for _, id := range ids {
		f.requireState(id, "CANCELLED timed out")
		f.requireAttempts(id+" refund", "new")
	}
}

// testReleaseExecutesReruns shows that the release finishes a run in spite of an unread signal from SignalWithStart. The next
// run with the ID gets that signal.
func testReleaseExecutesReruns(f *fleet) {
	send := func(payload string, calls ...wf.Call) {
		_, err := f.current.Scripts().SignalWithStart(f.t.Context(), "entity", wf.NewScript(calls...), "go", payload, payload)
		require.NoError(f.t, err)
	}
	f.startWith("entity", flow.StartOptions{}, charge)
	f.drain("new")
	f.startWith("entity", flow.StartOptions{Rerun: true}, ship)
	f.drain("old")
	f.requireState("entity", "DONE ship")

	send("first", awaitGo, bill)
	send("second")
	f.drain("old")
	f.requireState("entity", "DONE first bill")
	send("third", awaitGo, awaitGo)
	f.drain("old")
	f.requireState("entity", "DONE second third")
}

// testReleaseCancelsRunWithUnreadSignal checks that an earlier signal from SignalWithStart does not start the run over, although
// the release's Cancel cannot waive it.
func testReleaseCancelsRunWithUnreadSignal(f *fleet) {
	require.NoError(f.t, f.current.Start(f.t.Context(), "", "unwaived", wf.NewScript(awaitGo).WithUndo(refund)))
	f.drain("new")
	_, err := f.current.Scripts().SignalWithStart(f.t.Context(), "unwaived", wf.Script{}, "other", "x", "")
	require.NoError(f.t, err)
	f.sendByOld("cancel", "unwaived")
	f.drain("new")
	f.requireState("unwaived", "CANCELLED refund")
}

func (f *fleet) countChunks(id string) int64 {
	filter := bson.M{"_id.run": id, "_id.name": bson.M{"$type": "number"}}
	n, err := f.client.Database(f.database).Collection("flow_checkpoints").CountDocuments(f.t.Context(), filter)
	require.NoError(f.t, err)
	return n
}

// testReleaseCleansUpBesideStreams has a stream whose generation is current, and one whose generation has ended. The release's
// cleanup takes the latter for an orphan.
func testReleaseCleansUpBesideStreams(f *fleet) {
	engine := f.current.Engines[""]
	talk := flow.Register(engine, "talk", func(c *flow.Context, rounds int) (int, error) {
		if err := flow.Do(c, "say", func(ctx context.Context) error { return flow.Emit(ctx, rounds) }); err != nil || rounds == 0 {
			return 0, err
		}
		if rounds > 1 {
			return 0, flow.ContinueAsNew(rounds - 1)
		}
		_, err := flow.WaitForSignal[string](c, "go", 0)
		return 0, cmp.Or(err, flow.ContinueAsNew(0))
	})
	for id, rounds := range map[string]int{"purged": 0, "deleted": 0, "current": 1, "continued": 2} {
		_, err := talk.Start(f.t.Context(), id, rounds)
		require.NoError(f.t, err)
	}
	f.drain("new")
	f.sendByOld("delete", "deleted")
	f.advance(31 * 24 * time.Hour)
	f.drain("old")
	_, err := engine.Describe(f.t.Context(), "purged")
	require.ErrorIs(f.t, err, mongostore.ErrNotFound)
	for id, chunks := range map[string]int64{"purged": 1, "deleted": 1, "current": 1, "continued": 2} {
		require.Equal(f.t, chunks, f.countChunks(id), id)
	}

	f.sendByOld("describe", "current")
	f.signal("old", "current")
	f.signal("old", "continued")
	f.advance(8 * 24 * time.Hour) // until the next full scan
	f.drain("new")
	require.Zero(f.t, f.countChunks("purged")+f.countChunks("deleted"))
	for id, position := range map[string]int64{"current": 2, "continued": 3} {
		f.requireStatus(id, "DONE")
		run, err := engine.Describe(f.t.Context(), id)
		require.NoError(f.t, err)
		require.Equal(f.t, position, run.Items[len(run.Items)-1].Position, id)
	}
}
