package main

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestDraftIsDiscardedAfter48Hours(t *testing.T) {
	t.Parallel()
	var mu sync.Mutex
	calls := map[string][]string{}
	s := newService(t, func(_ context.Context, tool, in string, _ func(string) error) (string, error) {
		mu.Lock()
		defer mu.Unlock()
		calls[tool] = append(calls[tool], in)
		return tool + "(" + in + ")", nil
	})
	_, err := s.agent.Start(t.Context(), "ignored", request{Question: "ignored"})
	require.NoError(t, err)
	_, err = flow.Register[string, string](s.newEngine(), "agent", nil).Start(t.Context(), "approved", "approved") // an older input
	require.NoError(t, err)

	s.clock.RunFor(t, 48*time.Hour-time.Second, s.Engine)
	mongostoretest.RequireStatus(t, s.Store(), "ignored", "WAITING")
	require.Equal(t, http.StatusOK, s.put("/runs/approved/approve").Code)
	s.clock.RunFor(t, time.Second, s.Engine)

	mongostoretest.RequireStatus(t, s.Store(), "ignored", "DONE")
	require.Equal(t, "discard(draft(summarize(search(ignored))))\n", s.put("/runs/ignored?question=ignored").Body.String())
	require.Equal(t, []string{"draft(summarize(search(approved)))"}, calls["publish"])
	require.Len(t, calls["draft"], 2, "a replay calls no tool")
	require.Equal(t, []string{"2024-01-02T00:00:00Z", "2024-01-03T00:00:00Z"}, calls["digest"])
	require.Equal(t, http.StatusBadRequest, s.put("/runs/ignored/approve").Code)
}

func TestTenantsAreLimitedAndPayingOnesGoFirst(t *testing.T) {
	t.Parallel()
	var calls mongotest.LogBuffer
	s := newService(t, func(_ context.Context, tool, in string, _ func(string) error) (string, error) {
		_, err := calls.Write([]byte(tool + " " + in + "\n"))
		return in, err
	})
	drainUnder := func(model *flow.Quota) {
		require.NoError(t, s.SetQuota(t.Context(), "model", "", model))
		_, err := s.Drain(t.Context())
		require.NoError(t, err)
	}
	var users sync.WaitGroup
	t.Cleanup(users.Wait)
	for id, form := range map[string]string{
		"a1": "tenant=a", "a2": "tenant=a", "a3": "tenant=a", "z": "tenant=z&paying=true", "n1": "", "n2": "", "n3": "",
	} {
		users.Go(func() { s.put("/runs/" + id + "?question=" + id + "&" + form) })
		require.Eventually(t, func() bool {
			_, err := s.Describe(t.Context(), id)
			return err == nil
		}, mongotest.Timeout, 5*time.Millisecond)
	}

	drainUnder(&flow.Quota{Concurrency: -1})
	require.Equal(t, 2, strings.Count(calls.String(), "search a"))
	require.Equal(t, 3, strings.Count(calls.String(), "search n"), "runs without a tenant do not wait for each other")
	before := calls.String()
	drainUnder(&flow.Quota{Rate: 1, Per: time.Hour})
	require.Equal(t, before+"summarize z\n", calls.String(), "the draft needs the model too")
	drainUnder(nil)
	require.Equal(t, 2, strings.Count(calls.String(), "draft a"), "a run keeps its slot while it waits for approval")
}

func TestTenantWaitsOnceItHasUsedUpItsTokens(t *testing.T) {
	t.Parallel()
	var calls mongotest.LogBuffer
	s := newService(t, func(_ context.Context, tool, in string, _ func(string) error) (string, error) {
		_, err := calls.Write([]byte(tool + " " + in[:1] + "\n"))
		return in, err
	})
	s.mustPut("/runs/a/start?tenant=a&question=" + strings.Repeat("a", 4**tenantTokens))
	s.mustPut("/runs/b/start?tenant=b&question=b")

	s.clock.RunFor(t, *modelPer-time.Second, s.Engine)
	require.Contains(t, calls.String(), "summarize a", "a prompt may exceed the whole quota")
	require.NotContains(t, calls.String(), "draft a")
	require.Contains(t, calls.String(), "draft b", "another tenant has its own tokens")

	s.clock.RunFor(t, time.Second+*modelPer/16, s.Engine) // tokens count for slightly longer than the period
	require.Contains(t, calls.String(), "draft a")
}

