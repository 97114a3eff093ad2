package main

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestStartCreatesOrReplacesARun(t *testing.T) {
	t.Parallel()
	s := newQueueWithRuns(t)
	s.requireShell(t, "start 'schedule sync' r -yes", exitUsage, "schedule")
	s.requireShell(t, "start order 'schedule sync' -yes", exitUsage, "schedule")
	s.requireRun(t, "start order r -label =x", exitUsage, "-label")
	s.requireRun(t, "start order r", exitDryRun, runquery.UncheckedJSONWarning, "no ticket", "no timeout")
	s.requireRun(t, `start order r "fail" -label a=1 -label b=2 -yes`, exitOK, "start: 1 of 1 run")
	s.requireRun(t, `start order r "ok" -rerun -yes`, exitProblemFound, "nothing is started", "only a finished run")
	s.drain(t)
	s.requireRun(t, `start order r "fail" -yes`, exitOK, "is FAILED, so nothing is started", "start: 0 of 0 runs")
	s.requireRun(t, "start other r -yes", exitProblemFound, "belongs to the workflow order")
	s.showRun(t, "FAILED", "a=1", "b=2")

	s.requireRun(t, "pause -flow r -yes", exitOK)
	s.requireRun(t, `start order r "ok" -rerun -yes`, exitOK, "replaces the finished run r", "is paused", "`mongostore resume -flow r`")
	s.requireRun(t, "resume r -yes", exitOK, "1 of 1 run")
	s.drain(t)
	require.EqualValues(t, 1, s.showRun(t, "WAITING", "restarted 1 time", "earlier steps", "add -period NUMBER")["restarts"])
	s.requireRun(t, "show -flow r -period 1", exitOK, "ended by Rerun, after it was FAILED")
}

func TestStartRefusesAnotherInput(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newQueueWithRuns(t)
	s.requireRun(t, `start order r "ok" -yes`, exitOK, "start: 1 of 1 run")
	s.requireRun(t, `start order r "ok" -yes`, exitOK, "nothing is started")
	before := s.describe(t, "r")
	s.requireRun(t, `start order r "fail" -yes`, exitProblemFound, "run r already exists with another input", "use another ID")
	require.Equal(t, before, s.describe(t, "r"))
}

func TestRerunWithAnUnknownOutcomeAdvisesACheck(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newQueueWithRuns(t, "fail")
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	proxy := mongotest.NewProxy(t, mongotest.Standalone(t).Addr(t))
	proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		collection, _ := m.Request.Lookup("update").StringValueOK()
		if collection == "flow_executions" {
			cancel()
			return mongotest.Cut
		}
		return mongotest.Pass
	})
	s.uri = proxy.URI()
	r := s.runWithContext(t, ctx, nil, "start", "order", "fail", `"ok"`, "-rerun", "-yes")
	require.Equal(t, exitServerError, r.code, r.err)
	require.Contains(t, r.err, "check with `mongostore show -flow fail`")
}
