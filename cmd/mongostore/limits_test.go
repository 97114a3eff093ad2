package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestLimitsRejectsInvalidCommandLines(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", 257)
	for line, want := range map[string]string{
		"limits a b":                        "too many arguments for limits: to change a limit",
		"limits -outbox":                    "limits cannot be used with -outbox",
		"limits ''":                         "NAME must be 1 to 256 bytes",
		"limits repair " + long:             "NAME must be 1 to 256 bytes",
		"limits -db set repair":             "limits repair requires NAME",
		"limits -flow set -stop":            "limits set requires NAME; see `mongostore help limits set`",
		"limits set l":                      "requires -concurrency, -rate, -per, -stop or -reset",
		"limits set l acme -stop":           "use -key KEY",
		"limits set l -key '' -stop":        "-key must not be empty",
		"limits set l -stop -key " + long:   "-key must be at most 256 bytes",
		"limits set l -concurrency 0":       "to admit nothing, use -stop",
		"limits set l -concurrency -1":      "to admit nothing, use -stop",
		"limits set l -concurrency 10001":   "at most 10000",
		"limits set l -rate 10/s":           "-rate must be a whole number",
		"limits set l -rate 1 -rate 2":      "-rate was given twice",
		"limits set l -rate 1 -per 60":      "-per needs a unit",
		"limits set l -per 0":               "-per must be longer than 0",
		"limits set l -stop -concurrency 1": "-stop cannot be used with -concurrency",
		"limits set l -reset -rate 1":       "-reset cannot be used with",
		"limits set l -stop false":          "-stop takes no separate value",
		"limits l -concurrency 1":           "which is a flag of limits set",
		"setup -limits":                     "-limits requires -flow",
	} {
		r := (&fixture{}).run(t, splitLine(line)...)
		require.Equal(t, runResult{exitUsage, "", r.err}, r, line)
		require.Contains(t, r.err, want, line)
	}
	(&fixture{}).requireRun(t, "help limits set", exitOK, "mongostore limits set NAME", "-concurrency N", "dry run")
}

func TestLimitsShowsQuotasAndTheirUse(t *testing.T) {
	t.Parallel()
	s := newLimitsFixture(t)
	s.requireRun(t, "limits", exitOK, "the queue has no limits")
	since := s.clock.Now()
	s.backlog(t)
	require.NoError(t, s.engine.SetQuota(t.Context(), "imports", "cold"+unprintable, &flow.Quota{Concurrency: -1}))
	require.NoError(t, s.engine.SetQuota(t.Context(), "imports", "", &flow.Quota{Concurrency: 3, Rate: 50, Per: time.Hour}))
	s.now = func() time.Time { return since.Add(61 * time.Minute) }
	require.Equal(t, `imports
  total     concurrency 3, rate 50 per 1 hour (overridden)
  declared  concurrency 2, rate 100 per 1 hour
  per key   concurrency 1
  holders   2
  starts    2
  waiting   2, the oldest for 1h 1m
  why       the quota of key acme has no free slot

  HOLDERS  STARTS  WAITING  OLDEST  OVERRIDE        KEY
  1        -       2        1h 1m   -               acme
  1        -       0        -       -               bolt
  0        -       0        -       admits nothing  "$(printf 'cold\033]0;x\007')"

  KEY   RUN THAT HOLDS A SLOT
  acme  a1
  bolt  b1
`, s.requireRun(t, "limits -flow imports", exitOK).out)
	s.requireRun(t, "limits", exitOK, shellQuoteID(awkwardLimit)+"\n  total     concurrency 1\n", "\n\nimports\n")
	require.Len(t, s.requireRun(t, "limits -json", exitOK).jsonLines(t), 2)
	s.requireRun(t, "limits imports -json", exitOK, fmt.Sprintf(`{"name":"imports","quota":{"concurrency":3,"rate":50,"per_seconds":3600},`+
		`"overridden":true,"holders":2,"starts":2,"waiting":2,"waiting_since":%q,`, since.UTC().Format(time.RFC3339)),
		`"declared":{"total":{"concurrency":2,"rate":100,"per_seconds":3600},"per_key":{"concurrency":1,"rate":0,"per_seconds":0}}`,
		`"keys":[{"key":"acme","quota":{"concurrency":1,"rate":0,"per_seconds":0},"holders":1,"starts":0,"waiting":2,`)
	s.requireRun(t, "limits improts", exitNotFound, "limit improts not found (did you mean imports?)")
	s.requireRun(t, "limits -- set", exitNotFound, "limit set not found")
	require.Equal(t, "mongostore limits -- set", (&app{commands: subcommands}).commandForLimit("limits", "set"))
}

