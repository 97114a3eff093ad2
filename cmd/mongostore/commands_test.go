package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// outputCase is a command line, with substrings expected in its text output and in its -json output.
type outputCase struct {
	args     string
	wantText []string
	wantJSON string
}

func (s *fixture) requireOutputs(t *testing.T, all []outputCase) {
	t.Helper()
	for _, e := range all {
		args := strings.Fields(e.args)
		r := s.run(t, args...)
		require.Equal(t, exitOK, r.code, "%s: %s", e.args, r.err)
		for _, text := range e.wantText {
			require.Contains(t, r.out, text, e.args)
		}
		asJSON := s.run(t, append(args, "-json")...)
		require.Equal(t, exitOK, asJSON.code, "%s: %s", e.args, asJSON.err)
		asJSON.jsonLines(t)
		require.Contains(t, asJSON.out, e.wantJSON, e.args)
	}
}

func TestReadCommandsOnExecutions(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	s.freezeClock()
	store := s.setUpStore(t, mongostore.Config{})
	ch := changesEmittingTo("mailer", "packer")
	ch.Timers = []mongostore.TimerOp{{Path: "pay/wait", FireAt: time.Now().Add(time.Hour)}}
	ch.Trace = bson.D{{Key: "at", Value: time.Unix(1_700_000_000, 0)}, {Key: "event", Value: "paid"}, {Key: "did", Value: bson.A{1, "b"}}}
	commit(t, store, order{mongostore.Header{ID: "o-1", Status: "PAID", DefinitionID: "checkout", ActivePath: "pay"}, "hello"}, ch)
	commit(t, store, order{Header: mongostore.Header{ID: "o-2", Status: "NEW", ParentID: "o-1"}}, changesEmittingTo("mailer"))
	leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{})
	require.NoError(t, err)
	require.Len(t, leases, 2)
	for _, l := range leases {
		if l.ExecutionID == "o-2" {
			require.NoError(t, store.Bury(t.Context(), l.Outbox[0], errors.New("no such customer")))
			require.NoError(t, store.Release(t.Context(), l))
		} else {
			require.NoError(t, store.Retry(t.Context(), l, time.Hour, errors.New("connection refused")))
		}
	}
	s.requireOutputs(t, []outputCase{
		{"stats", []string{"1  executions with pending entries", "1  backing off", "see mongostore stuck", "1  dead-lettered entries"}, `{"backing_off":1,"dead":1,"due":0,"leased":0,"long_running":0,"paused":0,"pending":1}`},
		{"list", []string{"UPDATED  STATUS  DEFINITION  ID\n", "PAID    checkout    o-1\n"}, `{"id":"o-1","definition":"checkout","status":"PAID","active_path":"pay","labels":{"step":"PAID"},"version":1,"updated_at":"`},
		{"list -label step=PAID", []string{"ID\n0s       PAID    checkout    o-1\n"}, `{"id":"o-1",`},
		{"list -status NEW,OLD -parent o-1 -begins o", []string{"o-2"}, `{"id":"o-2","parent":"o-1","status":"NEW","labels":{"step":"NEW"},"version":1`},
		{"stuck", []string{"outbox:o-1:1  for mailer, 1 attempt in 0s, retry in 1h\n    connection refused\n"},
			`{"id":"outbox:o-1:1","kind":"event","execution":"o-1","target":"mailer","attempts":1,"error":"connection refused","due_at":"`},
		{"stuck -causes", []string{"  COUNT  LAST  CAUSE\n      1    0s  connection refused\n"}, `{"cause":"connection refused","count":1,"last":"`},
		{"show outbox:o-1:2", []string{"o-1\n  why"}, `{"id":"o-1",`},
		{"show o-1", []string{"why         the first pending entry is failing and blocks the rest", "outbox:o-1:1  for mailer, 1 attempt in 0s, retry in 1h\n    connection refused\n    {\"for\":\"mailer\"}\n", "outbox:o-1:2  for packer\n", "\nstate\n{\n", `"note": "hello"`},
			`{"id":"o-1","definition":"checkout","status":"PAID","active_path":"pay","labels":{"step":"PAID"},"version":1,"updated_at":"`},
		{"trace o-1", []string{"Z  at={\"$date\":\"2023-11-14T22:13:20Z\"}  event=paid  did=[1,\"b\"]\n"}, `{"at":{"$date":"2023-11-14T22:13:20Z"},"event":"paid","did":[1,"b"],"index":0}`},
		{"dead", []string{"outbox:o-2:3  for mailer, 1 attempt, dead-lettered 0s ago\n    no such customer\n"}, `{"id":"outbox:o-2:3","kind":"event","execution":"o-2","target":"mailer","attempts":1,"error":"no such customer","buried_at":"`},
		{"dead -causes", []string{"  COUNT  LAST  CAUSE\n      1    0s  no such customer\n"}, `{"cause":"no such customer","count":1,"last":"`},
		{"dead -cause such -execution o-2", []string{"outbox:o-2:3"}, `"id":"outbox:o-2:3"`},
	})
	for args, want := range map[string]string{"show nobody": "execution nobody not found", "trace nobody": "no timeline found for nobody"} {
		r := s.run(t, strings.Fields(args)...)
		require.Equal(t, exitNotFound, r.code)
		require.Contains(t, r.err, want)
	}
}

