package main

import (
	"context"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

func TestDraftIsDiscardedAfter48Hours(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	var clock mongostoretest.Clock // starts at midnight on 1 January 2024
	store, err := mongostore.New(client, mongostore.Config{Database: database, Clock: &clock})
	require.NoError(t, err)
	e, err := flow.New(store, flow.Options{})
	require.NoError(t, err)
	var mu sync.Mutex
	calls := map[string][]string{}
	agent := register(e, func(_ context.Context, tool, in string) (string, error) {
		mu.Lock()
		defer mu.Unlock()
		calls[tool] = append(calls[tool], in)
		return tool + "(" + in + ")", nil
	})
	put := func(path string) *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		newAPI(e, agent).ServeHTTP(w, httptest.NewRequest(http.MethodPut, path, nil))
		return w
	}
	for _, id := range []string{"ignored", "approved"} {
		_, err = agent.Start(t.Context(), id, id)
		require.NoError(t, err)
	}

	clock.RunFor(t, 48*time.Hour-time.Second, e)
	mongostoretest.RequireStatus(t, e.Store(), "ignored", "WAITING")
	require.Equal(t, http.StatusOK, put("/runs/approved/approve").Code)
	clock.RunFor(t, time.Second, e)

	mongostoretest.RequireStatus(t, e.Store(), "ignored", "DONE")
	require.Equal(t, "discard(draft(summarize(search(ignored))))\n", put("/runs/ignored").Body.String())
	require.Equal(t, []string{"draft(summarize(search(approved)))"}, calls["publish"])
	require.Len(t, calls["draft"], 2, "a replay calls no tool")
	require.Equal(t, []string{"2024-01-02T00:00:00Z", "2024-01-03T00:00:00Z"}, calls["digest"])
	for _, path := range []string{"/runs/ignored/approve", "/runs/unknown/approve", "/runs/%00"} {
		require.Equal(t, http.StatusBadRequest, put(path).Code, path)
	}
}
