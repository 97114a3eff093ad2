package main

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestRemediesRejectInvalidCommandLines(t *testing.T) {
	t.Parallel()
	s := &fixture{}
	for line, want := range map[string]string{
		"discard": "exactly one of", "discard a -all": "exactly one of", "retry": "exactly one of", "retry a -cause b": "exactly one of",
		"repair": "exactly one of", "repair a -all": "exactly one of", "interrupt": "requires ID", "pause": "requires ID", "delete": "requires ID",
		"pause a -outbox": "because", "resume a -outbox": "because", "delete a -outbox": "because", "repair a -outbox": "because", "after-restore -outbox": "because",
		"setup -split-at m": "requires -shard", "setup -shard -flow -split-at m": "always hashed", "setup -shard -split-at=": "empty",
		"setup -by-definition -outbox": "no such index", "stats -ids": "require -running",
	} {
		s.requireRun(t, line+" -yes", exitUsage, want)
	}
	tooMany := "setup -shard"
	for i := range 1001 {
		tooMany += fmt.Sprint(" -split-at ", i)
	}
	s.requireRun(t, tooMany, exitUsage, "the limit is 1,000")
}

func TestDiscard(t *testing.T) {
	t.Parallel()
	s := newStoreFixture(t)
	first := s.dead(t, "a", "", "no such user")
	s.dead(t, "b", "", "refused")
	s.dead(t, "c", "", "refused by policy")
	s.dead(t, "d", "", "else")
	pending := s.failing(t, "e", "", "refused")
	s.requireRefusal(t, "discard "+first+" "+pending, exitNotFound, "dead letter "+pending+" not found")
	s.requireRefusal(t, "discard a", exitNotFound, "not of execution a: its dead letters are "+first)
	s.requireRefusal(t, "discard -cause ...", exitNotFound, "no dead letter matches")
	s.requireChange(t, "discard "+first+" "+first, 1, "1 dead letter in database", "would be discarded permanently")
	s.requireChange(t, "discard -cause refused", 2, `refused (1), 'refused by policy' (1)`)
	s.requireRun(t, "discard -all -yes", exitOK, "discard: 1 of 1 dead letter\n")
	s.requireRefusal(t, "discard -all", exitNotFound, "no dead letter matches")
	require.Equal(t, mongostore.Stats{Pending: 1, BackingOff: 1}, s.stats(t))
}

func TestBuryKeepsTheLastError(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newStoreFixture(t)
	a, b := s.failing(t, "a", "", "refused"), s.failing(t, "b", "", "refused")
	s.requireRefusal(t, "bury a", exitNotFound, "not of execution a: its pending entries are "+a)
	s.requireChange(t, "bury "+a, 1)
	s.requireChange(t, "bury -cause obsolete "+b, 1)
	s.requireRun(t, "dead", exitOK, "    buried by hand: refused\n", "    obsolete\n")
}

func TestRetry(t *testing.T) {
	t.Parallel()
	s := newStoreFixture(t)
	entry := s.failing(t, "a", "", "refused")
	s.failing(t, "b", "", "reset by 10.0.0.7:41")
	s.failing(t, "c", "", "reset by 10.0.0.8:42")
	s.failing(t, "d", "", "else")
	s.failing(t, "paused", "", "else")
	s.dead(t, "dead", "", "else")
	s.leased(t, "busy", "")
	commit(t, s.store, order{Header: mongostore.Header{ID: "timer"}}, mongostore.Changes{Timers: []mongostore.TimerOp{{Path: "t", FireAt: time.Now().Add(time.Hour)}}})
	s.requireChange(t, "pause paused", 1)

	s.requireRefusal(t, "retry a absent", exitNotFound, "execution absent not found")
	s.requireRefusal(t, "retry outbox:a:999", exitNotFound, "entry outbox:a:999 is not pending")
	s.requireRefusal(t, "retry paused dead", exitProblemFound, "`mongostore resume paused`", "`mongostore requeue -execution dead`")
	s.requireRefusal(t, "retry -cause absent", exitNotFound, "no failing work matches")
	s.requireNoChange(t, "retry busy", "`mongostore interrupt busy`")
	s.requireNoChange(t, "retry timer", "not waiting for a retry")
	require.Zero(t, s.stats(t).Due)

	s.requireChange(t, "retry a "+entry, 1, "1 execution in database", "would be retried now")
	s.requireRun(t, "retry a -yes", exitOK, "a is not waiting for a retry", "retry: 0 of 1 execution\n")
	s.requireChange(t, "retry -cause *:*", 2)
	s.requireChange(t, "retry -all", 1, "skipping 1 paused execution", "skipping 3 executions that are already due")
	require.EqualValues(t, 4, s.stats(t).Due)
	s.requireNoChange(t, "retry -all", "skipping 4")
}

