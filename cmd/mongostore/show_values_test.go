package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestShowPrintsTheInputAndTheResultOfARun(t *testing.T) {
	t.Parallel()
	s := newFlowFixture(t, mongostore.Config{}, "")
	require.NoError(t, s.engine.Setup(t.Context()))
	s.start(t, "ok")
	require.NotContains(t, s.requireRun(t, "show ok", exitOK, "\ninput\n\"ok\"\n").out, "result\n")
	require.NoError(t, s.engine.Signal(t.Context(), "ok", "approval", map[string]string{"by": "ann"}, ""))
	s.drain(t)

	r := s.requireRun(t, "show ok", exitOK, "\nresult\n{\n  \"by\": \"ann\"\n}\n")

	require.NotContains(t, r.out, "generation")
	fields := s.requireRun(t, "show ok -json", exitOK).jsonLines(t)[0]
	require.Equal(t, "ok", fields["input"])
	require.Equal(t, map[string]any{"by": "ann"}, fields["result"])
	require.Contains(t, fields["state"], "generation")
}

func TestShowBoundsAndEscapesTheValuesOfARun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "creates many indexes")
	s := newFlowFixture(t, mongostore.Config{}, "")
	require.NoError(t, s.engine.Setup(t.Context()))
	w := flow.Register(s.engine, "large", func(*flow.Context, string) ([]int, error) { return make([]int, 1000), nil })
	_, err := w.Start(t.Context(), "r", "\u009b"+unprintable+strings.Repeat("x", 1<<20))
	require.NoError(t, err)
	s.drain(t)

	r := s.requireRun(t, "show r", exitOK, "xxx...", "962 more lines; use -json")

	require.Less(t, len(r.out), 5000)
	require.NotContains(t, r.out, "\u009b")
}

func TestShowAndStartKnowBothWorkflowsOfAMovedRun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "creates many indexes")
	s := newFlowFixture(t, mongostore.Config{}, "")
	require.NoError(t, s.engine.Setup(t.Context()))
	next := flow.Register(s.engine, "new", func(*flow.Context, string) (int, error) { return 1, nil })
	flow.Register(s.engine, "old", func(*flow.Context, int) (int, error) { return next.ContinueAsNew("moved") })
	s.requireRun(t, "start old r 7 -yes", exitOK)
	s.drain(t)

	s.requireRun(t, "start old r 7 -yes", exitOK, "nothing is started")
	s.requireRun(t, "start old r 8 -yes", exitProblemFound, "another input")
	s.requireRun(t, "start old r 8 -rerun -yes", exitOK)

	s.requireRun(t, "show r", exitOK, "definition  old", "ended by Rerun, after it was DONE, in workflow new")
}
