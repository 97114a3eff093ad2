package browser_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

// serveBehindGateway serves pages like a proxy that times out: it passes on the first POST request, but answers it with status 504.
func serveBehindGateway(t *testing.T, pages http.Handler) string {
	var hasTimedOut atomic.Bool
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodPost || hasTimedOut.Swap(true) {
			pages.ServeHTTP(w, r)
			return
		}
		pages.ServeHTTP(httptest.NewRecorder(), r)
		http.Error(w, "Gateway Timeout", http.StatusGatewayTimeout)
	}))
	t.Cleanup(server.Close)
	return server.URL
}

// goBack returns to the previous page, and waits until the browser has restored its forms, which it does when the page has loaded.
func goBack(b *browser) {
	run(b, chromedp.NavigateBack())
	run(b, chromedp.WaitReady(chromedp.CSS("footer")))
}

const (
	openSignalForm = "document.querySelector('#signal').open = true"
	typedPayload   = "document.querySelector('#signal textarea').value"
	mainText       = "document.querySelector('main').innerText"
)

func typeSignal(b *browser, payload string) {
	b.Eval(openSignalForm)
	b.Eval(typedPayload + " = ''")
	run(b, chromedp.SendKeys(chromedp.CSS("#signal textarea"), payload))
	b.Click("#signal button")
}

func TestSignalArrivesOnceAfterGoingBack(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "order-7", nil, func(c *flow.Context, _ any) (any, error) { return flow.WaitForSignal[any](c, "paid", 0) })
	server := serveBehindGateway(t, monitor.New(runs.Engine.Store(), monitor.Options{Authorize: monitortest.Operate}))
	b := startBrowser(t)
	b.Open(server + "/?page=execution&id=order-7")
	typeSignal(b, `{"cents": 500}`)
	goBack(b)
	require.JSONEq(t, `{"cents": 500}`, b.Eval(typedPayload))
	b.Eval(openSignalForm)
	b.Click("#signal button")
	require.Equal(t, 1, runs.Describe(t, "order-7").UnreadSignals)
	require.Contains(t, b.Eval(noticeText), "This signal had been sent already")
	requireFitsAllScreens(t, b, "signal-repeated")

	b.Click(".confirm button")
	require.Equal(t, "The signal was sent.", b.Eval(noticeText))
	require.Equal(t, 2, runs.Describe(t, "order-7").UnreadSignals)
	typeSignal(b, `{"cents":500}`)
	require.Contains(t, b.Eval(noticeText), "had been sent 2 times already")
	goBack(b)
	typeSignal(b, `{"cents": 501}`)
	require.Equal(t, "The signal was sent.", b.Eval(noticeText))
	require.Equal(t, 3, runs.Describe(t, "order-7").UnreadSignals)
}

// The form preselects the signal that the run waits for, so a restored payload would be sent under the next signal's name.
func TestPayloadIsNotRestoredForAnotherSignal(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "order-7", nil, func(c *flow.Context, _ any) (any, error) {
		_, _ = flow.WaitForSignal[any](c, "paid", 0)
		return flow.WaitForSignal[any](c, "shipped", 0)
	})
	server := serveBehindGateway(t, monitor.New(runs.Engine.Store(), monitor.Options{Authorize: monitortest.Operate}))
	b := startBrowser(t)
	b.Open(server + "/?page=execution&id=order-7")
	typeSignal(b, "true")
	runs.Drain(t)
	goBack(b)
	require.Equal(t, "shipped", b.Eval("document.querySelector('#signal :checked').value"))
	require.Empty(t, b.Eval(typedPayload))
	typeSignal(b, "true")
	require.Equal(t, "The signal was sent.", b.Eval(noticeText))
}

// A browser restores ticks by their position, and the first row is another one after the requeue.
func TestTickIsNotRestoredOnAnotherRow(t *testing.T) {
	t.Parallel()
	s := monitortest.NewShop(t)
	s.Emit(t, "order-1", "")
	s.Emit(t, "order-2", "")
	s.Deliver(t, func(string) error { return &monitortest.PermanentError{Err: errors.New("card expired")} })
	server := serveBehindGateway(t, monitor.New(s.Store, monitor.Options{Authorize: monitortest.Operate}))
	b := startBrowser(t)
	b.Open(server + "/?page=dead")
	run(b, chromedp.Click(chromedp.CSS("tbody tr:first-child [type=checkbox]")))
	b.Click("[name=do][value=requeue]")
	goBack(b)
	require.Equal(t, "1", b.Eval("document.querySelectorAll('[type=checkbox]').length"))
	require.Equal(t, "0", b.Eval("document.querySelectorAll(':checked').length"))
}
