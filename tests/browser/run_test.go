package browser_test

import (
	"net/http/httptest"
	"net/url"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

// The bars are drawn without a console message from the content security policy, and the forms reach the run.
func TestRunInABrowser(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.FillOrder(t)
	odd := runs.FillOddNames(t)
	server := httptest.NewServer(monitor.New(runs.Engine.Store(), monitor.Options{Actions: true, ControlActions: true, PermanentActions: true}))
	defer server.Close()
	b := startBrowser(t)
	for _, id := range []string{odd[0], slices.MaxFunc(odd, func(a, b string) int { return len(a) - len(b) }), "order-1042"} {
		b.Open(server.URL + "/?page=execution&id=" + url.QueryEscape(id))
		for _, width := range []int{390, 1200} {
			b.SetViewport(width, 800, false)
			require.Equal(t, "false", b.Eval("document.documentElement.scrollWidth > innerWidth"), "%.20s is wider than %d", id, width)
			require.Equal(t, "true", b.Eval("Math.min(...[...document.querySelectorAll('.bar rect')].map(r => r.getBBox().width)) >= 2"))
		}
	}
	b.SetViewport(1080, 1090, false)
	savePicture(t, b, "monitor-run.png")

	b.Eval("document.querySelector('#signal').open = true, document.querySelector('textarea').value = '{\\n\"parcel\": 7}'")
	b.Click("#signal button")
	require.Equal(t, "The signal was sent.", b.Eval(noticeText))
	require.Equal(t, 1, runs.Describe(t, "order-1042").UnreadSignals)
	b.Eval("document.querySelector('#cancel').open = true")
	b.Click("#cancel button")
	runs.Drain(t)
	require.Equal(t, "CANCELLED", runs.Describe(t, "order-1042").Summary.Status)

	b.Open(server.URL + "/?page=execution&id=" + url.QueryEscape(odd[0]))
	b.Click("[value='terminate run']")
	b.Eval("document.querySelector('[name=reason]').value = 'a duplicate'")
	b.Click(".danger")
	require.Equal(t, "terminated by an operator: a duplicate", runs.Describe(t, odd[0]).Summary.Outcome)
	_, consoleMessages := b.Activity()
	require.Empty(t, consoleMessages)
}
