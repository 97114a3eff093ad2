package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/internal/storage/shardkey"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestInspectRuns(t *testing.T) {
	t.Parallel()
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "ok", "retry", "fail", "panic")
	require.NoError(t, s.engine.Signal(t.Context(), "ok", "other", nil, ""))
	_, err := s.engine.Drain(t.Context()) // the first signal of a name wakes the run
	require.NoError(t, err)
	s.requireRun(t, "list -flow -status WAITING", exitOK, "WAITING  order       ok\n")
	s.requireRun(t, "stats -flow", exitOK, "2  runs with a failing step", "see mongostore stuck -flow")
	s.requireRun(t, "stats -flow -json", exitOK, `"retrying":2`)
	s.requireRun(t, "stuck -flow", exitOK, "panic  blocked, 1 attempt",
		"retry  retrying at 'step charge', 1 attempt in 0s, retry in 1h\n    503\\x1b")
	s.requireRun(t, "stuck -flow -json -limit 1", exitOK, `{"id":"panic","kind":"run","execution":"panic","target":"blocked"`, "truncated")
	s.requireRun(t, "show -flow ok", exitOK, "why         waiting for signal approval#1\n", "step charge  result after 0s\n    \"receipt\"\n",
		"signal approval#1  waiting for 0s, deadline in 2d\n", "1 unread signal\n")
	s.requireRun(t, "show -flow retry", exitOK, "a step is failing", "step charge  1 attempt in 0s, retry in 1h\n    503")
	s.requireRun(t, "show -flow fail", exitOK, "`mongostore resume -flow`", "step charge  error after 0s\n    declined")
	s.requireRun(t, "show -flow panic", exitOK, "blocked by a bug", "nil map")

	at := func(d time.Duration) string { return s.now().Add(d).UTC().Format(time.RFC3339) }
	s.requireRun(t, "show -flow -json ok", exitOK, fmt.Sprintf(`"checkpoints":[{"name":"step charge","kind":"result","attempts":1,"at":%[1]q,"seconds":0,"value":"receipt"}],`+
		`"pending_calls":[{"name":"signal approval#1","attempts":0,"since":%[1]q,"until":%q}],"unread_signals":1,`, at(0), at(48*time.Hour)))
	s.clock.Advance(2 * time.Hour)
	s.requireRun(t, "show -flow retry", exitOK, "check that an engine runs this queue", "retry due now")
}

func TestShowPrintsLatestCheckpoints(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFlowFixture(t, mongostore.Config{}, "")
	loop := flow.Register(s.engine, "loop", func(c *flow.Context, n int) (_ int, err error) {
		for i := 0; i < n && err == nil; i++ {
			err = flow.Do(c, fmt.Sprint(i, unprintable), func(context.Context) error { return nil })
		}
		return 0, err
	})
	_, err := loop.Start(t.Context(), "r", 22)
	require.NoError(t, err)
	s.drain(t)
	r := s.requireRun(t, "show -flow r", exitOK, "... 2 earlier; use -json to show all\n", `step 2\033`, `step 21\033`)
	require.NotContains(t, r.out, `step 1\033`)
	require.Len(t, s.requireRun(t, "show -flow -json r", exitOK).jsonLines(t)[0]["checkpoints"], 22)
}

// taggedCodec stands for a codec that the command does not have.
type taggedCodec struct{}

func (taggedCodec) Marshal(v any) ([]byte, error) {
	text, err := json.Marshal(v)
	return append([]byte{0}, text...), err
}

func (taggedCodec) Unmarshal(data []byte, v any) error { return json.Unmarshal(data[1:], v) }

func TestRunsNeedNoCodec(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFlowFixture(t, mongostore.Config{Codec: taggedCodec{}}, "")
	s.start(t, "r")
	s.requireRun(t, "show -flow -json r", exitOK, `"name":"step charge"`, `"seconds":0}`)
	s.requireRun(t, "signal r approval true -yes", exitOK)
	s.drain(t)
	s.requireRun(t, "show -flow r", exitOK, "DONE", "\n    true\n")
}