func TestLimitsSaysWhatItLeavesOut(t *testing.T) {
	t.Parallel()
	r := &limits.Report{Name: "l", Declared: &limits.Quotas{}, IsCapped: true, Overrides: map[string]limits.Quota{"k8": {}}}
	r.Waiting = limits.MaxCountedRuns
	for i := range 9 {
		r.Keys = append(r.Keys, limits.KeyUse{Key: fmt.Sprint("k", i)})
	}
	var out strings.Builder
	a := &app{processEnvironment: processEnvironment{stdout: &out, now: time.Now}}
	require.NoError(t, a.printLimits([]*limits.Report{r}, nil, maxKeysOfEachLimit))
	require.Regexp(t, `(?s)more than 10000.*capped.* k4\n[^\n]*unlimited +k8\n  \.\.\. 3 more keys; use -json`, out.String())
	require.True(t, newLimitRow(r, nil).Capped)
}

func TestLimitsSetKeepsTheOtherPartsOfAQuota(t *testing.T) {
	t.Parallel()
	s := newLimitsFixture(t)
	s.backlog(t)
	s.requireRefusal(t, "limits set other -stop", exitNotFound, "limit other not found")
	s.requireRefusal(t, "limits set imports -key acme -rate 5", exitUsage, "-rate requires -per")
	s.requireRefusal(t, "limits set imports -key acme -per 1m", exitUsage, "-per requires -rate")
	s.requireRefusal(t, "limits set imports -rate unlimited -per 1m", exitUsage, "-per requires -rate")
	s.requireRun(t, "limits set imports -concurrency 5 -json", exitDryRun, "was: concurrency 2, rate 100 per 1 hour\n",
		`{"action":"limits set","found":1,"done":0,"old":{"concurrency":2,"rate":100,"per_seconds":3600},"new":{"concurrency":5,"rate":100,`)
	s.requireRun(t, "limits set imports -reset -yes", exitOK, "has no override", "nothing to set")
	require.Len(t, s.requireRun(t, "limits -json", exitOK).jsonLines(t), 2)

	for _, c := range []struct {
		flags, text string
		want        flow.Quota
	}{
		{"-concurrency 5", "concurrency 5, rate 100 per 1 hour", flow.Quota{Concurrency: 5, Rate: 100, Per: time.Hour}},
		{"-rate 7", "concurrency 5, rate 7 per 1 hour", flow.Quota{Concurrency: 5, Rate: 7, Per: time.Hour}},
		{"-per 1d", "concurrency 5, rate 7 per 1 day", flow.Quota{Concurrency: 5, Rate: 7, Per: 24 * time.Hour}},
		{"-stop", "admits nothing, rate 7 per 1 day", flow.Quota{Concurrency: -1, Rate: 7, Per: 24 * time.Hour}},
		{"-concurrency unlimited -rate unlimited", "unlimited", flow.Quota{}},
		{"-reset", "concurrency 2, rate 100 per 1 hour", testLimits["imports"].Total},
	} {
		s.requireRun(t, "limits set imports -yes "+c.flags, exitOK, "becomes: "+c.text+"\n", "limits set: 1 of 1 quota")
		s.requireRun(t, "limits set imports -yes -json "+c.flags, exitOK, `"found":0,"done":0`)
		stats, err := s.engine.LimitStats(t.Context())
		require.NoError(t, err)
		require.Equal(t, c.want, stats[1].Limit.Total, c.flags)
	}
}

func TestLimitsNamesTheQuotasThatKeepTicketsWaiting(t *testing.T) {
	t.Parallel()
	both := limits.Quota{Concurrency: 2, Rate: 3, Per: time.Hour}
	for want, u := range map[string]limits.Use{
		"is stopped":           {Quota: limits.Quota{Concurrency: -1}},
		"has no free slot":     {Quota: both, Holders: 2, Starts: 2},
		"has reached its rate": {Quota: both, Holders: 1, Starts: 3},
		"has no free slot and has reached its rate": {Quota: both, Holders: 3, Starts: 3},
	} {
		idle := limits.KeyUse{Key: "idle", Use: u}
		u.Waiting = 1
		r := &limits.Report{Declared: &limits.Quotas{}, Use: u, Keys: []limits.KeyUse{idle, {Key: "k", Use: u}}}
		require.Equal(t, []string{"the total quota " + want, "the quota of key k " + want}, explainWaiting(r))
		r.Keys = slices.Repeat(r.Keys, maxKeysOfEachLimit+2)
		require.Equal(t, []string{"... and 2 more keys"}, explainWaiting(r)[1+maxKeysOfEachLimit:])
		r.Quota, r.Keys = limits.Quota{}, nil
		require.Equal(t, []string{"no quota is stopped, full or at its rate"}, explainWaiting(r))
	}
}

