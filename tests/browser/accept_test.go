package browser_test

import (
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

func TestDifferencesAreAcceptedInABrowser(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.FillRollback(t, "a", "b", "c")
	server := httptest.NewServer(monitor.New(runs.Engine.Store(), monitor.Options{Authorize: monitortest.Administer}))
	defer server.Close()
	b := startBrowser(t)
	b.SetViewport(390, 800, false)

	b.Open(server.URL + "/?page=execution&id=a")
	require.Equal(t, "false", b.Eval("document.documentElement.scrollWidth > innerWidth"))
	b.Click("[value='accept differences']")
	require.Contains(t, b.Eval("document.body.innerText"), "1 × missed call \"step fraud\"\n1 × missed call \"step mail\"")
	require.Empty(t, runs.Describe(t, "a").AcceptedDifferences)
	b.Click(".danger")
	require.Equal(t, "1 run's differences were accepted.", b.Eval(noticeText))
	require.Contains(t, b.Eval("document.body.innerText"), "Accepted differences")

	b.Open(server.URL + "/?page=stuck")
	b.Click("[value='accept cause']")
	require.Contains(t, b.Eval("document.body.innerText"), `2 × missed call "step mail"`)
	b.Click(".danger")
	require.Equal(t, "2 runs' differences were accepted.", b.Eval(noticeText))

	runs.Drain(t)
	for _, id := range []string{"a", "b", "c"} {
		require.Equal(t, "DONE", runs.Describe(t, id).Summary.Status)
	}
	_, consoleMessages := b.Activity()
	require.Empty(t, consoleMessages)
}