func TestQueueIsSelectedOrSuggested(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "slow")
	s.start(t, "r")
	s.useAnotherStore(t)
	for _, line := range []string{"show r", "show -flow r", "cancel r"} {
		s.requireRun(t, line, exitNotFound, "does not exist: use -queue slow for the workflow run")
	}
	for _, line := range []string{"show absent", "show -flow absent", "cancel absent", "doctor -queue other"} {
		r := s.run(t, strings.Fields(line)...)
		require.NotEqual(t, exitOK, r.code, line)
		require.Contains(t, strings.Join(strings.Fields(r.out+r.err), " "), "try -db "+s.db.Name()+" -queue slow", line)
	}
	store := s.setUpStore(t, mongostore.Config{})
	commit(t, store, order{Header: mongostore.Header{ID: "o-1"}}, mongostore.Changes{})
	unnamed, err := flow.New(store, flow.Options{})
	require.NoError(t, err)
	require.NoError(t, unnamed.Setup(t.Context()))
	for _, line := range []string{"show r", "show -flow r", "cancel r"} {
		s.requireRun(t, line, exitNotFound, " r not found: use -queue slow for the workflow run")
	}
	s.requireRun(t, "-queue slow show r", exitOK, "WAITING")
	s.requireRun(t, "show absent", exitNotFound, "execution absent not found: run `mongostore list` to")
	require.Regexp(t, `(?s)"check":"queue-work","queue":"",.*"check":"queue-work","queue":"slow"`, s.run(t, "doctor", "-json").out)

	s.queueVariable = "slow"
	s.requireRun(t, "show -flow r", exitOK, "WAITING")
	s.requireRun(t, "cancel r", exitDryRun)
	s.requireRun(t, "show -queue= absent", exitNotFound, "`MONGOSTORE_QUEUE= mongostore list -flow`")
	require.NotContains(t, s.requireRun(t, "show -json o-1", exitOK).out, "checkpoints", "the variable alone selects no queue")
}

func TestParseCheckpointsName(t *testing.T) {
	t.Parallel()
	for name, want := range map[string][]any{
		"flow_checkpoints": {"", "", true}, "app_flow_a1_checkpoints": {"app_", "a1", true}, "flow_flow_checkpoints": {"", "flow", true},
		"checkpoints": {"", "", false}, "flow_a_b_checkpoints": {"", "", false}, "flow_executions": {"", "", false},
	} {
		prefix, queue, ok := parseCheckpointsName(name)
		require.Equal(t, want, []any{prefix, queue, ok}, name)
	}
}

// doctorFindings returns the findings of doctor that are not ok, by level. The fixture's clock is not real time, so
// the check of the clocks is left out.
func (s *flowFixture) doctorFindings(t *testing.T) map[any]string {
	t.Helper()
	found := map[any]string{}
	for _, f := range s.run(t, "doctor", "-json", "-queue", "slow").jsonLines(t) {
		if f["level"] != "ok" && f["check"] != "clocks" {
			found[f["level"]] += fmt.Sprintf("%s: %s\n", f["what"], f["do"])
		}
	}
	return found
}