func TestLimitsSetDoesNotCountTheOverrideOfTheTotal(t *testing.T) {
	t.Parallel()
	r := &limits.Report{Name: "l", Declared: &limits.Quotas{}, Overrides: map[string]limits.Quota{}}
	for i := range limits.MaxOverrides {
		r.Overrides[fmt.Sprint(i)] = limits.Quota{}
	}
	a := &app{processEnvironment: processEnvironment{stdout: io.Discard, stderr: io.Discard}}
	a.line.cmd = findSubcommand("limits set")
	preview := func(key string) error { return a.changeQuota(t.Context(), nil, r, key, &limits.Quota{Concurrency: 1}) }
	require.ErrorContains(t, preview("new"), "already has 1000 overrides")
	require.ErrorContains(t, preview(""), "nothing was changed")
	delete(r.Overrides, "0")
	r.Overrides[""] = limits.Quota{}
	require.ErrorContains(t, preview("new"), "nothing was changed")
}

func TestLimitsStopSaysHowToRestoreAnOverride(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	s.drain(t)
	require.NotContains(t, s.requireRun(t, "limits set imports -stop", exitDryRun, "that have a slot continue").err, "restore")
	for key, q := range map[string]flow.Quota{
		"": {Concurrency: 7}, "-a b": {Rate: 5, Per: 90 * time.Minute}, "fast": {Concurrency: 1, Rate: 1, Per: 1500 * time.Nanosecond},
	} {
		require.NoError(t, s.engine.SetQuota(t.Context(), "imports", key, &q))
		before, args := s.requireRun(t, "limits imports -json", exitOK).out, []string{"limits", "set", "imports", "-stop", "-yes"}
		if key != "" {
			args = append(args, "-key", key)
		}
		s.paste(t, s.run(t, args...).err)
		require.Equal(t, before, s.requireRun(t, "limits imports -json", exitOK).out)
	}
}

func TestListDoesNotSplitTheNamesOfPendingCalls(t *testing.T) {
	t.Parallel()
	for path, want := range map[string]string{
		"limit imports Acme, Inc": "WAITING (limit imports Acme, Inc)", "signal a, limit b#1": "WAITING",
	} {
		a := &app{processEnvironment: processEnvironment{now: time.Now}}
		a.selectStore(true)
		require.Equal(t, want, executionRow{Status: "WAITING", ActivePath: path}.tableCells(a)[1])
	}
}

func TestStoresNamedLimitsHoldNoLimits(t *testing.T) {
	t.Parallel()
	for prefix, want := range map[string]bool{
		"flow__limits_": true, "app_flow_limits__limits_": true, "rate_limits_": false, "flow_limits_": false, "flow_a_limits_": false,
	} {
		require.Equal(t, want, isLimitsPrefix(prefix), prefix)
	}
}

func TestLimitsSetAsksForAPass(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	s.backlog(t)
	s.requireRun(t, "limits set imports -concurrency 9 -yes", exitOK)
	s.requireAdmitted(t, "a2", false)
	nudged := func() int64 {
		n, err := s.coll(limitsCollection).CountDocuments(t.Context(), bson.M{"_id": "imports", "timers.nudge": bson.M{"$exists": true}})
		require.NoError(t, err)
		return n
	}
	require.Zero(t, nudged())
	s.requireRun(t, "limits set imports -key acme -concurrency 2 -yes", exitOK, "key acme in limit imports was: concurrency 1\n")
	require.EqualValues(t, 1, nudged())
	s.requireAdmitted(t, "a2", true)
	s.requireAdmitted(t, "a3", false)
}

