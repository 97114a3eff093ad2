package main

import (
	"context"
	"errors"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// requireShell is requireRun for a line with the quotes of a shell.
func (s *fixture) requireShell(t *testing.T, line string, code int, want ...string) runResult {
	t.Helper()
	words := strings.Split(runInShell(t, "sh", "C", `printf '%s\0' `+line), "\x00")
	r := s.run(t, words[:len(words)-1]...)
	require.Equal(t, code, r.code, "%s\n%s%s", line, r.out, r.err)
	for _, text := range want {
		require.Contains(t, r.out+r.err, text, line)
	}
	return r
}

func newQueueWithRuns(t *testing.T, inputs ...string) *flowFixture {
	t.Helper()
	s := newFlowFixture(t, mongostore.Config{}, "")
	require.NoError(t, s.engine.Setup(t.Context()))
	s.start(t, inputs...)
	return s
}

func TestRewindAndResolveReplaceAWrongResult(t *testing.T) {
	t.Parallel()
	s := newQueueWithRuns(t)
	s.startWorkflow(t, "r", func(c *flow.Context) error {
		tax, _ := flow.Step(c, "tax", func(context.Context) (int, error) { return 999, nil })
		_ = flow.Do(c, "pay", func(context.Context) error { return nil }, flow.StepOptions{IgnoreCancel: true})
		if tax != -190 {
			return errors.New("wrong tax")
		}
		return nil
	})
	s.requireRun(t, "resume r", exitDryRun) // it would keep the wrong result
	s.requireShell(t, "rewind r 'step tax' -yes", exitProblemFound, "is not paused", "`mongostore pause -flow r`")
	s.requireRun(t, "pause -flow r -yes", exitOK)
	s.requireShell(t, "rewind absent 'step tax'", exitNotFound)
	s.requireRun(t, "rewind r tax", exitUsage, "must name a checkpoint")
	s.requireShell(t, "resolve r 'step tax' 1", exitProblemFound, "rewind it")
	s.requireShell(t, "rewind r 'step tax'", exitDryRun, "  'step tax'\n  'step pay'  IgnoreCancel\n", "idempotency key")
	r := s.requireShell(t, "rewind r 'step tax' -json", exitDryRun, `{"name":"step pay","marks":["IgnoreCancel"]}`)
	require.Len(t, r.jsonLines(t), 1)
	require.Len(t, s.describe(t, "r").Checkpoints, 2)

	for _, line := range []string{"rewind -yes r 'step tax'", "resolve -yes r 'step tax' -- -190"} {
		require.Contains(t, s.requireShell(t, line, exitOK, "1 of 1 run").out, "`mongostore resume -flow r`")
		s.requireShell(t, line, exitOK, "0 of 1 run", "already had this repair")
	}
	s.requireShell(t, "resolve r 'step tax' 1 -yes", exitProblemFound, "already has an outcome")
	require.Equal(t, "step tax", s.showRun(t, "rewound to 'step tax' at ", "resolved by an operator\n    -190")["rewound_to"])
	s.requireRun(t, "resume -flow r -yes", exitOK)
	s.drain(t)
	require.Equal(t, "DONE", s.describe(t, "r").Summary.Status)
}

func TestResolveStoresAnError(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newQueueWithRuns(t, "retry")
	s.requireRun(t, "pause -flow retry -yes", exitOK)
	for _, outcome := range []string{"null -error no", "-error ''", "''"} {
		s.requireShell(t, "resolve retry 'step charge' -yes "+outcome, exitUsage)
	}
	s.requireShell(t, "resolve retry 'step charge' -yes", exitUsage, "if the step returns nothing, pass null")
	s.requireShell(t, "resolve retry 'step charge' -yes -error disputed", exitOK, "has failed")
	s.requireRun(t, "resume retry -yes", exitOK)
	s.drain(t)
	require.Contains(t, s.describe(t, "retry").Summary.Outcome, "disputed")
}

func TestResolveStoresACodeThatShowPrints(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for flags, text := range map[string]string{"-code declined": "declined", "-code declined -error stolen": "stolen: declined"} {
		s := newQueueWithRuns(t, "retry")
		s.requireRun(t, "pause -flow retry -yes", exitOK)
		s.requireShell(t, "resolve retry 'step charge' -yes -code ''", exitUsage, "-code must not be empty")
		s.requireShell(t, "resolve retry 'step charge' -yes -code "+strings.Repeat("x", 257), exitUsage, "Code", "256 bytes")
		s.requireShell(t, "resolve retry 'step charge' -yes "+flags, exitOK, "has failed with the code declined")
		s.requireRun(t, "resume retry -yes", exitOK)
		s.drain(t)
		s.requireShell(t, "show -flow retry", exitOK, `FAILED [flow code "declined"] flow: step`, `[flow code "declined"] `+text)
	}
}

func TestRefusedRewindPrintsItsPreview(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newQueueWithRuns(t)
	book := flow.RegisterAction(s.engine, "book", func(context.Context, int) (int, error) { return 7, nil },
		func(context.Context, int, int) error { return nil })
	s.startWorkflow(t, "r", func(c *flow.Context) error {
		flow.Now(c, "begun")
		_, _ = book.Do(c, "car", 1)
		_, err := flow.WaitForSignal[bool](c, "go", 0)
		return err
	})
	s.requireRun(t, "pause -flow r -yes", exitOK)
	const line = "rewind r 'now begun' -yes"
	s.requireShell(t, line, exitProblemFound, "'step car'  action\n", "-except NAME")
	require.Len(t, s.requireShell(t, line+" -json", exitProblemFound, `"done":0,"preview":{"sections":[{`).jsonLines(t), 1)
	s.requireShell(t, line+" -except 'step car' -except 'signal go#1'", exitOK, "  'signal go#1'\n  'step car'\n", "1 of 1 run")
}

func TestRewindRefusesARunThatHasChangedSinceThePreview(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newQueueWithRuns(t, "r")
	s.requireRun(t, "pause -flow r -yes", exitOK)
	s.onLog = func(text string) {
		if strings.HasSuffix(text, "will be rewound to 'step charge'\n") {
			require.NoError(t, s.engine.Cancel(t.Context(), "r"))
		}
	}
	s.requireShell(t, "rewind r 'step charge' -yes", exitProblemFound, "has changed since the preview", "0 of 1 run")
}

func TestRefusalForTooManySignalsKeepsItsAdvice(t *testing.T) {
	t.Parallel()
	err := skipIfRefused(errors.Join(flow.ErrTooManySignals, errors.New("rewind to a later checkpoint")), "")
	require.ErrorContains(t, (&app{}).skipIfRunRejects("r", err), "rewind to a later checkpoint")
}

func TestRewindAcceptsTheNamesThatShowPrints(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newQueueWithRuns(t)
	names := []string{controlText, "it's", "two  spaces ", strings.Repeat("long", 50)}
	s.startWorkflow(t, "r", func(c *flow.Context) error {
		for _, name := range names {
			_ = flow.Do(c, name, func(context.Context) error { return nil })
		}
		return nil
	})
	s.requireRun(t, "pause -flow r -yes", exitOK)
	s.terminalColumns = 80
	shown := regexp.MustCompile(`Z  (.*)  result`).FindAllStringSubmatch(s.requireRun(t, "show -flow r", exitOK).out, -1)
	require.Len(t, shown, len(names))
	for _, match := range shown {
		name := match[1]
		if strings.HasPrefix(name, "step ") {
			name = "'" + name + "'"
		}
		s.requireShell(t, "rewind r "+name, exitDryRun, "\n  "+name+"\n")
	}
}

func TestShowMarksARecovery(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newQueueWithRuns(t, "r")
	require.NotRegexp(t, "recovered|resolved|rewound|restarted", s.requireRun(t, "show -flow r", exitOK).out)
	_, err := s.db.Collection("flow_checkpoints").UpdateMany(t.Context(), bson.M{}, bson.M{"$set": bson.M{"recovered": true}})
	require.NoError(t, err)
	s.requireRun(t, "show -flow r", exitOK, "recovered from a crash")
	s.requireRun(t, "show -flow -json r", exitOK, `"recovered":true`)
}