func TestDoctorOnQueue(t *testing.T) {
	t.Parallel()
	s := newFlowFixture(t, mongostore.Config{}, "slow")
	s.start(t, "ok")
	require.Empty(t, s.doctorFindings(t))

	s.start(t, "retry")
	const note = "1 run is retrying, but not counted as failing: run `mongostore stuck -queue slow` to see the errors\n"
	require.Equal(t, map[any]string{"note": note}, s.doctorFindings(t))

	earlier, err := flow.New(s.setUpStore(t, mongostore.Config{Clock: mongostoretest.NewClock(time.Now().Add(-time.Hour))}), flow.Options{Queue: "slow"})
	require.NoError(t, err)
	_, err = flow.Register[string, any](earlier, "order", nil).Start(t.Context(), "late", "")
	require.NoError(t, err)
	require.Contains(t, s.doctorFindings(t)["bad"], "is not being processed: check that some process calls Engine.Run for this queue")

	leases, err := s.engine.Store().Claim(t.Context(), mongostore.ClaimOptions{LeaseFor: time.Hour})
	require.NoError(t, err)
	require.Len(t, leases, 1)
	s.requireRun(t, "show -queue slow late", exitOK, "being executed by an engine")
	runs := s.coll("flow_slow_executions")
	_, err = runs.UpdateByID(t.Context(), "late", document.MarkLongRunning(nil, document.Seconds(s.now().Add(-time.Hour)), false))
	require.NoError(t, err)
	s.requireRun(t, "show -queue slow late", exitOK, "a step is still running after 1h")
	require.NoError(t, runs.Indexes().DropOne(t.Context(), "status_id"))
	found := s.doctorFindings(t)
	require.Regexp(t, `^.*is missing index status_id.*mongostore setup -queue slow -yes.*\n.*1 run has been executing for longer than flow.Options.StuckAfter.*stuck -queue slow.*StepOptions.Timeout.*\n$`, found["bad"])
}

func TestDoctorChecksShardKeyOfCheckpoints(t *testing.T) {
	t.Parallel()
	for level, c := range map[severity]struct {
		key  shardkey.Key
		want string
	}{
		severityOK:   {shardkey.Hashed("_id.run"), `shop.flow_checkpoints is sharded by {_id.run: "hashed"}`},
		severityNote: {nil, "single shard: flow_checkpoints: run `mongostore setup -flow -shard -yes`"},
		severityBad:  {shardkey.Hashed("_id"), "until then, Setup fails"},
	} {
		keys := map[string]shardkey.Key{"flow_executions": shardkey.Hashed("_id"), "flow_checkpoints": c.key}
		a := &app{processEnvironment: processEnvironment{getenv: func(string) string { return "" }}, dbName: "shop"}
		a.selectStore(true)
		x := &checkup{app: a, cluster: &shardkey.Cluster{Keys: keys}}
		require.NoError(t, checkShardKeys(t.Context(), x))
		require.Len(t, x.findings, 2)
		require.Equal(t, level, x.findings[1].Level)
		require.Contains(t, x.findings[1].Problem+": "+x.findings[1].Fix, c.want)
	}
}

func TestEmptyResultNamesTheCommandForAQueue(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newQueueWithRuns(t, "retry", "-a b")
	s.useAnotherStore(t)
	requireHints := func(codeOfListings int) {
		for line, code := range map[string]int{
			"list -begins '-a ' -status WAITING -status DONE -ids": codeOfListings, "-json stuck -limit 1": codeOfListings,
			"show -json -- '-a b'": exitNotFound,
		} {
			r := s.requireShell(t, line, code)
			require.Empty(t, r.out)
			require.Equal(t, s.requireShell(t, "-flow "+line, exitOK).out, s.paste(t, r.err).out)
		}
		require.NotContains(t, s.requireRun(t, "list -status DONE", codeOfListings).err, "not included")
		require.NotContains(t, s.requireRun(t, "show absent", exitNotFound).err, "not included")
	}
	requireHints(exitNotFound)
	store := s.setUpStore(t, mongostore.Config{})
	requireHints(exitOK)
	commit(t, store, order{Header: mongostore.Header{ID: "o-1"}}, mongostore.Changes{})
	require.Empty(t, s.requireRun(t, "list", exitOK).err)
}

func TestShowDescribesAPostponedStepAsARetry(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant of TestInspectRuns")
	s := newFlowFixture(t, mongostore.Config{}, "")
	book := func(context.Context) error { return runner.Postpone(time.Minute, errors.New("WriteConflict")) }
	w := flow.Register(s.engine, "booking", func(c *flow.Context, _ int) (int, error) { return 0, flow.Do(c, "book", book) })
	_, err := w.Start(t.Context(), "r", 0)
	require.NoError(t, err)
	s.drain(t)
	s.requireRun(t, "show -flow r", exitOK, "step book  postponed for 0s, retry in 1m\n    WriteConflict")
}
