package monitor_test

import (
	"net/http"
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

func TestRequeueIncludesEarlierDeadLetters(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for name, c := range map[string]struct {
		page, action string
		requeued     func(*monitortest.Shop, testing.TB) []string
	}{
		"entries":    {"/?page=dead", "requeue", (*monitortest.Shop).PendingInOrder},
		"deliveries": {"/?page=deliveries&status=dead", "requeue deliveries", (*monitortest.Shop).DeliverInOrder},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := monitortest.NewShop(t)
			s.BuryFourInOrder(t)
			pages := monitor.New(s.Store, monitor.Options{Authorize: monitortest.Operate, Outbox: s.Outbox})
			rows := formValues(monitortest.Get(t, pages, c.page).Body, "entry")
			require.Len(t, rows, 4)
			requeue := func(form url.Values) string {
				done := post(t, pages, c.page, form)
				require.Equal(t, http.StatusSeeOther, done.Code, done.Body)
				return monitortest.Get(t, pages, "/"+done.Header.Get("Location")).Body
			}
			body := requeue(url.Values{"do": {c.action}, "entry": rows[2:3]})
			require.Equal(t, []string{"1", "2", "3"}, c.requeued(s, t))
			require.Contains(t, body, "3 entries were requeued for delivery. To keep the order, the selection was extended by 2 earlier")

			body = requeue(url.Values{"all": {c.action}, "shown": rows[2:]})
			require.Contains(t, body, "1 entry was requeued")
			require.NotContains(t, body, "To keep the order, the selection")

			forged := monitortest.Get(t, pages, c.page+"&done=requeued+1+with+earlier+forged").Body
			require.NotContains(t, forged, "1 entry was requeued")
		})
	}
}