func TestEmptyListings(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.ReplicaSet(t))
	s.setUpStore(t, mongostore.Config{})
	s.setUpOutbox(t)
	for args, want := range map[string]string{
		"list": "no execution matches", "list -outbox": "no delivery matches", "stuck": "nothing is stuck", "stuck -outbox -causes": "nothing is stuck",
		"dead": "no dead letters", "dead -causes": "no dead letters", "dead -cause else": "no dead letter matches",
	} {
		for _, format := range []string{"", " -json"} {
			require.Equal(t, runResult{exitOK, "", "mongostore: " + want + "\n"}, s.run(t, strings.Fields(args+format)...), args+format)
		}
	}
}

func TestReadCommandsOnOutbox(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.ReplicaSet(t))
	s.freezeClock()
	store := s.setUpOutbox(t)
	publish(t, store, "bob", "e-1", "e-2")
	publish(t, store, "", "e-3")
	for range 2 {
		ds, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}})
		require.NoError(t, err)
		for _, d := range ds {
			if d.Message.ID == "e-3" {
				require.NoError(t, store.Bury(t.Context(), d, errors.New("no such customer")))
			} else {
				require.NoError(t, store.Retry(t.Context(), d, time.Hour, errors.New("connection refused")))
			}
		}
	}
	s.requireOutputs(t, []outputCase{
		{"stats -outbox", []string{"1  pending deliveries", "1  waiting behind an earlier", "1  dead-lettered"}, `"backing_off":1,"completed":0,"dead":1,"due":0,`},
		{"list -outbox -key bob", []string{"STATUS   ATTEMPTS  TYPE        ID\n", "waiting  0         order.paid  mailer:e-2\n"}, `{"id":"mailer:e-2","kind":"delivery","handler":"mailer","type":"order.paid","key":"bob","status":"waiting","attempts":0}`},
		{"list -outbox -status dead -handler mailer -type order.paid", []string{"mailer:e-3"}, `"id":"mailer:e-3"`},
		{"stuck -outbox", []string{"mailer:e-1  1 attempt in 0s, retry in 1h\n    connection refused\n"}, `{"id":"mailer:e-1","kind":"delivery","handler":"mailer","type":"order.paid","key":"bob","status":"pending","attempts":1,"error":"connection refused","due_at":"`},
		{"stuck -outbox -causes", []string{"      1    0s  connection refused\n"}, `{"cause":"connection refused","count":1,"last":"`},
		{"show -outbox e-1", []string{"e-1\n  type  order.paid\n  key   bob\n", "mailer:e-1  1 attempt", "payload\n{\n  \"n\": 1\n}\n"}, `{"id":"e-1","type":"order.paid","key":"bob","payload":{"n":1},"deliveries":[{"id":"mailer:e-1",`},
		{"show -outbox mailer:e-1", []string{"e-1\n"}, `{"id":"e-1",`},
		{"dead -outbox", []string{"mailer:e-3  1 attempt, dead-lettered\n    no such customer\n"}, `"error":"no such customer"`},
		{"dead -outbox -causes -handler mailer", []string{"      1     -  no such customer\n"}, `{"cause":"no such customer","count":1}`},
	})
	require.Equal(t, exitNotFound, s.run(t, "show", "-outbox", "nobody").code)
}

// requireDryRunThenChange checks that the command changes nothing without -yes, and the given number of items
// with -yes.
func (s *fixture) requireDryRunThenChange(t *testing.T, found int, args ...string) {
	t.Helper()
	dryRun := s.run(t, append(args, "-json")...)
	require.Equal(t, exitDryRun, dryRun.code, dryRun.err)
	require.Contains(t, dryRun.err, "nothing was changed: run again with -yes")
	require.Equal(t, []map[string]any{{"action": args[0], "found": float64(found), "done": 0.0}}, withoutCutoff(dryRun.jsonLines(t)))
	done := s.run(t, append(args, "-json", "-yes")...)
	require.Equal(t, exitOK, done.code, done.err)
	require.Equal(t, []map[string]any{{"action": args[0], "found": float64(found), "done": float64(found)}}, withoutCutoff(done.jsonLines(t)))
}

// withoutCutoff removes the field of purge that depends on the clock.
func withoutCutoff(results []map[string]any) []map[string]any {
	for _, r := range results {
		if r["action"] == "purge" {
			delete(r, "cutoff")
		}
	}
	return results
}