func TestRefusalDoesNotStopOtherChanges(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newStoreFixture(t)
	s.dead(t, "dead", "", "refused")
	s.failing(t, "a", "", "refused")
	s.requireRun(t, "retry dead a", exitDryRun, "dead has dead letters")
	s.requireRun(t, "retry dead a -yes", exitProblemFound, "dead has dead letters", "retry: 1 of 1 execution\n")
	require.EqualValues(t, 1, s.stats(t).Due)
}

func TestInterruptAndWorkInProgress(t *testing.T) {
	t.Parallel()
	s := newStoreFixture(t)
	s.requireRun(t, "stats -running", exitOK, "nothing is in progress")
	s.failing(t, "idle", "", "refused")
	l := s.leased(t, "a", "")
	entry := l.Outbox[0].EntryID()
	s.requireOutputs(t, []outputCase{{"stats -running", []string{entry + "  for mailer, 1 attempt, in progress for "}, `"claimed_at":"`}})
	require.Equal(t, entry+"\n", s.requireRun(t, "stats -running -ids", exitOK).out)
	s.requireRun(t, "pause a", exitDryRun, "which a pause does not stop")
	s.requireNoChange(t, "interrupt idle", "execution idle is not in progress")
	s.requireRefusal(t, "interrupt a absent", exitNotFound, "execution absent not found")
	s.requireChange(t, "interrupt "+entry, 1, "would be interrupted")
	require.ErrorIs(t, s.store.Complete(t.Context(), l), mongostore.ErrLeaseLost)
	s.requireRun(t, "stuck", exitOK, "interrupted by an operator")
}

func TestPauseAndResume(t *testing.T) {
	t.Parallel()
	s := newStoreFixture(t)
	entry := s.failing(t, "-a", "", "refused")
	s.requireNoChange(t, "resume "+entry, "is not paused: to end its backoff, use `mongostore retry -- -a`")
	s.requireRefusal(t, "pause absent", exitNotFound, "execution absent not found")
	s.requireRefusal(t, "resume absent", exitNotFound, "execution absent not found")
	s.requireChange(t, "pause "+entry, 1, "would be paused until `mongostore resume`")
	s.requireNoChange(t, "pause "+entry, "already paused")
	s.requireOutputs(t, []outputCase{
		{"show " + entry, []string{"why         paused for ", "`mongostore resume -- -a`", "paused      since 20"}, `"paused_at":"`},
		{"stuck", []string{", paused for "}, `"paused_at":"`},
		{"stats", []string{"1  paused\n", "see mongostore list -paused"}, `"paused":1`},
	})
	s.requireFinding(t, "work", severityNote, "1 execution is paused", "`mongostore list -paused`")
	s.requireChange(t, "resume "+entry, 1, "would be resumed")
	require.EqualValues(t, 1, s.stats(t).Due)
}

func TestWatchPrintsPausedLast(t *testing.T) {
	t.Parallel()
	for useFlow, want := range map[bool]string{false: "DEAD OLDEST PAUSED", true: "DEAD RETRYING OLDEST PAUSED"} {
		var out strings.Builder
		a := &app{processEnvironment: processEnvironment{stdout: &out, now: time.Now}, useFlow: useFlow}
		stats := storeStats{oldestDueAt: time.Now().Add(-23*time.Hour - 30*time.Minute)}
		for name := range strings.FieldsSeq("pending due leased long_running backing_off dead paused") {
			stats.counts = append(stats.counts, namedStatistic{name: name, value: int64(len(name))})
		}
		if useFlow {
			stats.counts = append(stats.counts, namedStatistic{name: "retrying"})
		}
		require.NoError(t, a.printStatsLine(stats, 0))
		head, line, _ := strings.Cut(strings.TrimSpace(out.String()), "\n")
		require.Equal(t, "TIME PENDING DUE LEASED BACKING_OFF "+want, strings.Join(strings.Fields(head), " "))
		require.Len(t, strings.Fields(line), len(strings.Fields(head)))
		require.Len(t, line, len(head))
		require.LessOrEqual(t, len(line), 80)
		require.True(t, strings.HasSuffix(line, " 6"), line)
	}
}

func TestDelete(t *testing.T) {
	t.Parallel()
	s := newStoreFixture(t)
	pending, dead := s.failing(t, "a", "", "refused"), s.dead(t, "b", "", "refused")
	s.requireRefusal(t, "delete a absent", exitNotFound, "execution absent not found")
	s.requireRefusal(t, "delete "+pending, exitUsage, "use bury and then discard")
	s.requireChange(t, "delete a b", 2, "a has not finished", "1 pending entry that will be lost: "+pending, "1 dead letter that will be lost: "+dead, "would be deleted permanently")
	require.Equal(t, mongostore.Stats{}, s.stats(t))
}

