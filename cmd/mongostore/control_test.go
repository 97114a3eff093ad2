package main

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestChangesOfRunsNeedConfirmation(t *testing.T) {
	t.Parallel()
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "retry")
	before := s.describe(t, "retry").Summary.Version
	for _, line := range []string{"signal retry approval", "cancel retry", "terminate retry", "resume retry"} {
		action := strings.Fields(line)[0]
		s.requireRun(t, line, exitDryRun, "1 run in database "+s.db.Name()+" would ", "run again with -yes")
		s.requireRun(t, line+" -json", exitDryRun, fmt.Sprintf(`{"action":%q,"found":1,"done":0}`, action))
		s.requireRun(t, strings.Replace(line, "retry", "absent", 1)+" -flow -yes", exitNotFound, "run absent not found: run `mongostore list -flow`")
	}
	require.Equal(t, before, s.describe(t, "retry").Summary.Version)
}

func TestSignal(t *testing.T) {
	t.Parallel()
	s := newFlowFixture(t, mongostore.Config{Prefix: "app_"}, "slow")
	s.start(t, "a", "b")
	const flags = " -prefix app_ -queue slow -yes"
	s.requireRun(t, `signal a approval {"by":"$ann"} -key k`+flags, exitOK, "signal: 1 of 1 run\n")
	s.requireRun(t, "signal a approval -key k -json"+flags, exitOK, "already had a signal with the key k", `"found":0,"done":0`)
	require.Equal(t, 1, s.describe(t, "a").UnreadSignals)
	s.requireRun(t, "signal b -verbatim "+unprintable+flags, exitOK, "run b is waiting for the signal approval, not for ")
	r := s.requireRun(t, "signal b approval -json"+flags, exitOK, `{"action":"signal","found":1,"done":1}`)
	require.NotContains(t, r.err, "is waiting for")
	s.drain(t)
	for id, want := range map[string]any{"a": map[string]any{"by": "$ann"}, "b": nil} {
		require.Equal(t, "DONE", s.describe(t, id).Summary.Status)
		got, err := s.order.Handle(id).Result(t.Context())
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
	s.requireRun(t, "signal a approval -key k"+flags, exitOK)
	s.requireRun(t, "signal a approval -key other -prefix app_ -queue slow", exitProblemFound, "run a has finished as DONE")
	s.requireRun(t, "signal a approval"+flags, exitProblemFound, "run a has finished as DONE")

	s.start(t, "full")
	require.NoError(t, s.engine.Signal(t.Context(), "full", "other", strings.Repeat("x", 1<<20-2), ""))
	s.requireRun(t, "signal full other"+flags, exitProblemFound, "too many unread signals", "signal: 0 of 1 run")
}

func TestCancelAndTerminate(t *testing.T) {
	t.Parallel()
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "a", "b")
	s.requireRun(t, "cancel a -yes", exitOK, "cancel: 1 of 1 run\n")
	s.requireRun(t, "terminate b -reason duplicate -yes", exitOK, "terminate: 1 of 1 run\n")
	s.drain(t)
	require.Equal(t, "CANCELLED", s.describe(t, "a").Summary.Status)
	s.requireRun(t, "show -flow b", exitOK, "FAILED duplicate")
	for _, line := range []string{"cancel a", "terminate a -yes", "resume a"} {
		s.requireRun(t, line, exitProblemFound, "run a has finished as CANCELLED")
	}
	for _, line := range []string{"resume b", "resume b -yes"} {
		s.requireRun(t, line, exitProblemFound, "to begin it again, see `mongostore help redo`")
	}
	require.NotContains(t, s.requireRun(t, "show -flow b", exitOK).out, "resume")

	s.requireRun(t, "purge -flow -older 1h -yes", exitOK, "nothing to purge")
	s.clock.Advance(2 * time.Hour)
	s.requireRun(t, "purge -flow -older 1h -yes", exitOK, "purge: 2 of 2 finished runs")
	s.requireRun(t, "list -flow", exitOK, "no run matches")
	checkpoints, err := s.coll("flow_checkpoints").CountDocuments(t.Context(), bson.M{})
	require.NoError(t, err)
	require.Zero(t, checkpoints)
}

func TestResume(t *testing.T) {
	t.Parallel()
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "retry", "fail", "healthy")
	_, err := s.order.Start(t.Context(), "dead", "")
	require.NoError(t, err)
	stored, err := s.engine.Store().Inspect(t.Context(), "dead")
	require.NoError(t, err)
	s.requireRun(t, "bury -flow -yes -cause crashes "+stored.Outbox[0].EntryID(), exitOK)
	s.requireRun(t, "dead -flow", exitOK, "outbox:dead:", "crashes")
	s.requireRun(t, "show -flow dead", exitOK, "dead-lettered; fix the cause, then resume")
	s.requireRun(t, "requeue -flow -cause other", exitNotFound, "`mongostore dead -flow`")

	s.isFixed.Store(true)
	s.requireRun(t, "resume healthy -yes", exitOK, "nothing to resume")
	for _, id := range []string{"retry", "fail", "dead"} {
		s.requireRun(t, "resume -yes "+id, exitOK, "resume: 1 of 1 run\n")
		s.drain(t)
		require.Equal(t, "signal approval#1", s.describe(t, id).Summary.ActivePath, id)
	}
}