func TestCancelAndDeadlineEndTheCallInProgress(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct{ tool, outcome string }{{"search", "cancelled"}, {"summarize", "timed out"}, {"draft", "timed out"}} {
		t.Run(tt.tool, func(t *testing.T) {
			t.Parallel()
			var s *service
			causes := make(chan error, 1)
			s = newService(t, func(ctx context.Context, tool, in string, _ func(string) error) (string, error) {
				switch {
				case tool != tt.tool:
					return in, nil
				case tt.outcome == "cancelled":
					s.put("/runs/r/cancel")
				default:
					s.clock.Advance(10 * time.Second)
				}
				<-ctx.Done()
				causes <- context.Cause(ctx)
				return "", ctx.Err()
			})
			s.mustPut("/runs/r/start?timeout=10s")
			s.clock.RunFor(t, 0, s.Engine)

			require.ErrorIs(t, mongotest.Receive(t, causes), flow.ErrCancelled)
			require.Contains(t, s.do(http.MethodGet, "/runs/r/events").Body.String(), `data: {"outcome":"`+tt.outcome+`"}`)
			require.Equal(t, http.StatusConflict, s.put("/runs/r").Code)
		})
	}
}

func TestCancelDoesNotHideAPublication(t *testing.T) {
	t.Parallel()
	var s *service
	var hasFailed bool
	s = newService(t, func(ctx context.Context, tool, in string, onText func(string) error) (string, error) {
		if tool == "publish" && !hasFailed {
			hasFailed = true
			s.put("/runs/r/cancel")
			return "", errors.New("the reply was lost")
		}
		return echoTool(ctx, tool, in, onText)
	})
	s.mustPut("/runs/r/start?question=q")
	s.mustPut("/runs/r/approve")
	s.clock.RunFor(t, time.Minute, s.Engine)

	require.Equal(t, "publish(draft(summarize(search(q))))\n", s.put("/runs/r?question=q").Body.String())
}

// registerVersion0 registers the workflows as they were before they had a stream. Each run stops at the tool that its ID names.
func registerVersion0(e *flow.Engine) *flow.Workflow[request, string] {
	use := func(c *flow.Context, tool string) (string, error) {
		return flow.Step(c, tool, func(context.Context) (string, error) {
			if strings.HasPrefix(c.RunID(), tool) {
				return "", errors.New("down")
			}
			return "old " + tool, nil
		})
	}
	researcher := flow.Register(e, "researcher", func(c *flow.Context, _ request) (string, error) {
		_, _ = use(c, "search")
		return use(c, "summarize")
	})
	return flow.Register(e, "agent", func(c *flow.Context, req request) (string, error) {
		_, _ = flow.RunChild(c, researcher, c.RunID()+"/research", req)
		_, _ = use(c, "draft")
		_, _ = flow.WaitForSignal[bool](c, "approval", 48*time.Hour)
		return use(c, "publish")
	})
}

func TestRunOfVersion1ContinuesWithItsStream(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newService(t, echoTool)
	older := s.newEngine()
	w := &workflows{call: func(ctx context.Context, tool, in string, onText func(string) error) (string, error) {
		if tool == "draft" {
			return "", errors.Join(onText("void"), errors.New("down"))
		}
		return echoTool(ctx, tool, in, onText)
	}}
	w.researcher = flow.Register(older, "researcher", w.research)
	_, err := flow.Register(older, "agent", func(c *flow.Context, req request) (string, error) {
		return w.answerWithoutBudget(c, req, flow.Version(c, 1))
	}).Start(t.Context(), "r", request{})
	require.NoError(t, err)
	s.clock.RunFor(t, 0, older)
	s.mustPut("/runs/r/approve")
	s.clock.RunFor(t, time.Minute, s.Engine)

	require.Regexp(t, `(?s)^retry: 500\nid: 4.0\ndata: {"attempt":3,"discard":true}.*"text":"draft.*"outcome":"done"`, s.events("r", "3"))
}

func TestRunsOfVersion0Continue(t *testing.T) {
	t.Parallel()
	s := newService(t, echoTool)
	want := map[string]string{
		"summarize": "publish(draft(summarize(old search)))", "draft": "publish(draft(old summarize))",
		"review": "publish(old draft)", "publish": "publish(old draft)",
	}
	older := s.newEngine()
	agent := registerVersion0(older)
	for id := range want {
		_, err := agent.Start(t.Context(), id, request{})
		require.NoError(t, err)
	}
	s.mustPut("/runs/publish/approve")
	s.clock.RunFor(t, 0, older)
	for id := range want {
		require.NoError(t, s.CheckReplay(t.Context(), id))
		require.NoError(t, s.CheckReplay(t.Context(), id+"/research"))
		s.mustPut("/runs/" + id + "/approve")
	}
	s.clock.RunFor(t, time.Minute, s.Engine)

	for id, result := range want {
		require.Equal(t, result+"\n", s.put("/runs/"+id).Body.String())
	}
}