func TestDeleteKeepsAnExecutionThatHasChanged(t *testing.T) {
	t.Parallel()
	s := newStoreFixture(t)
	o := &order{Header: mongostore.Header{ID: "a", Status: "DONE"}}
	_, err := s.store.Commit(t.Context(), o, mongostore.Changes{})
	require.NoError(t, err)
	in, err := s.store.Inspect(t.Context(), "a")
	require.NoError(t, err)
	change, err := (&executionBackend{Executions: admin.ForStore(s.store), app: &app{}}).planDelete(in)
	require.NoError(t, err)
	_, err = s.store.Commit(t.Context(), o, changesEmittingTo("mailer"))
	require.NoError(t, err)
	require.ErrorContains(t, change(t.Context()), "has changed meanwhile")
	require.NoError(t, s.store.Delete(t.Context(), "a", o.Version))
	require.ErrorContains(t, change(t.Context()), "no longer exists")
}

func TestRepair(t *testing.T) {
	t.Parallel()
	s := newStoreFixture(t)
	for _, id := range []string{"good", "hurt", "lost"} {
		commit(t, s.store, order{Header: mongostore.Header{ID: id}}, mongostore.Changes{})
	}
	for id, damage := range map[string]bson.M{"hurt": {"outbox": "text"}, "lost": {"data": 5}} {
		_, err := s.coll("executions").UpdateByID(t.Context(), id, bson.M{"$set": damage})
		require.NoError(t, err)
	}
	_, err := s.coll("counters").DeleteOne(t.Context(), bson.M{"_id": "settings"})
	require.NoError(t, err)
	s.requireRun(t, "repair -all -yes", exitProblemFound, "2 executions are damaged", "`mongostore repair ID`")
	s.requireRefusal(t, "repair absent", exitNotFound, "execution absent not found")
	s.requireChange(t, "repair hurt", 1, "outbox", "has not recorded its settings")
	s.requireRun(t, "show hurt", exitOK)
	s.requireRun(t, "repair good -yes", exitOK, "good needs no repair", "repair: 0 of 1 execution\n")
	s.requireRun(t, "repair lost -yes", exitProblemFound, "`mongostore delete lost`")
	s.requireChange(t, "delete lost", 1)
}

func TestRepairAllUsesTheApplicationsSettings(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newStoreFixture(t)
	s.requireRun(t, "repair -all", exitOK, "nothing to repair")
	s.setUpStore(t, mongostore.Config{FinishedStatuses: []string{"SHIPPED"}, RelayKinds: mongostore.KindOutbox})
	for _, status := range []string{"SHIPPED", "DONE"} { // as harel writes them
		_, err := s.coll("executions").InsertOne(t.Context(), bson.M{"_id": status, "version": 1, "data": `{"status":"` + status + `"}`, "timers": bson.M{"t": 1.0}})
		require.NoError(t, err)
	}
	s.requireChange(t, "repair -all", 2, "2 executions in database")
	for id, want := range map[string]bool{"SHIPPED": true, "DONE": false} {
		in, err := s.store.Inspect(t.Context(), id)
		require.NoError(t, err)
		require.Equal(t, want, !in.Summary.FinishedAt.IsZero(), id)
	}
	require.Zero(t, s.stats(t).Pending, "the application delivers timers without a relay")
}

func TestCausesAreGrouped(t *testing.T) {
	t.Parallel()
	s := newStoreFixture(t)
	for i := range 20 {
		s.dead(t, fmt.Sprint("reset", i), "", fmt.Sprintf("read tcp 10.0.0.1:%d:\treset", 40000+i))
	}
	for i := range 2 {
		s.dead(t, fmt.Sprint("same", i), "", "dial 10.0.0.7:25: refused")
		s.failing(t, fmt.Sprint("slow", i), "", fmt.Sprintf("timeout after %ds", i))
	}
	s.requireOutputs(t, []outputCase{
		{"dead -causes", []string{`read tcp *:*:\treset`, "dial 10.0.0.7:25: refused"}, `"example":"read tcp 10.0.0.1:40000:\treset"`},
		{"stuck -causes", []string{"timeout after *\n"}, `{"cause":"timeout after *","count":2`},
	})
	groups := s.run(t, "dead", "-causes", "-json").jsonLines(t)
	require.Len(t, groups, 2)
	require.NotContains(t, groups[1], "example")
	for _, g := range groups {
		for _, cause := range []string{g["cause"].(string), escapeLine(g["cause"].(string))} {
			require.Equal(t, g["count"], s.run(t, "requeue", "-json", "-cause", cause).jsonLines(t)[0]["found"], cause)
		}
	}
}

