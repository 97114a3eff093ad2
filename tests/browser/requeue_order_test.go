package browser_test

import (
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

// The events 2 and 3 have one cause, and the earlier event 1 has another.
func TestRequeueByCauseKeepsTheOrderInABrowser(t *testing.T) {
	t.Parallel()
	s := monitortest.NewShop(t)
	s.BuryFourInOrder(t)
	server := httptest.NewServer(monitor.New(s.Store, monitor.Options{Authorize: monitortest.Operate, Outbox: s.Outbox}))
	defer server.Close()
	b := startBrowser(t)
	for _, page := range []string{"page=dead", "page=deliveries&status=dead"} {
		b.Open(server.URL + "/?" + page)
		b.Click(".causes a[href*='refused']")
		b.Click("[name=all][value^=requeue]")
		require.Contains(t, b.Eval(noticeText), "3 entries were requeued", page)
		require.Contains(t, b.Eval(noticeText), "extended by 1 earlier dead letter.", page)
	}
	require.Equal(t, []string{"1", "2", "3"}, s.PendingInOrder(t))
	require.Equal(t, []string{"1", "2", "3"}, s.DeliverInOrder(t))
	_, consoleMessages := b.Activity()
	require.Empty(t, consoleMessages)
}
