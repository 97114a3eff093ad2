package main

import (
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

// requireNoRepairIsOffered returns the page of a damaged run.
func (s *flowFixture) requireNoRepairIsOffered(t *testing.T, id string) string {
	t.Helper()
	shown := s.requireRun(t, "show -flow -- "+id, exitProblemFound, "docs/runbook.md#a-document-is-damaged")
	require.NotContains(t, shown.err, "mongostore repair")
	s.requireRun(t, "repair -flow -yes -- "+id, exitProblemFound, "cannot be repaired")
	pages := monitor.New(s.engine.Store(), monitor.Options{Authorize: monitortest.Administer})
	body := getPage(t, pages, "execution&id="+url.QueryEscape(id)).Body.String()
	require.Contains(t, body, "cannot be repaired")
	require.NotContains(t, body, `value="repair"`)
	return body
}

func TestRunWithADamagedCheckpointIsTerminatedAndDeleted(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	const id = "—yes"
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, id)
	damaged, err := s.coll("flow_checkpoints").UpdateMany(t.Context(), bson.M{}, bson.M{"$set": bson.M{"kind": 5}})
	require.NoError(t, err)
	require.Positive(t, damaged.ModifiedCount)
	s.requireNoRepairIsOffered(t, id)
	pages, page := monitor.New(s.engine.Store(), monitor.Options{Authorize: monitortest.View}), "execution&id="+url.QueryEscape(id)
	require.Contains(t, s.pasteFromPage(t, pages, page, "delete").out, "-- '"+id+"'`")
	r := s.pasteFromPage(t, pages, page, "terminate", "-yes")
	require.Zero(t, r.code, r.out)
	require.NotContains(t, getPage(t, pages, page).Body.String(), "mongostore terminate")
	require.Contains(t, s.pasteFromPage(t, pages, page, "delete").out, "with -yes before --")
	r = s.pasteFromPage(t, pages, page, "delete", "-yes")
	require.Zero(t, r.code, r.out)
}

func TestRunWhoseStateDoesNotDecodeIsDeleted(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "waits", "fail", "null", "number")
	pages := monitor.New(s.engine.Store(), monitor.Options{Authorize: monitortest.View})
	snapshots := map[string]any{
		"waits": `{"status":"WAITING","calls":7}`, "fail": `{"status":"FAILED","calls":7}`, "null": "null", "number": 5,
	}
	for id, snapshot := range snapshots {
		s.overwrite(t, "flow_executions", id, "data", snapshot)
		s.requireNoRepairIsOffered(t, id)
		s.requireRun(t, "repair -flow -yes "+id, exitProblemFound, "`mongostore delete -flow "+id+"`")
		r := s.pasteFromPage(t, pages, "execution&id="+id, "delete", "-yes")
		require.Zero(t, r.code, r.out)
		s.requireRun(t, "show -flow "+id, exitNotFound)
	}
}

func TestRepairReportsOnlyAStateThatDoesNotDecode(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "twice")
	s.overwrite(t, "flow_executions", "twice", "data", `{"status":"WAITING","calls":7}`)
	s.overwrite(t, "flow_executions", "twice", "outbox", "lost")
	s.requireRun(t, "repair -flow -yes twice", exitProblemFound, "repaired", "outbox", "cannot be repaired")

	require.NoError(t, s.engine.Store().AppendTrace(t.Context(), "traced", map[string]string{"note": "before the run"}))
	s.requireRun(t, "repair -flow -yes traced", exitOK, "needs no repair")
	s.overwrite(t, "flow_executions", "traced", "trace", "lost")
	s.requireRun(t, "repair -flow -yes traced", exitOK, "repaired")
}

func TestDamagedStreamIsNoReasonToDeleteARun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.emits = true
	s.start(t, "ok")
	chunks := bson.M{"items": bson.M{"$exists": true}}
	damaged, err := s.coll("flow_checkpoints").UpdateMany(t.Context(), chunks, bson.M{"$set": bson.M{"items": 5}})
	require.NoError(t, err)
	require.Positive(t, damaged.ModifiedCount)
	require.NotContains(t, s.requireNoRepairIsOffered(t, "ok"), "mongostore delete")
	require.NotContains(t, s.run(t, "repair", "-flow", "-yes", "ok").err, "mongostore delete")
}

func TestRepairSaysIfItCannotCheckARun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "ok")
	id := strings.Repeat("x", 1025) // the store accepts it, but Describe fails
	commit(t, s.engine.Store(), order{Header: mongostore.Header{ID: id}}, mongostore.Changes{})
	s.requireRun(t, "repair -flow -yes "+id, exitOK, "cannot check the checkpoints")
}

func TestRepairAllReportsRunsThatDoNotDecode(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "bad-checkpoint")
	_, err := s.coll("flow_checkpoints").UpdateMany(t.Context(), bson.M{}, bson.M{"$set": bson.M{"kind": 5}})
	require.NoError(t, err)
	s.start(t, "bad-state", "bad-type", "healthy")
	require.NoError(t, s.engine.Store().AppendTrace(t.Context(), "traced", map[string]string{"note": "before the run"}))
	s.overwrite(t, "flow_executions", "bad-state", "data", `{"status":"WAITING","calls":7}`)
	s.overwrite(t, "flow_executions", "bad-type", "data", 5)
	s.requireRun(t, "repair -flow -all -yes", exitProblemFound, "3 runs are damaged", "bad-checkpoint", "bad-state", "bad-type")
}
