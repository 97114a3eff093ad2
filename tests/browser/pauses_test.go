package browser_test

import (
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

func TestPauseAWorkflowInABrowser(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.FillOrder(t)
	server := httptest.NewServer(monitor.New(runs.Engine.Store(), monitor.Options{Authorize: monitortest.Operate}))
	defer server.Close()
	b := startBrowser(t)
	text := func() string { return b.Eval("document.querySelector('main').innerText") }

	b.Open(server.URL)
	b.Click(`a[href*="page=pauses"]`)
	b.Eval(`document.querySelector('select').value = 'order', document.querySelector('[name=reason]').value = 'carrier is down'`)
	b.Click(`button[value="pause workflow"]`)
	require.Contains(t, text(), "The pause has begun")
	requireFitsAllScreens(t, b, "pauses")

	b.Open(server.URL)
	require.Regexp(t, "(?s)“order” has been paused for.*carrier is down", text())
	b.Click(`.notes a[href*="page=pauses"]`)
	b.Click(`button[value="resume workflow"]`)
	require.Regexp(t, "(?s)The pause has ended.*No workflow is paused", text())
}
