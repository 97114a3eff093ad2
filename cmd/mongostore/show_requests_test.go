package main

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/tests/monitortest"
)

const controlText, shownControlText = "<b>" + unprintable + "\r\n\u009b\u202e.", `<b>\x1b]0;x\a\r\n\u009b\u202e.`

// newAskedRun stores the run "r", which has handled one request with the given payload.
func newAskedRun(t *testing.T, codec mongostore.Codec, budget any) *flowFixture {
	t.Helper()
	s := newFlowFixture(t, mongostore.Config{Codec: codec}, "")
	_, err := flow.Register(s.engine, "budgets", monitortest.AnswerBudgets).Start(t.Context(), "r", controlText)
	require.NoError(t, err)
	monitortest.SendRequest(t, s.engine, "r", "budget", budget, "first")
	s.drain(t)
	return s
}

// showRun checks that the text of show contains each of want, and returns its JSON. Neither may contain control characters.
func (s *flowFixture) showRun(t *testing.T, want ...string) map[string]any {
	t.Helper()
	text, asJSON := s.requireRun(t, "show -flow r", exitOK, want...), s.requireRun(t, "show -flow -json r", exitOK)
	require.NotRegexp(t, "[\x1b\a\r\u009b\u202e]", text.out+asJSON.out)
	return asJSON.jsonLines(t)[0]
}

func TestShowPrintsStateAndUnansweredRequests(t *testing.T) {
	t.Parallel()
	s := newAskedRun(t, nil, 500)
	for i := range 21 {
		monitortest.SendRequest(t, s.engine, "r", controlText, i, fmt.Sprint(i, controlText))
	}
	shown := s.showRun(t, "\npublished state\n{\n  \"budget\": 500,\n",
		"\n21 unanswered requests, oldest first\n"+shownControlText+"  key 0"+shownControlText+"\n", "key 19"+shownControlText+"\n\n")
	require.Equal(t, map[string]any{"budget": 500.0, "note": controlText}, shown["published_state"])
	require.Len(t, shown["unanswered_requests"], 21)
	require.Contains(t, shown["unanswered_requests"], map[string]any{"name": controlText, "key": "20" + controlText})
}

func TestShowPrintsNowButNoStateWithACustomCodec(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newAskedRun(t, taggedCodec{}, 500)
	require.NotContains(t, s.showRun(t, "now opened  returned "+formatTime(s.clock.Now())+"\n"), "published_state")
}

func TestShowDoesNotBlameARejectedRequestForAWait(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	shown := newAskedRun(t, nil, "no number").showRun(t, "budget  dropped")
	require.Equal(t, "waiting for signal budget#1", shown["why"])
	for _, field := range []string{"unanswered_requests", "published_state", "cancelled_at", "cancel_reason"} {
		require.NotContains(t, shown, field)
	}
}

func TestCancelStoresAReason(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newAskedRun(t, nil, 500)
	version := s.describe(t, "r").Summary.Version
	for _, reason := range []string{strings.Repeat("x", 1025), "a\xffb", "a\x00b"} {
		s.requireRun(t, "cancel r -reason "+reason, exitUsage, "-reason must be")
		s.requireRun(t, "cancel r -yes -reason "+reason, exitUsage, "-reason must be")
	}
	reason := controlText + strings.Repeat("x", 1024-len(controlText))
	preview := s.run(t, "cancel", "r", "-reason", reason)
	require.NotContains(t, preview.out+preview.err, "\x1b")
	require.Equal(t, version, s.describe(t, "r").Summary.Version)

	before := time.Now().Truncate(time.Second)
	require.Equal(t, exitOK, s.run(t, "cancel", "r", "-yes", "-reason", reason).code)
	after := time.Now()
	s.requireRun(t, "cancel r -yes -reason later", exitOK, "already been asked")
	s.drain(t)
	shown := s.showRun(t, "\n  reason      "+shownControlText)
	require.Equal(t, reason, shown["cancel_reason"])
	at, err := time.Parse(time.RFC3339, fmt.Sprint(shown["cancelled_at"]))
	require.NoError(t, err)
	require.WithinRange(t, at, before, after)
	s.showRun(t, "\n  cancelled   "+formatTime(at))
}
