package browser_test

import (
	"net/http/httptest"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/monitortest"
)

func serveSite(t *testing.T, s *monitortest.Site) string {
	server := httptest.NewServer(monitor.New(s.Store, monitor.Options{Authorize: monitortest.Operate, Outbox: s.Outbox, Engines: s.Engines()}))
	t.Cleanup(server.Close)
	return server.URL
}

func TestEmptyListLeadsToTheOtherLists(t *testing.T) {
	t.Parallel()
	s := monitortest.NewSite(t)
	s.FillIncident(t)
	server := serveSite(t, s)
	b := startBrowser(t)
	for _, c := range []struct{ page, claim, count, link, cause string }{
		{"dead", "No dead letters here.", "1 delivery is dead-lettered", "status=dead", "no such mailbox"},
		{"stuck", "Nothing is stuck here.", "1 delivery is failing", "page=failing", "connection reset"},
		{"overview", "Nothing is stuck here", "1 execution is stuck", "page=stuck", "connection reset"},
	} {
		b.Open(server + "/?queue=-&page=" + c.page)
		if assert.Contains(t, b.Eval(mainText), c.count) {
			require.Contains(t, b.Eval(mainText), c.claim)
			requireFitsAllScreens(t, b, "elsewhere-"+c.page)
			b.Click(".elsewhere a[href*='" + c.link + "']")
			require.Contains(t, b.Eval(mainText), c.cause)
		}
	}
}

func search(b *browser, id string) {
	b.Eval("document.querySelector('[type=search]').value = ''")
	run(b, chromedp.SendKeys(chromedp.CSS("[type=search]"), id))
	b.Eval("document.querySelector('[role=search]').append(document.createElement('button'))")
	b.Click("[role=search] button")
}

func TestEverySearchBoxFindsEveryID(t *testing.T) {
	t.Parallel()
	s := monitortest.NewSite(t)
	s.Emit(t, "order-7", "")
	s.Publish(t, outbox.Message{ID: "evt-1", Type: "order.placed.v1", Payload: 1, Handlers: []string{"mail"}},
		outbox.Message{ID: "evt-2", Type: "order.placed.v1", Payload: 2, Handlers: []string{"mail", "ledger"}})
	server := serveSite(t, s)
	b := startBrowser(t)
	b.Open(server + "/?page=execution&id=order-7")
	entryID := b.Eval("document.querySelector('.entry-id').textContent")
	for _, from := range []string{"/", "/?page=outbox", "/?queue=imports&page=dead"} {
		for id, heading := range map[string]string{"evt-1": "evt-1", "mail:evt-2": "evt-2", entryID: "order-7"} {
			b.Open(server + from)
			search(b, id)
			assert.Equal(t, heading, b.Eval("document.querySelector('h1').textContent"), "%s from %s", id, from)
		}
		b.Open(server + from)
		search(b, "evt-2")
		require.Regexp(t, `(?s)ledger.*mail`, b.Eval(mainText))
	}
	requireFitsAllScreens(t, b, "search-event")

	outboxOnly := httptest.NewServer(monitor.New(nil, monitor.Options{Authorize: monitortest.View, Outbox: s.Outbox}))
	defer outboxOnly.Close()
	b.Open(outboxOnly.URL)
	search(b, "evt-1")
	require.Equal(t, "evt-1", b.Eval("document.querySelector('h1').textContent"))
}
