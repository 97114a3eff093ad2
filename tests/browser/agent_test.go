package browser_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const awaitingApproval = "Waiting for your approval"

// The cases share one browser and one service, because starting those takes most of the time.
func TestAgentInABrowser(t *testing.T) {
	t.Parallel()
	findChromium(t)
	s := startAgentService(t)
	p := agentPage{startBrowser(t)}
	for _, tt := range []struct {
		name string
		test func(*testing.T, *agentService, agentPage)
	}{
		{"Streaming", testAgentStreams},
		{"MarkupStaysText", testAgentShowsMarkupAsText},
		{"Budget", testAgentChangesItsBudgetDuringAModelCall},
		{"DroppedConnection", testAgentResumesInAnotherProcess},
		{"ProxyError", testAgentResumesAfterAProxyError},
		{"Reload", testAgentResumesAfterAReload},
		{"RetriedStep", testAgentShowsARetriedStepOnce},
		{"Cancel", testAgentCancelEndsTheModelCall},
		{"Failure", testAgentShowsFailures},
		{"Deadline", testAgentShowsATimeout}, // is last, because it may leave a call of the model behind
	} {
		passed := t.Run(tt.name, func(t *testing.T) {
			p.t = t
			p.Open(s.front.URL)
			tt.test(t, s, p)
		})
		require.True(t, passed, "a later case could get this one's call of the model")
	}
	requests, _ := p.Activity()
	for _, request := range requests {
		require.True(t, strings.HasPrefix(request, s.front.URL+"/") || request == "data:,", "the browser requested %s", request)
	}
}

func testAgentStreams(t *testing.T, s *agentService, p agentPage) {
	p.ask("Why is the sky blue?")
	model := s.nextDraft(t)
	p.await("status", "Writing the draft…")
	require.Equal(t, "Why is the sky blue?", p.text("question"))
	model.write("Air scatters")
	p.await("draft", "Air scatters")
	model.write(" blue \xe2\x98") // the rest of the character follows
	p.await("draft", "Air scatters blue ")
	require.Equal(t, "Cancel,Change", p.controls())
	model.finish("\x80 light.")
	p.await("status", awaitingApproval)
	require.Equal(t, "Air scatters blue ☀ light.", p.text("draft"))
	require.Equal(t, "Cancel,Change,Approve,Reject", p.controls())

	p.press("approve")
	p.await("status", "Done")
	require.Equal(t, "publish(Air scatters blue ☀ light.)", p.text("detail"))
	require.Equal(t, "Ask another question", p.controls())
	require.Equal(t, "status", p.Eval("document.activeElement.id"), "the focus leaves a hidden button")
	_, messages := p.Activity()
	require.Empty(t, messages)
}

func testAgentShowsMarkupAsText(t *testing.T, s *agentService, p agentPage) {
	text := "<img src=x onerror=alert(1)><b>&amp;</b>\n\ndata: {\"outcome\":\"failed\"}\n\nid: 99\n" + strings.Repeat("w", 200)
	p.SetViewport(320, 640, true)
	defer p.SetViewport(1000, 800, false)
	p.ask(text)
	s.nextDraft(t).finish(text)
	p.await("status", awaitingApproval)
	p.press("reject")
	p.await("status", "Done")

	require.Equal(t, []string{text, text, "discard(" + text + ")"}, []string{p.text("question"), p.text("draft"), p.text("detail")})
	require.Equal(t, "0", p.Eval("document.querySelectorAll('img, b').length"))
	require.Equal(t, "320", p.Eval("document.documentElement.scrollWidth"))
}

// beginDraft returns once the page shows the draft "one".
func beginDraft(t *testing.T, s *agentService, p agentPage) *draftCall {
	p.ask("Count")
	model := s.nextDraft(t)
	model.write("one")
	p.await("draft", "one")
	return model
}

func testAgentChangesItsBudgetDuringAModelCall(t *testing.T, s *agentService, p agentPage) {
	model := beginDraft(t, s, p)
	p.await("spent", "Spent 30 of 100 credits")
	p.changeBudget("29")
	p.await("error", "Could not confirm the budget: the run has already spent more than that\n")
	p.changeBudget("30")
	p.await("spent", "Spent 30 of 30 credits")
	model.finish(" two")
	p.await("status", awaitingApproval)
	p.press("approve")
	p.await("status", "Waiting for a higher budget")
	requireFitsAllScreens(t, p.browser, "agent")
	p.changeBudget("50")
	p.await("detail", "publish(one two)")
	p.await("spent", "Spent 35 of 50 credits")
}

func testAgentResumesInAnotherProcess(t *testing.T, s *agentService, p agentPage) {
	model := beginDraft(t, s, p)
	s.switchProcess()
	model.write(" two")
	p.await("draft", "one two")
	require.NotEmpty(t, s.lastEventID.Load())
	s.switchProcess()
	model.finish(" three")
	p.await("status", awaitingApproval)
	require.Equal(t, "one two three", p.text("draft"))
	require.Empty(t, p.text("connection"))
}

func testAgentResumesAfterAProxyError(t *testing.T, s *agentService, p agentPage) {
	model := beginDraft(t, s, p)
	s.rejectNext.Store(true)
	s.switchProcess()
	model.finish(" two")
	p.await("status", awaitingApproval)
	require.False(t, s.rejectNext.Load())
	require.Equal(t, "one two", p.text("draft"))
}

func testAgentResumesAfterAReload(t *testing.T, s *agentService, p agentPage) {
	model := beginDraft(t, s, p)
	address := p.Eval("location")
	p.Open(address)
	p.await("draft", "one")
	model.finish(" two")
	p.await("status", awaitingApproval)
	p.press("approve")
	p.await("status", "Done")

	p.Open(address)
	p.await("status", "Done")
	require.Equal(t, []string{"Count", "one two", "publish(one two)"}, []string{p.text("question"), p.text("draft"), p.text("detail")})
}

func testAgentShowsARetriedStepOnce(t *testing.T, s *agentService, p agentPage) {
	beginDraft(t, s, p).breakOff()
	s.nextDraft(t).finish("one two")
	p.await("status", awaitingApproval)
	require.Equal(t, "one two", p.text("draft"))

	p.Open(p.Eval("location"))
	p.await("status", awaitingApproval)
	require.Equal(t, "one two", p.text("draft"))
}

func testAgentCancelEndsTheModelCall(t *testing.T, s *agentService, p agentPage) {
	model := beginDraft(t, s, p)
	p.press("cancel")
	mongotest.Receive(t, model.ended, "the end of the model's call")
	p.await("status", "Cancelled")
	require.Equal(t, "one", p.text("draft"))
	require.Equal(t, "Ask another question", p.controls())
}

func testAgentShowsFailures(t *testing.T, s *agentService, p agentPage) {
	s.rejectNext.Store(true)
	p.Eval("document.querySelector('textarea').value = 'Count'")
	p.press("ask button")
	p.await("error", "Could not start: no process is ready\n")

	p.ask("Count")
	s.nextDraft(t).reject()
	p.await("status", "Failed")
	require.Contains(t, p.text("detail"), "tool draft: 400 Bad Request")

	p.Open(s.front.URL + "/?run=unknown")
	p.await("status", "This run cannot be shown")
}

// The model never answers, so the deadline passes at some stage before the review.
func testAgentShowsATimeout(t *testing.T, _ *agentService, p agentPage) {
	p.Eval("document.querySelector('select').selectedOptions[0].value = '1s'")
	p.ask("Count")
	p.await("status", "Timed out")
	require.Equal(t, "Ask another question", p.controls())
}
