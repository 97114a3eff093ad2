package main

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestEventsResumeAfterTheLastID(t *testing.T) {
	t.Parallel()
	s := newService(t, echoTool)
	s.mustPut("/runs/r/start?question=a%0D%0A%0Ab")
	s.mustPut("/runs/r/reject")
	s.clock.RunFor(t, 0, s.Engine)
	events := []string{
		"id: 1\n" + `data: {"stage":"research","question":"a\r\n\nb","attempt":1}`,
		"id: 2\n" + `data: {"stage":"draft","attempt":2}`,
		"id: 3\n" + `data: {"text":"draft(summarize(search(a\r\n\nb)))","attempt":3}`,
		"id: 4\n" + `data: {"stage":"review","attempt":4}`,
		"id: 5\n" + `data: {"stage":"discard","attempt":5}`,
		`data: {"outcome":"done","detail":"discard(draft(summarize(search(a\r\n\nb))))"}`,
	}

	for lastID, skipped := range map[string]int{"": 0, "3": 3, "5": 5} {
		got := s.do(http.MethodGet, "/runs/r/events", "Last-Event-ID", lastID).Body.String()
		require.Equal(t, "retry: 500\n"+strings.Join(events[skipped:], "\n\n")+"\n\n", got)
	}
	require.NoError(t, s.store.Close(t.Context()))
	require.NotContains(t, s.do(http.MethodGet, "/runs/r/events").Body.String(), "unreadable", "another process can answer")
}

func TestBadRequestsChangeNothing(t *testing.T) {
	t.Parallel()
	s := newService(t, echoTool)
	s.mustPut("/runs/r/start")
	for _, path := range []string{"/runs/new", "/runs/new/start", "/runs/r/approve", "/runs/r/reject", "/runs/r/cancel"} {
		require.Equal(t, http.StatusForbidden, s.do(http.MethodPut, path, "Sec-Fetch-Site", "cross-site").Code, path)
	}
	for _, path := range []string{"/runs/new/start?timeout=soon", "/runs/new/start?timeout=-1s", "/runs/new/cancel"} {
		require.Equal(t, http.StatusBadRequest, s.put(path).Code, path)
	}
	for _, lastID := range []string{"x", "-1"} {
		require.Equal(t, http.StatusBadRequest, s.do(http.MethodGet, "/runs/r/events", "Last-Event-ID", lastID).Code, lastID)
	}
	s.clock.RunFor(t, 0, s.Engine)

	run, err := s.Describe(t.Context(), "r")
	require.NoError(t, err)
	require.Equal(t, "WAITING", run.Summary.Status)
	require.Contains(t, s.do(http.MethodGet, "/runs/new/events").Body.String(), `"outcome":"unreadable"`)
}
