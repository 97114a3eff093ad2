package browser_test

import (
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

func TestSignalIsSuppliedAsTimelyInABrowser(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "order", nil, func(c *flow.Context, _ any) (any, error) { return flow.WaitForSignal[any](c, "shipped", time.Hour) })
	require.NoError(t, runs.Engine.Signal(t.Context(), "order", "shippd", nil, ""))
	runs.Clock.RunFor(t, time.Hour, runs.Engine)
	server := httptest.NewServer(monitor.New(runs.Engine.Store(), monitor.Options{Authorize: monitortest.Administer}))
	defer server.Close()
	page := server.URL + "/?page=execution&id=order"
	b := startBrowser(t)
	b.SetViewport(390, 800, false)

	b.Open(page)
	require.Equal(t, "false", b.Eval("document.documentElement.scrollWidth > innerWidth"))
	b.Eval("document.querySelector('#signal').open = true, document.querySelector('#signal textarea').value = '7'")
	b.Click("#signal button")
	require.Contains(t, b.Eval("document.body.innerText"), "The signal would be late")
	require.Equal(t, 1, runs.Describe(t, "order").UnreadSignals)

	b.Open(page)
	b.Eval(`document.querySelector('#supply textarea').value = '{\n"parcel": 7}'`)
	b.Click("#supply button")
	require.Contains(t, b.Eval("document.body.innerText"), `keeps 1 unexpected signal "shippd" unread`)
	b.Click(".danger")
	require.Equal(t, "The signal was supplied as timely.", b.Eval(noticeText))

	runs.Drain(t)
	require.Equal(t, "DONE", runs.Describe(t, "order").Summary.Status)
}
