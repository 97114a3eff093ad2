package monitor_test

import (
	"net/http"
	"net/url"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/monitortest"
)

const pausesURL = "/?page=pauses"

func TestPauseAWorkflow(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.FillOrder(t)
	pages := monitor.New(runs.Engine.Store(), operateOnly)
	readOnly := monitor.New(runs.Engine.Store(), viewOnly)
	pause := url.Values{"do": {"pause workflow"}, "entry": {"order"}, "reason": {"<b>carrier</b> is down"}}
	requireErrorPage(t, post(t, readOnly, pausesURL, pause), http.StatusForbidden, "Not allowed")
	misspelt := url.Values{"do": {"pause workflow"}, "entry": {"oder"}}
	requireErrorPage(t, post(t, pages, pausesURL, misspelt), http.StatusNotFound, "Unknown workflow")

	require.Contains(t, post(t, pages, pausesURL, pause).Header.Get("Location"), "done=pause+began")
	runs.Clock.Advance(5 * time.Minute)
	require.Contains(t, post(t, pages, pausesURL, pause).Header.Get("Location"), "done=pause+exists")
	requireText(t, readOnly, "/", "The workflow “order” has been paused for 5 min", "<b>carrier</b> is down")
	requireText(t, readOnly, "/?page=execution&id=order-1042", "The workflow is paused")
	require.NotContains(t, monitortest.Get(t, readOnly, pausesURL).Body, `method="post"`)

	resume := formOfButton(t, monitortest.Get(t, pages, pausesURL).Body, "Resume")
	require.Contains(t, post(t, pages, pausesURL, resume).Header.Get("Location"), "done=pause+ended")
	require.Contains(t, post(t, pages, pausesURL, resume).Header.Get("Location"), "done=no+pause")
	require.NotContains(t, visibleText(t, readOnly, "/"), "has been paused")
}

func TestHeadlineSaysThatWorkIsPaused(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "ship", nil, func(*flow.Context, any) (any, error) { return "shipped", nil })
	_, err := runs.Engine.PauseWorkflow(t.Context(), "ship", "")
	require.NoError(t, err)
	requireText(t, monitor.New(runs.Engine.Store(), viewOnly), "/", "Some work is paused")
}

func TestFirstPageShowsAPausedHandler(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	site := monitortest.NewSite(t)
	const handler = "mailer"
	site.Publish(t, outbox.Message{ID: "e-1", Type: "order.paid", Handlers: []string{handler}})
	pages := monitor.New(site.Store, monitor.Options{Authorize: monitortest.Operate, Outbox: site.Outbox, Engines: site.Engines()})
	require.Contains(t, monitortest.Get(t, pages, "/").Body, "page=pauses")
	require.Contains(t, monitortest.Get(t, pages, pausesURL).Body, `<option value="mailer">`)

	post(t, pages, pausesURL, url.Values{"do": {"pause handler"}, "entry": {handler}, "reason": {"the mail server is down"}})
	requireText(t, pages, "/", "The handler “"+handler+"” has been paused for", "the mail server is down")

	post(t, pages, pausesURL, formOfButton(t, monitortest.Get(t, pages, pausesURL).Body, "Resume"))
	requireText(t, pages, pausesURL, "No handler is paused.")
}