func TestWriteCommandsRequireYes(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.Standalone(t))
	store := s.setUpStore(t, mongostore.Config{})
	for i, id := range []string{"o-1", "o-2", "o-3"} {
		commit(t, store, order{Header: mongostore.Header{ID: id, Status: "DONE"}}, changesEmittingTo("mailer"))
		leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{})
		require.NoError(t, err)
		require.NoError(t, store.Bury(t.Context(), leases[0].Outbox[0], errors.New([]string{"refused: a", "refused: b", "else"}[i])))
		require.NoError(t, store.Release(t.Context(), leases[0]))
	}
	dueCount := func() int64 {
		stats, err := store.Stats(t.Context())
		require.NoError(t, err)
		return stats.Due
	}
	s.requireDryRunThenChange(t, 2, "requeue", "-cause", "refused")
	require.EqualValues(t, 2, dueCount())
	const would = "1 dead letter in database %s %s be requeued, with the attempt count reset\n"
	require.Contains(t, s.run(t, "requeue", "outbox:o-3:3").err, fmt.Sprintf(would, s.db.Name(), "would"))
	r := s.run(t, "requeue", "outbox:o-3:3", "-yes")
	require.Contains(t, r.err, fmt.Sprintf(would, s.db.Name(), "will"))
	require.Equal(t, "requeue: 1 of 1 dead letter\nRun `mongostore watch` to confirm that PENDING falls and DEAD does not rise.\n", r.out)
	require.EqualValues(t, 3, dueCount())
	for _, args := range [][]string{{"requeue", "outbox:o-3:3"}, {"requeue", "-all"}, {"requeue", "x"}, {"bury", "outbox:o-9:3"}, {"bury", "outbox:o-1:9"}, {"bury", "x"}} {
		require.Equal(t, exitNotFound, s.run(t, append(args, "-yes")...).code, args)
	}

	s.requireDryRunThenChange(t, 2, "bury", "-cause", "in the way", "outbox:o-1:1", "outbox:o-2:2", "outbox:o-1:1")
	require.EqualValues(t, 1, dueCount())
	letters, err := store.DeadLetters(t.Context(), mongostore.DeadLetterOptions{})
	require.NoError(t, err)
	require.Equal(t, "in the way", letters.Items[0].Cause)

	commit(t, store, order{Header: mongostore.Header{ID: "old", Status: "DONE"}}, mongostore.Changes{})
	s.requireDryRunThenChange(t, 1, "purge", "-older", "0s")
	require.ErrorIs(t, store.Load(t.Context(), "old", &order{}), mongostore.ErrNotFound)
	r = s.run(t, "purge", "-older", "0s")
	require.Equal(t, runResult{exitOK, "", r.err}, r)
	require.Regexp(t, "^mongostore: selecting .*\nmongostore: nothing to purge\n$", r.err)
}

func TestWriteCommandsOnOutbox(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.ReplicaSet(t))
	store := s.setUpOutbox(t)
	publish(t, store, "bob", "e-1", "e-2")
	require.Equal(t, exitNotFound, s.run(t, "bury", "-outbox", "mailer:e-2", "-yes").code, "the delivery is waiting behind e-1")
	s.requireDryRunThenChange(t, 1, "bury", "-outbox", "mailer:e-1")
	ds, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}})
	require.NoError(t, err)
	require.Len(t, ds, 1, "the key's next delivery must be claimable")
	require.Equal(t, "mailer:e-2", ds[0].ID)
	require.Equal(t, exitNotFound, s.run(t, "bury", "-outbox", "mailer:e-2", "-yes").code, "the delivery is leased")
	require.NoError(t, store.Complete(t.Context(), ds[0]))

	s.requireDryRunThenChange(t, 1, "requeue", "-outbox", "-cause", "by hand")
	s.requireDryRunThenChange(t, 1, "bury", "-outbox", "mailer:e-1")
	s.requireDryRunThenChange(t, 1, "requeue", "-outbox", "mailer:e-1", "mailer:e-1")
	s.requireDryRunThenChange(t, 1, "bury", "-outbox", "mailer:e-1")
	s.requireDryRunThenChange(t, 1, "purge", "-outbox", "-older", "0s")
	s.requireDryRunThenChange(t, 1, "purge", "-outbox", "-older", "0s", "-dead")
	require.Equal(t, exitNotFound, s.run(t, "requeue", "-outbox", "mailer:e-1").code)
}

func TestWatchRunsUntilInterrupted(t *testing.T) {
	t.Parallel()
	s := newFixture(t, mongotest.ReplicaSet(t))
	s.setUpStore(t, mongostore.Config{})
	s.setUpOutbox(t)
	for _, args := range [][]string{{"watch", "-every", "100ms"}, {"watch", "-outbox", "-every", "100ms"}, {"watch", "-every", "100ms", "-json"}} {
		ctx, stop := context.WithCancel(t.Context())
		r := s.runWithContext(t, ctx, func(out string) {
			if strings.Count(out, "\n") > 2 {
				stop()
			}
		}, args...)
		stop()
		require.Equal(t, exitOK, r.code)
		for l := range strings.Lines(r.out) {
			require.True(t, len(l) <= 81 || args[len(args)-1] == "-json", l)
		}
		r = s.runWithContext(t, ctx, nil, args...)
		require.Equal(t, exitOK, r.code, "interrupted before connecting")
		require.Empty(t, r.out+r.err)
	}
}
