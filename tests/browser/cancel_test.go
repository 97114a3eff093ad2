package browser_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/tests/monitortest"
)

func TestUnknownFilterOffersNoCancellationInABrowser(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "waits", nil, monitortest.WaitForever)
	m := serveSwitchableMonitor(t, runs)
	b := startBrowser(t)
	for filter, field := range map[string]string{"customer=bob": "customer", "prefix=50%": "prefix", "preview=cancel&flow=a": "flow"} {
		b.Open(m.URL + "/?page=executions&" + filter)
		require.Equal(t, "Filter not understood", b.Eval(headingText))
		require.Contains(t, b.Eval("document.body.innerText"), "“"+field+"”")
		require.Equal(t, "0", b.Eval("document.querySelectorAll('#cancel-matching, .danger').length"))
	}
}

func TestCancellingChildrenWarnsOfTheirParentsInABrowser(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	monitortest.StartFamilies(t, runs.Engine, 2, monitortest.WaitForever)
	m := serveSwitchableMonitor(t, runs)
	b := startBrowser(t)
	b.Open(m.URL + "/?page=execution&id=trip-1/hotel")
	b.Eval("document.querySelector('#cancel').open = true")
	require.Contains(t, b.Eval("document.querySelector('#cancel').innerText"), "Its parent “trip-1” can then fail")
	b.Open(m.URL + "/?page=executions&definition=hotel")
	b.Click("#cancel-matching")
	require.Contains(t, b.Eval("document.querySelector('#parents').innerText"), "2 parents that are not selected can then fail")
	requirePageFits(t, b, "cancel-children")
	b.Click(".danger")
	runs.Drain(t)
	require.Equal(t, "FAILED", runs.Describe(t, "trip-1").Summary.Status, "the warning is true")
}