func TestLimitsRepair(t *testing.T) {
	t.Parallel()
	s := newLimitsFixture(t)
	s.backlog(t)
	s.requireRefusal(t, "limits repair other", exitNotFound, "limit other not found")
	s.requireRun(t, "limits repair imports -yes -json", exitOK, "needs no repair", `{"action":"limits repair","found":1,"done":0}`)

	s.overwrite(t, limitsCollection, "imports", "data", "{")
	r := s.requireRun(t, "limits", exitProblemFound, "admits nothing (damaged)\n  waiting   2,", "limit imports is damaged")
	require.NotContains(t, r.err, "`mongostore repair")
	require.NotContains(t, s.requireRun(t, "limits imports -json", exitProblemFound, `"damage":`).out, "quota")
	s.requireRefusal(t, "limits set imports -stop", exitProblemFound, "limits repair -yes -flow imports")
	s.requireRun(t, "limits repair imports", exitDryRun, "is damaged")
	repaired := s.paste(t, s.doctorReport(t, "-flow", exitProblemFound)["limits bad"])
	require.Contains(t, repaired.err, "repaired data; added 2 holders")
	require.Contains(t, repaired.err, "has lost its declared quotas")

	s.requireRun(t, "limits imports", exitOK, "admits nothing (not declared)", "Options.Limits")
	s.requireRefusal(t, "limits set imports -stop", exitProblemFound, "has lost its declared quotas")
	require.Contains(t, s.doctorReport(t, "-flow", exitProblemFound)["limits bad"], "has lost its declared quotas")
	s.requireAdmitted(t, "a2", false)
	s.requireRun(t, "limits imports", exitOK, "total     concurrency 2", "holders   2")
	require.Regexp(t, "^[^\n]*have waited[^\n]*\n?$", s.doctorReport(t, "-flow", exitProblemFound)["limits bad"], "only the backlog remains")
}

func TestRepairReturnsARunToItsLimit(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	s.enqueue(t, "imports", "acme", "repaired")
	s.enqueue(t, "imports", "bolt", "restored")
	snapshot := string(s.inspect(t, "restored").Data)
	s.overwrite(t, "flow_executions", "repaired", "version", "one")
	s.overwrite(t, "flow_executions", "restored", "data", "{")
	s.drain(t)
	s.requireRun(t, "limits imports", exitOK, "holders   0", "waiting   0")

	s.overwrite(t, "flow_executions", "restored", "data", snapshot)
	s.requireRun(t, "repair -flow repaired restored -yes", exitOK, "version, tickets", "run restored: repaired tickets")
	s.requireRun(t, "repair -flow repaired restored -yes", exitOK, "repair: 0 of 2 runs")
	s.clock.Advance(time.Second) // the damaged runs have failed once, and are in backoff
	s.requireAdmitted(t, "repaired", true)
	s.requireAdmitted(t, "restored", true)

	s.overwrite(t, "flow_executions", "restored", "tickets", bson.M{}) // as if the pass of another limit had found it damaged
	s.drain(t)
	s.requireRun(t, "limits imports", exitOK, "holders   1")
	require.Contains(t, s.paste(t, s.requireRun(t, "repair -flow restored -yes", exitOK).err).err, "added 1 holder")
}

func TestQueuedRunNamesItsLimit(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	s.backlog(t)
	s.doLimitedStep(t, "step", func(context.Context) error { return nil })
	s.enqueue(t, awkwardLimit, unprintable, "x1", "x2")
	s.drain(t)
	const wait = "it waits for a slot of limit imports; see `mongostore limits -flow imports`"
	for _, id := range []string{"a2", "step"} {
		s.requireRun(t, "show -flow "+id, exitOK, "why         waiting for limit imports acme\n", "\n    see mongostore limits -flow imports\n")
		s.requireNoChange(t, "retry -flow "+id, wait)
		s.requireNoChange(t, "resume -flow "+id, wait)
		s.requireRefusal(t, "delete -flow "+id, exitProblemFound, wait, "first use `mongostore cancel")
		s.requireRun(t, "cancel "+id, exitDryRun, wait)
	}
	require.NotContains(t, s.requireRun(t, "show -flow a1", exitOK).out, "mongostore limits")
	s.requireRun(t, "show -flow x2", exitOK, "see mongostore limits -flow -- "+shellQuoteID(awkwardLimit))
	require.Contains(t, s.paste(t, s.requireRun(t, "retry -flow x2", exitOK).err).out, "waiting   1,")
	r := s.requireRun(t, "list -flow", exitOK, "see `mongostore limits -flow`")
	require.Regexp(t, `WAITING +order +a1\n.*WAITING \(limit imports acme\) +order +a2\n`, r.out)
	require.Empty(t, s.requireRun(t, "stuck -flow", exitOK, "nothing is stuck", "see `mongostore limits -flow`").out)
	s.requireRun(t, "stats -flow", exitOK, " 0  runs with a failing step", " 0  due", "see `mongostore limits -flow`")
	require.Empty(t, s.requireRun(t, "stats -flow -json", exitOK).err)
	s.requireNoChange(t, "retry -flow -all", "")

	s.requireRun(t, "cancel step", exitDryRun, "would be asked to stop, and may undo")
	s.requireRun(t, "cancel a1 a2", exitDryRun, "at once if still queued, or else be asked to stop")
	require.NotContains(t, s.requireRun(t, "cancel a2 -yes", exitOK, "will be cancelled at once").err, "undo")
	require.Equal(t, "CANCELLED", s.describe(t, "a2").Summary.Status)
	s.requireRun(t, "delete -flow a2 -yes", exitOK)
	s.requireRun(t, "terminate a1 -yes", exitOK)
	s.requireAdmitted(t, "a3", true)
	s.requireRun(t, "delete -flow a1 -yes", exitOK)
}