func TestShowNamesBlockedDescendants(t *testing.T) {
	t.Parallel()
	s := newStoreFixture(t)
	for id, parent := range map[string]string{"root": "", "middle": "root"} {
		commit(t, s.store, order{Header: mongostore.Header{ID: id, ParentID: parent}}, mongostore.Changes{})
	}
	require.NotContains(t, s.requireRun(t, "show -json root", exitOK).out, "descendants")
	s.failing(t, "slow", "root", "timeout")
	s.requireRun(t, "show root", exitOK, "why         child slow is failing: timeout\n", "mongostore retry slow\n")
	s.requireRun(t, "show root -prefix= -db "+s.db.Name(), exitOK, "mongostore retry -db "+s.db.Name()+" slow\n")
	entry := s.dead(t, "leaf", "middle", "declined"+unprintable)
	s.requireChange(t, "pause middle", 1)
	s.requireOutputs(t, []outputCase{{
		"show root",
		[]string{"why         descendant leaf has a dead letter: declined", "\nblocked descendants\n", "then: mongostore requeue -execution leaf\n", "child middle is paused\n    -> mongostore resume middle\n"},
		`"blocked_descendants":[{"id":"leaf","parent":"middle","problem":"dead","entry":"` + entry + `","error":"declined`,
	}})
	s.requireRun(t, "show middle", exitOK, "why         paused for ", "child leaf has a dead letter\n")
}

func TestRemediesOnOutbox(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.ReplicaSet(t))
	s.requireChange(t, "setup -outbox", 1, "outbox_deliveries does not exist yet")
	s.requireRun(t, "doctor -outbox", exitOK)
	s.requireRefusal(t, "setup -shard -outbox", exitProblemFound, "not a router")
	store, err := outbox.New(s.client, outbox.Config{Database: s.db.Name()})
	require.NoError(t, err)
	publish(t, store, "", "a", "b", "c", "hung")
	ds, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}, LeaseFor: time.Hour})
	require.NoError(t, err)
	require.Len(t, ds, 4)
	for _, d := range ds {
		if d.Message.ID != "hung" {
			require.NoError(t, store.Retry(t.Context(), d, time.Hour, errors.New("refused "+d.Message.ID)))
		}
	}
	s.requireOutputs(t, []outputCase{{"stats -running -outbox", []string{"mailer:hung  1 attempt, in progress for "}, `"claimed_at":"`}})
	s.requireRefusal(t, "retry -outbox absent", exitNotFound, "delivery absent not found")
	s.requireRefusal(t, "bury -outbox a", exitNotFound, "not of event a: its deliveries are mailer:a")
	s.requireNoChange(t, "retry -outbox mailer:hung", "`mongostore interrupt -outbox mailer:hung`")
	s.requireNoChange(t, "interrupt -outbox mailer:a", "not in progress")
	s.requireChange(t, "interrupt -outbox mailer:hung", 1, "1 delivery in database")
	s.requireChange(t, "retry -outbox mailer:a", 1)
	s.requireNoChange(t, "retry -outbox mailer:a", "not waiting for a retry")
	s.requireChange(t, "bury -outbox mailer:c", 1)
	s.requireRefusal(t, "retry -outbox mailer:c", exitProblemFound, "`mongostore requeue -outbox mailer:c`")
	s.requireChange(t, "retry -outbox -all", 1, "skipping 1 interrupted delivery")
	s.requireChange(t, "retry -outbox mailer:hung", 1, "may overlap")
	s.requireChange(t, "discard -outbox -handler mailer", 1, `'buried by hand: refused c' (1)`)
	s.requireRun(t, "stats -outbox -json", exitOK, `"backing_off":0,"completed":1,"dead":0,"due":3`)
}

func TestRetryAllLeavesInterruptedWorkWaiting(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newStoreFixture(t)
	s.failing(t, "failing", "", "refused")
	s.leased(t, "hung", "")
	s.requireRun(t, "interrupt hung -yes", exitOK)
	s.requireChange(t, "retry -all", 1, "skipping 1 interrupted execution")
	require.EqualValues(t, 1, s.stats(t).BackingOff)
	s.requireRun(t, "retry -cause interrupted", exitOK, "skipping 1 interrupted execution")
	s.requireChange(t, "retry hung", 1, "execution hung was interrupted", "may overlap")
}
