package browser_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/tests/monitortest"
)

const headingText = "document.querySelector('h1').textContent"

func TestRedoInABrowser(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	deploy := monitortest.NewBadDeploy(runs.Engine)
	deploy.Order(t, "order", 12)
	deploy.Order(t, monitortest.Declined, 1)
	m := serveSwitchableMonitor(t, runs)
	b := startBrowser(t)
	b.Open(m.URL)
	require.Equal(t, "1 problem needs attention", b.Eval(headingText))
	requirePageFits(t, b, "failures-overview")
	b.Click("[aria-label=Problems] a")
	require.Contains(t, b.Eval("document.querySelector('#redo-preview').innerText"), "step charge, in 12 runs")
	requirePageFits(t, b, "failures-preview")
	_, consoleMessages := b.Activity()
	require.Empty(t, consoleMessages)
	b.Click("form.filter button") // the form must keep the selection
	require.Equal(t, "Redo 12 runs", b.Eval("document.querySelector('.danger').textContent"))
	m.requireButtonIsGuarded(t, b, ".danger")
	deploy.IsFixed.Store(true)
	b.Click(".danger")
	require.Equal(t, "12 runs have begun again.", strings.TrimSpace(b.Eval(noticeText)))
	runs.Drain(t)
	require.Equal(t, "DONE", runs.Describe(t, "order-12").Summary.Status)

	b.Open(m.URL + "/?page=stuck")
	requirePageFits(t, b, "failures-stuck")
	b.Click("[aria-label=Notes] a")
	b.Click("#failure-groups a.id")
	requirePageFits(t, b, "failures-run")
	b.Click("#redo")
	require.Equal(t, "Redo “declined-1”?", b.Eval(headingText))
	b.Click(".danger")
	require.Equal(t, "1 run was resumed.", strings.TrimSpace(b.Eval(noticeText)))
	runs.Drain(t)
	b.Open(m.URL)
	require.Equal(t, "Nothing is stuck", b.Eval(headingText))
}
