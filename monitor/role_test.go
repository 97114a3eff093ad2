package monitor_test

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/monitortest"
)

// The monitor has the role of docs/privileges.md#privileges. The root user only sets the stores up.
func TestDocumentedRole(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server with authentication")
	server, role := mongotest.StartWithAuth(t), mongotest.DocumentedRole(t)
	all := allActions
	openShop := func(t *testing.T) (*monitortest.Shop, http.Handler) {
		root, database := server.Database(t)
		monitortest.SetUpShop(t, root, database)
		user := mongotest.Connect(t, server.UserURI(t, database, slices.Concat(role.Executions, role.Outbox), role.Actions))
		s, opts := monitortest.OpenShop(t, user, database), all
		opts.Outbox = s.Outbox
		return s, monitor.New(s.Store, opts)
	}
	t.Run("Pages", func(t *testing.T) {
		s, pages := openShop(t)
		s.Fill(t)
		for _, address := range allPageURLs {
			require.Equal(t, http.StatusOK, monitortest.Get(t, pages, address).Code, address)
		}
		for _, address := range []string{"/?page=dead", "/?page=deliveries&status=dead"} {
			form := formOfButton(t, monitortest.Get(t, pages, address).Body, "Requeue all on this page")
			require.Contains(t, submit(t, pages, address, form), "requeued")
		}
	})
	t.Run("Buttons", func(t *testing.T) {
		s, pages := openShop(t)
		s.FillIncident(t)
		for _, c := range remedyCases {
			form := formOfButton(t, monitortest.Get(t, pages, c.address).Body, c.button)
			if c.confirm != "" {
				form = formOfButton(t, post(t, pages, c.address, form).Body, c.confirm)
			}
			require.Regexp(t, c.want, submit(t, pages, c.address, form))
		}
	})
	t.Run("Runs", func(t *testing.T) {
		root, database := server.Database(t)
		require.NoError(t, monitortest.OpenRuns(t, root, database, nil).Engine.Setup(t.Context()))
		runs := monitortest.OpenRuns(t, mongotest.Connect(t, server.UserURI(t, database, role.Flow, role.Actions)), database, nil)
		runs.FillOrder(t)
		pages := monitor.New(runs.Engine.Store(), all)
		for address, page := range monitortest.Crawl(t, pages, "http://shop.example/") {
			require.Less(t, page.Code, http.StatusBadRequest, address)
		}
		submit(t, pages, runURL("order-1042"), signalForm(t, pages, "order-1042", "true"))
		submit(t, pages, runURL("order-1042"), previewDiscard(t, pages, "order-1042", "Discard 1 signal"))
		for _, action := range []string{"retry run", "resume run", "cancel run", "terminate run"} {
			submit(t, pages, runURL("order-1042"), url.Values{"do": {action}, "entry": {"order-1042"}, "confirmed": {"yes"}})
		}
		requireText(t, pages, limitsURL, "No engine has stored a limit")
	})
	t.Run("Limits", func(t *testing.T) { testRoleWithLimits(t, server, role) })
}

func testRoleWithLimits(t *testing.T, server *mongotest.Server, role mongotest.Role) {
	root, database := server.Database(t)
	runs := monitortest.OpenLimitedRuns(t, root, database, monitortest.ServiceLimits())
	require.NoError(t, runs.Engine.Setup(t.Context()))
	runs.FillLimits(t)
	pagesWith := func(collections ...string) http.Handler {
		user := mongotest.Connect(t, server.UserURI(t, database, collections, role.Actions))
		return monitor.New(monitortest.OpenLimitedRuns(t, user, database, nil).Engine.Store(), allActions)
	}
	queue := []string{"flow_executions", "flow_checkpoints", "flow_counters", "flow_bell"}
	pages := pagesWith(append(queue, "flow__limits_executions", "flow__limits_bell")...)
	require.Contains(t, submit(t, pages, importsURL, confirmedOverride("7", "", "")), "total 7 at once")

	pages = pagesWith("flow_executions")
	text := requireText(t, pages, "/", "The limits cannot be read", "The counts of finished runs cannot be read", "Retrying 0")
	require.NotContains(t, text, "Nothing is stuck")

	pages = pagesWith(queue...)
	requireText(t, pages, "/", "The limits cannot be read")
	requireText(t, pages, runURL("acme-3"), "for a slot")
	requireErrorPage(t, monitortest.Get(t, pages, limitsURL), http.StatusInternalServerError, "Permission denied")
}

// The overview's table has only the first handlers, but its headline speaks for all.
func TestOverviewCoversHandlersBeyondItsTable(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := monitortest.NewShop(t)
	pages := monitor.New(s.Store, monitor.Options{Authorize: monitortest.View, Outbox: s.Outbox})
	publishAndComplete := func(id string, count int) {
		var handlers []string
		for i := range count {
			handlers = append(handlers, fmt.Sprint(id, i))
		}
		for some := range slices.Chunk(handlers, 50) {
			s.Publish(t, outbox.Message{ID: some[0], Type: "t", Payload: map[string]any{}, Handlers: some})
			claimed, err := s.Outbox.Claim(t.Context(), outbox.ClaimOptions{Handlers: some, Limit: len(some)})
			require.NoError(t, err)
			for _, d := range claimed {
				require.NoError(t, s.Outbox.Complete(t.Context(), d))
			}
		}
	}
	publishAndComplete("a", 9)
	s.Publish(t, outbox.Message{ID: "late", Type: "t", Payload: map[string]any{}, Handlers: []string{"z"}})
	require.Contains(t, monitortest.Get(t, pages, "/").Body, "<h1>Nothing is stuck</h1>")
	s.Clock.Advance(time.Hour)
	require.Contains(t, monitortest.Get(t, pages, "/").Body, "Deliveries are overdue")
	publishAndComplete("b", 50)
	require.Contains(t, monitortest.Get(t, pages, "/").Body, "were checked for overdue deliveries")
}
