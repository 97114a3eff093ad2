package main

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// listCase is a command line for splitLine, the IDs that it lists, and a part of its stderr, which is otherwise empty.
type listCase struct{ line, ids, stderr string }

func (s *fixture) requireListings(t *testing.T, cases []listCase) {
	t.Helper()
	for _, c := range cases {
		r := s.run(t, append(splitLine(c.line), "-json")...)
		require.Equal(t, exitOK, r.code, "%s: %s", c.line, r.err)
		var ids []string
		for _, row := range r.jsonLines(t) {
			ids = append(ids, row["id"].(string))
		}
		require.Equal(t, c.ids, strings.Join(ids, " "), c.line)
		require.Contains(t, r.err, c.stderr, c.line)
		require.Equal(t, c.stderr == "", r.err == "", "%s: %s", c.line, r.err)
	}
}

func TestListFiltersAsTyped(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFixture(t, mongotest.Standalone(t))
	clock := mongostoretest.NewClock(time.Now().Truncate(time.Second))
	s.now = clock.Now
	store := s.setUpStore(t, mongostore.Config{Clock: clock})
	timer := mongostore.Changes{Timers: []mongostore.TimerOp{{Path: "wait", FireAt: clock.Now().Add(47*time.Hour + 58*time.Minute)}}}
	commit(t, store, order{Header: mongostore.Header{ID: "w", Status: "WAITING", DefinitionID: "checkout"}}, timer)
	s.requireRun(t, "show w", exitOK, "in 1d 23h")
	for _, h := range []mongostore.Header{
		{ID: "d1", Status: "DONE"}, {ID: "f", Status: "FAILED", DefinitionID: "checkout", ParentID: "w"}, {ID: "d2", Status: "DONE"},
		{ID: "comma", Status: "paid, late"}, {ID: "paid", Status: "paid"}, {ID: "space", Status: " DONE"},
	} {
		commit(t, store, order{Header: h}, mongostore.Changes{})
		clock.Advance(time.Minute)
	}
	_, err := store.Pause(t.Context(), "w")
	require.NoError(t, err)
	s.requireListings(t, []listCase{
		{"list -status WAITING,_FAILED", "f w", ""},
		{"list -status WAITING -status FAILED -status WAITING", "f w", ""},
		{"list -status paid,_late", "paid", ""},
		{`list -status "paid,_late"`, "comma", ""},
		{`list -status "paid,_late" -status paid`, "comma paid", ""},
		{"list -status FAILED,_DONE", "d1 d2 f", ""},
		{"list -status _DONE", "space", ""},
		{"list -status WAITING,FAILD", "w", ""},
		{"list -status WAITING,FAILED -begins w", "w", ""},
		{"list -status waiting", "", "no execution matches"},
		{"list -status WAITING_", "", "no execution matches"},
		{"list -parent w_", "", "no execution matches"},
		{"list -label step=DONE,a=b", "", "no execution matches"},
		{"list -begins w -limit -5", "w", "-limit is negative"},
		{"list -begins w -outbox-prefix other", "w", "-outbox-prefix is ignored without -outbox"},
		{"list -paused", "w", ""},
		{"list -finished", "d2 f d1", ""},
		{"list -finished -status DONE", "d2 d1", ""},
		{"list -finished -label step=DONE -begins d1", "d1", ""},
		{"list -finished -definition checkout", "f", ""},
		{"list -finished -parent w", "f", ""},
		{"list -finished -paused", "", "no execution matches"},
	})
	s.requireRun(t, "list", exitOK, "WAITING (paused)")
	s.requireRun(t, "list -paused -json", exitOK, `"paused_at":"`)
	s.requireRun(t, "list -finished -limit 1", exitOK, "FINISHED  STATUS", "\n4m  ", "truncated")
}

func TestOutboxFiltersAsTyped(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFixture(t, mongotest.ReplicaSet(t))
	store := s.setUpOutbox(t)
	publish(t, store, "bob", "1", "2", "3")
	ds, err := store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}})
	require.NoError(t, err)
	require.NoError(t, store.Bury(t.Context(), ds[0], errors.New("No such customer")))
	s.requireListings(t, []listCase{
		{"list -outbox -status Waiting,_DEAD -status dead", "mailer:3 mailer:1", ""},
		{"list -outbox -status waiting -status dead -key bob", "mailer:1 mailer:3", ""},
		{"list -outbox -handler Mailer", "", "no delivery matches"},
		{"dead -outbox -prefix other", "mailer:1", "-prefix is ignored with -outbox"},
	})
	s.requireRun(t, "list -outbox -status dead,pendng", exitUsage, "did you mean pending?")
}