func TestResumeRetriesAFailedChild(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	batch := flow.Register(s.engine, "batch", func(c *flow.Context, _ int) (any, error) { return flow.RunChild(c, s.order, "child", "fail") })
	_, err := batch.Start(t.Context(), "parent", 0)
	require.NoError(t, err)
	s.drain(t)
	s.requireRun(t, "show -flow child", exitOK, "if the parent ended with that error")

	s.requireRun(t, "resume -yes child", exitOK, "resume: 1 of 1 run\n")
	s.drain(t)
	s.isFixed.Store(true)
	s.requireRun(t, "resume -yes parent", exitOK, "resume: 1 of 1 run\n")
	s.drain(t)

	require.Equal(t, "retry-child 2 child", s.describe(t, "parent").Summary.ActivePath)
	require.Equal(t, "signal approval#1", s.describe(t, "child").Summary.ActivePath)
}

func TestShowListsSignalsThatDoNotDecode(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	survey := flow.Register(s.engine, "survey", func(c *flow.Context, _ int) (int, error) { return flow.WaitForSignal[int](c, "stars", 0) })
	_, err := survey.Start(t.Context(), "r", 0)
	require.NoError(t, err)
	s.requireRun(t, "signal r stars true -yes", exitOK)
	s.drain(t)

	s.requireRun(t, "show -flow r", exitOK, "stars  unread\n    cannot be decoded into int")
	s.requireRun(t, "show -flow -json r", exitOK, `"rejected_signals"`, `"dropped"`)
}

func TestDamagedRunIsReported(t *testing.T) {
	t.Parallel()
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "a", "b")
	_, err := s.coll("flow_checkpoints").UpdateOne(t.Context(), bson.M{"_id.run": "a"}, bson.M{"$set": bson.M{"kind": "odd"}})
	require.NoError(t, err)
	s.requireRun(t, "show -flow a", exitProblemFound, "WAITING", "unknown kind")
	_, err = s.coll("flow_executions").UpdateByID(t.Context(), "b", bson.M{"$set": bson.M{"data": "{"}})
	require.NoError(t, err)
	s.requireRun(t, "cancel b -yes", exitProblemFound, "damaged")
	s.requireChange(t, "delete -flow b", 1, "run b is damaged")
}

func TestChangesOfRunsTakeManyIDs(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for line, status := range map[string]string{"cancel -": "CANCELLED", "terminate -": "FAILED", "signal - approval true": "DONE"} {
		t.Run(line, func(t *testing.T) {
			t.Parallel()
			s := newFlowFixture(t, mongostore.Config{}, "")
			ids := []string{"a", "it's b", "-"}
			s.start(t, ids...)
			s.stdin = "\n"
			s.requireRefusal(t, line, exitNotFound, "standard input has no IDs")
			s.stdin = "a\nabsent\n"
			s.requireRefusal(t, line, exitNotFound, "run absent not found")

			s.stdin = s.run(t, "list", "-flow", "-ids").out + "a\n"
			s.requireChange(t, line, len(ids), "3 runs in database")
			s.drain(t)
			for _, id := range ids {
				require.Equal(t, status, s.describe(t, id).Summary.Status)
			}

			s.start(t, "late")
			s.stdin = "a\nlate\n"
			s.requireRun(t, line, exitDryRun, "run a has finished as "+status, "1 run in database")
			s.requireRun(t, line+" -yes -json", exitProblemFound, "run a has finished as "+status, `"found":1,"done":1`)
			s.drain(t)
			s.stdin = s.run(t, "list", "-flow", "-ids").out
			s.requireChange(t, "delete -flow -", len(ids)+1)
		})
	}
}

func TestResumeRejectsAFinishedRunWithADamagedStatus(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "creates the collections of a queue")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "a")
	require.NoError(t, s.engine.Signal(t.Context(), "a", "approval", true, ""))
	s.drain(t)
	_, err := s.coll("flow_executions").UpdateByID(t.Context(), "a", bson.M{"$set": bson.M{"status": "DONF"}})
	require.NoError(t, err)

	s.requireRun(t, "resume a -yes", exitProblemFound, "run a has finished")
}

func TestRunIDsAsArguments(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "a", "b", "-", "full")
	s.requireRun(t, "signal a - -verbatim -yes", exitOK, "signal: 1 of 1 run\n")
	s.requireRun(t, "signal -yes -- - other", exitOK, "signal: 1 of 1 run\n")
	s.requireRefusal(t, "cancel outbox:a:1", exitNotFound, "not found")

	require.NoError(t, s.engine.Signal(t.Context(), "full", "other", strings.Repeat("x", 1<<20-2), ""))
	s.stdin = "full\na\n"
	s.requireRun(t, "signal - other -key k -yes", exitProblemFound, "run full has too many unread signals", "signal: 1 of 2 runs")
	s.stdin = "a\nb\n"
	s.requireRun(t, "signal - other -key k -yes", exitOK, "run a has already had a signal", "signal: 1 of 1 run\n")

	s.requireChange(t, "cancel a b a", 2)
	_, err := s.coll("flow_executions").UpdateByID(t.Context(), "full", bson.M{"$set": bson.M{"data": "{"}})
	require.NoError(t, err)
	s.requireRun(t, "terminate full a b -yes", exitProblemFound, "damaged", "terminate: 2 of ")
}

func TestRepeatedCancelIsNoChange(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "a", "b")
	s.requireRun(t, "cancel a -yes", exitOK, "1 of 1")
	s.requireRun(t, "cancel a -yes -json", exitOK, `"done":0`, "run a has already been asked to stop")
	s.requireRun(t, "cancel a", exitDryRun, "run a has already been asked to stop")
	s.requireRun(t, "cancel a b -yes", exitOK, "1 of 2")
}
