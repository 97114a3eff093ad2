package main

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestEventsResumeAfterTheLastID(t *testing.T) {
	t.Parallel()
	s := newService(t, echoTool)
	s.mustPut("/runs/r/start?question=a%0D%0A%0Ab")
	s.mustPut("/runs/r/reject")
	s.clock.RunFor(t, 0, s.Engine)
	events := []string{
		"id: 1.0\n" + `data: {"stage":"research","question":"a\r\n\nb","attempt":1}`,
		"id: 2.0\n" + `data: {"stage":"draft","has_writer":true,"attempt":2}`,
		"id: 2.1\n" + `data: {"text":"draft(summarize(search(a\r\n\nb)))","attempt":1}`,
		"id: 3.1\n" + `data: {"stage":"review","attempt":3}`,
		"id: 4.1\n" + `data: {"stage":"discard","attempt":4}`,
		`data: {"outcome":"done","detail":"discard(draft(summarize(search(a\r\n\nb))))"}`,
	}

	for lastID, skipped := range map[string]int{"": 0, "1.0": 1, "2.0": 2, "2.1": 3, "3.1": 4, "4.1": 5} {
		require.Equal(t, "retry: 500\n"+strings.Join(events[skipped:], "\n\n")+"\n\n", s.events("r", lastID))
	}
	require.NoError(t, s.store.Close(t.Context()))
	require.NotContains(t, s.do(http.MethodGet, "/runs/r/events").Body.String(), "unreadable", "another process can answer")
}

// The run's first attempt is discarded, as after a crash.
func TestRepeatedAnnouncementNeitherRepeatsNorVoidsTheDraft(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newService(t, echoTool)
	e := s.newEngine()
	attempts := 0
	writer := flow.Register(e, "writer", (&workflows{call: echoTool}).write)
	_, err := flow.Register(e, "agent", func(c *flow.Context, _ request) (string, error) {
		_, _ = flow.RunChild(c, writer, childID("r", "draft"), task{})
		return "", flow.Do(c, "announce", func(ctx context.Context) error {
			err := flow.Emit(ctx, update{Stage: "draft", HasWriter: true})
			attempts++
			if attempts > 1 {
				return err
			}
			for _, err = range e.Stream(t.Context(), "r", 0) { // waits until the item is stored
				break
			}
			return errors.Join(err, errors.New("crashed"))
		})
	}).Start(t.Context(), "r", request{})
	require.NoError(t, err)
	s.clock.RunFor(t, time.Minute, e)
	events := []string{
		"id: 1.0\n" + `data: {"stage":"draft","has_writer":true,"attempt":1}`,
		"id: 1.1\n" + `data: {"text":"draft()","attempt":1}`,
		"id: 3.1\n" + `data: {"stage":"draft","has_writer":true,"attempt":3}`,
		`data: {"outcome":"done"}`,
	}

	for skipped, lastID := range []string{"", "1.0", "1.1", "3.1"} {
		require.Equal(t, "retry: 500\n"+strings.Join(events[skipped:], "\n\n")+"\n\n", s.events("r", lastID))
	}
}

func TestIdleStreamHasAHeartbeatEvery15Seconds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := httptest.NewRecorder()
		events := make(chan event)
		time.AfterFunc(61*time.Second, func() { close(events) })
		writeEvents(w, events)
		require.Equal(t, "retry: 500\n"+strings.Repeat(": heartbeat\n", 4), w.Body.String())
	})
}

func TestBadRequestsChangeNothing(t *testing.T) {
	t.Parallel()
	s := newService(t, echoTool)
	s.mustPut("/runs/r/start")
	for _, path := range []string{"/runs/new", "/runs/new/start", "/runs/r/approve", "/runs/r/reject", "/runs/r/cancel", "/runs/r/budget"} {
		require.Equal(t, http.StatusForbidden, s.do(http.MethodPut, path, "Sec-Fetch-Site", "cross-site").Code, path)
	}
	for _, path := range []string{
		"/runs/new/start?timeout=soon", "/runs/new/start?timeout=-1s", "/runs/%00", "/runs/new?tenant=%00", "/runs/r/budget?credits=50",
		"/runs/r/budget?key=k", "/runs/r/budget?key=k&credits=-1", "/runs/r/budget?key=k&credits=1.5", "/runs/r/budget?key=%00&credits=50",
		"/runs/new/cancel", "/runs/new/approve", "/runs/new/budget?key=k&credits=50",
	} {
		require.Equal(t, http.StatusBadRequest, s.put(path).Code, path)
	}
	require.Equal(t, http.StatusBadRequest, s.do(http.MethodGet, "/runs/new").Code)
	for _, lastID := range []string{"x", "-1", "1.-1", "1.1.1"} {
		require.Equal(t, http.StatusBadRequest, s.do(http.MethodGet, "/runs/r/events", "Last-Event-ID", lastID).Code, lastID)
	}
	s.clock.RunFor(t, 0, s.Engine)

	run, err := s.Describe(t.Context(), "r")
	require.NoError(t, err)
	require.Equal(t, "WAITING", run.Summary.Status)
	require.Contains(t, s.do(http.MethodGet, "/runs/new/events").Body.String(), `"outcome":"unreadable"`)
}

func TestAnotherQuestionUnderTheSameIDIsAConflict(t *testing.T) {
	t.Parallel()
	s := newService(t, echoTool)
	s.mustPut("/runs/r/start?question=why")
	s.mustPut("/runs/r/start?question=why")

	require.Equal(t, http.StatusConflict, s.put("/runs/r/start?question=how").Code)
}
