package main

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

// service executes runs only when the test drains its engine or runs its clock.
type service struct {
	*flow.Engine
	t     *testing.T
	clock *mongostoretest.Clock // starts at midnight on 1 January 2024
	store *mongostore.Store
	agent *flow.Workflow[request, string]
	api   http.Handler
}

func newService(t *testing.T, call toolFunc) *service {
	t.Helper()
	client, database := mongotest.Standalone(t).Database(t)
	s := &service{t: t, clock: new(mongostoretest.Clock)}
	var err error
	s.store, err = mongostore.New(client, mongostore.Config{Database: database, Clock: s.clock})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, s.store.Close(context.Background())) })
	s.Engine = s.newEngine()
	s.agent = register(s.Engine, call)
	s.api = newAPI(s.Engine, s.agent)
	return s
}

func (s *service) newEngine() *flow.Engine {
	e, err := flow.New(s.store, flow.Options{Limits: limits()})
	require.NoError(s.t, err)
	return e
}

// do sends a request. header alternates names and values.
func (s *service) do(method, path string, header ...string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	r := httptest.NewRequestWithContext(s.t.Context(), method, path, nil)
	for i := 0; i < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}
	s.api.ServeHTTP(w, r)
	return w
}

func (s *service) put(path string) *httptest.ResponseRecorder { return s.do(http.MethodPut, path) }

func (s *service) mustPut(path string) {
	s.t.Helper()
	require.Equal(s.t, "ok\n", s.put(path).Body.String(), path)
}

// events returns the events of a finished run, without the heartbeats that a slow machine adds. In lastID and in the result, positions
// count the items of their stream from 1.
func (s *service) events(id, lastID string) string {
	base := cursor{s.streamBase(id), s.streamBase(childID(id, "draft"))}
	shift := func(at cursor, sign int64) string {
		return fmt.Sprintf("%d.%d", at.run+sign*base.run*min(at.run, 1), at.writer+sign*base.writer*min(at.writer, 1)) // keeps each 0
	}
	if lastID != "" {
		at, err := parseCursor(lastID)
		require.NoError(s.t, err)
		lastID = shift(at, 1)
	}
	body := strings.ReplaceAll(s.do(http.MethodGet, "/runs/"+id+"/events", "Last-Event-ID", lastID).Body.String(), ": heartbeat\n", "")
	body = regexp.MustCompile(`(?m)^id: .*`).ReplaceAllStringFunc(body, func(line string) string {
		at, err := parseCursor(strings.TrimPrefix(line, "id: "))
		require.NoError(s.t, err)
		return "id: " + shift(at, -1)
	})
	return regexp.MustCompile(`"attempt":\d+`).ReplaceAllStringFunc(body, func(member string) string {
		attempt, err := strconv.ParseInt(strings.TrimPrefix(member, `"attempt":`), 10, 64)
		require.NoError(s.t, err)
		return fmt.Sprint(`"attempt":`, min(uint64(attempt-base.run), uint64(attempt-base.writer))) // the nearest base below it
	})
}

// streamBase returns the position before the first item of a run, or 0 if it has none.
func (s *service) streamBase(id string) int64 {
	d, err := s.Describe(s.t.Context(), id)
	if err != nil || len(d.Items) == 0 {
		return 0
	}
	return d.Items[0].Position - 1
}

func echoTool(_ context.Context, tool, in string, onText func(string) error) (string, error) {
	out := tool + "(" + in + ")"
	return out, onText(out)
}
