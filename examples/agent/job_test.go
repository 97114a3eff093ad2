package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// changeBudget executes runs until the run "r" has answered, and returns the HTTP status.
func (s *service) changeBudget(credits int, key string) int {
	s.t.Helper()
	codes := make(chan int, 1)
	put := func() { codes <- s.put(fmt.Sprintf("/runs/r/budget?credits=%d&key=%s", credits, key)).Code }
	go put()
	for deadline := time.Now().Add(mongotest.Timeout); time.Now().Before(deadline); {
		select {
		case code := <-codes:
			if code != http.StatusGatewayTimeout {
				return code
			}
			go put()
		case <-time.After(10 * time.Millisecond):
			s.clock.RunFor(s.t, 0, s.Engine)
		}
	}
	return http.StatusGatewayTimeout
}

func (s *service) requireState(status, stage string, spent, budget int) {
	s.t.Helper()
	want := fmt.Sprintf(`{"status":%q,"state":{"stage":%q,"spent":%d,"budget":%d}}`, status, stage, spent, budget)
	require.JSONEq(s.t, want, s.do(http.MethodGet, "/runs/r").Body.String())
}

// The browser tests change the budget during a call of the model.
func TestBudgetChangesUntilThePublication(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	var failing atomic.Value
	s := newService(t, func(_ context.Context, tool, in string, _ func(string) error) (string, error) {
		if failing.Load() == tool {
			return "", errors.New("down")
		}
		return in, nil
	})
	runUntil := func(tool string) { failing.Store(tool); s.clock.RunFor(t, time.Minute, s.Engine) }
	s.mustPut("/runs/r/start")
	require.Contains(t, s.do(http.MethodGet, "/runs/r").Body.String(), `"state":null`)

	runUntil("search")
	require.Equal(t, http.StatusUnprocessableEntity, s.changeBudget(9, "low"))
	s.requireState("WAITING", "research", 10, 100)
	require.Equal(t, http.StatusOK, s.changeBudget(10, "a"))
	runUntil("draft")
	require.Equal(t, http.StatusOK, s.changeBudget(29, "b"))
	s.requireState("WAITING", "budget", 10, 29)
	require.Equal(t, http.StatusOK, s.changeBudget(30, "c"))
	require.Equal(t, http.StatusOK, s.changeBudget(31, "d"))
	s.requireState("WAITING", "draft", 30, 31)
	runUntil("publish")
	require.Equal(t, http.StatusOK, s.changeBudget(40, "approve"))
	require.Equal(t, http.StatusOK, s.changeBudget(31, "d"), "a late retry")
	s.requireState("WAITING", "review", 30, 40)
	s.mustPut("/runs/r/approve")
	runUntil("")

	require.Equal(t, http.StatusBadRequest, s.changeBudget(60, "f"))
	require.Equal(t, http.StatusUnprocessableEntity, s.changeBudget(9, "low"))
	s.requireState("DONE", "publish", 35, 40)
}

func TestApprovedDraftIsDiscardedIfTheBudgetStaysTooLow(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newService(t, echoTool)
	s.mustPut("/runs/r/start")
	require.Equal(t, http.StatusOK, s.changeBudget(30, "a"))
	s.mustPut("/runs/r/approve")
	s.clock.RunFor(t, 49*time.Hour, s.Engine)

	s.requireState("DONE", "discard", 30, 30)
	require.NoError(t, s.Delete(t.Context(), childID("r", "draft")))
	require.Contains(t, s.events("r", ""), `"outcome":"done"`)
}

func TestTerminateEndsTheRetriesOfAPublication(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	var attempts atomic.Int64
	s := newService(t, func(_ context.Context, tool, in string, _ func(string) error) (string, error) {
		if tool == "publish" {
			return "", fmt.Errorf("attempt %d has failed", attempts.Add(1))
		}
		return in, nil
	})
	s.mustPut("/runs/r/start")
	s.mustPut("/runs/r/approve")
	s.clock.RunFor(t, time.Second, s.Engine)
	require.Positive(t, attempts.Swap(0))
	require.NoError(t, s.Terminate(t.Context(), "r", ""))
	s.clock.RunFor(t, time.Hour, s.Engine)

	require.Zero(t, attempts.Load())
}

// The run handles the last change exactly at the deadline, when no time is left.
func TestBudgetChangeDoesNotExtendTheReview(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newService(t, echoTool)
	s.mustPut("/runs/r/start")
	s.clock.RunFor(t, 47*time.Hour, s.Engine)
	require.Equal(t, http.StatusOK, s.changeBudget(50, "a"))
	require.NoError(t, s.Signal(t.Context(), "r", "budget", 60, ""))
	s.clock.Advance(time.Hour)
	s.clock.RunFor(t, 0, s.Engine)

	s.requireState("DONE", "discard", 30, 60)
}

func TestChildThatCompletesDoesNotHideACancellation(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, stage := range []string{"research", "draft"} {
		s := newService(t, echoTool)
		e := s.newEngine()
		w := new(workflows)
		outlast := func(c *flow.Context) (string, error) {
			if c.RunID() == childID("r", stage) {
				_ = flow.Sleep(c, "until cancelled", time.Hour)
				_ = flow.Sleep(c, "afterwards", time.Second)
			}
			return "", nil
		}
		w.researcher = flow.Register(e, "researcher", func(c *flow.Context, _ request) (string, error) { return outlast(c) })
		w.writer = flow.Register(e, "writer", func(c *flow.Context, _ task) (string, error) { return outlast(c) })
		flow.Register(e, "agent", w.answer)
		s.mustPut("/runs/r/start")
		s.clock.RunFor(t, 0, e)
		s.mustPut("/runs/r/cancel")
		s.clock.RunFor(t, time.Minute, e)

		mongostoretest.RequireStatus(t, s.Store(), childID("r", stage), "DONE")
		s.requireState("CANCELLED", stage, map[string]int{"research": 10, "draft": 30}[stage], 100)
	}
}

func TestEarlyApprovalDoesNotHoldACancellation(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newService(t, func(context.Context, string, string, func(string) error) (string, error) {
		return "", errors.New("503")
	})
	s.mustPut("/runs/r/start")
	s.mustPut("/runs/r/approve")
	s.clock.RunFor(t, 0, s.Engine)
	s.mustPut("/runs/r/cancel")
	s.clock.RunFor(t, time.Second, s.Engine)

	s.requireState("CANCELLED", "research", 10, 100)
}

func TestStatusOfAnUnansweredRequest(t *testing.T) {
	t.Parallel()
	for want, err := range map[int]error{
		http.StatusGone: flow.ErrNoReply, http.StatusTooManyRequests: flow.ErrTooManySignals,
		http.StatusGatewayTimeout: context.DeadlineExceeded,
	} {
		w := httptest.NewRecorder()
		reply(w, "ok", fmt.Errorf("wrapped: %w", err))
		require.Equal(t, want, w.Code)
	}
}