func TestRetryThatWaitsForASlotHasNoBackoff(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	s.now = s.clock.Now
	s.doLimitedStep(t, "step", func(context.Context) error { return errors.New("503") })
	s.drain(t)
	s.requireRun(t, "stuck -flow", exitOK, "step  retrying at")
	s.requireRun(t, "limits set imports -stop -yes", exitOK)
	s.requireRun(t, "retry -flow step -yes", exitOK, "retry: 1 of 1 run")
	s.drain(t)
	s.requireRun(t, "stuck -flow", exitOK, "waiting to retry")
	s.requireNoChange(t, "retry -flow step", "it waits for a slot")
	s.requireNoChange(t, "resume -flow step", "it waits for a slot")
	s.requireNoChange(t, "retry -flow -all", "already due")
	s.requireRun(t, "show -flow step", exitOK, "why         waiting for limit imports acme\n")
}

func TestDeleteKeepsARunWhoseStepHoldsASlot(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	var results []runResult
	s.now = s.clock.Now
	s.doLimitedStep(t, "step", func(context.Context) error {
		for _, line := range []string{"terminate step -yes", "delete -flow step", "delete -flow step -yes"} {
			results = append(results, s.runWithContext(t, t.Context(), nil, strings.Fields(line)...))
		}
		return nil
	})
	s.clock.Advance(2 * time.Hour) // the lease must not expire in real time
	s.drain(t)
	require.Len(t, results, 3)
	for _, r := range results[1:] {
		require.Equal(t, exitProblemFound, r.code, r.err)
		require.Contains(t, r.err, "keeps a slot of a limit until its running steps have returned or their lease has expired")
	}
}

func TestSetupOfLimits(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	s.requireChange(t, "setup -prefix app_ -queue slow -limits", 1, "app_flow_slow__limits_executions does not exist yet")
	r := s.requireRun(t, "setup -prefix app_ -queue slow -limits", exitDryRun)
	require.Equal(t, 2, strings.Count(r.err, "already has the required indexes"), r.err)
	require.NoError(t, s.coll("app_flow_slow_executions").Indexes().DropOne(t.Context(), "tickets_others"), "-limits created it")

	for line, code := range map[string]int{
		"stats": exitNotFound, "stats -flow": exitNotFound, "monitor -listen 0": exitNotFound, "doctor": exitProblemFound,
		"doctor -prefix app_": exitOK, "doctor -prefix app_ -queue slow": exitOK, "after-restore": exitNotFound,
		"after-restore -prefix app_": exitDryRun, "stuck -prefix app_ -queue slow": exitOK, "show -prefix app_ -queue slow x": exitNotFound,
	} {
		r := s.requireRun(t, line, code)
		require.NotRegexp(t, `\blimits\b|__limits_(executions|counters|bell|\b)`, r.out+r.err, line)
	}
}

func TestLimitNamesItsIdleHolders(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newLimitsFixture(t)
	s.backlog(t)
	s.requireRun(t, "pause -flow -yes a1", exitOK)
	require.Empty(t, s.requireRun(t, "limits imports -json", exitOK).err)
	s.paste(t, s.requireRun(t, "limits imports", exitOK, "1 paused run (a1) holds a slot").err)
	require.Empty(t, s.requireRun(t, "limits imports", exitOK).err)
}
