package monitor_test

import (
	"html"
	"net/http"
	"net/url"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

const failedRunsURL = "/?page=failed&queue=-"

func TestCauseOnTheFirstPageLeadsToItsRedo(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, deploy, h := newBadDeploy(t)
	deploy.Order(t, "order", 3)
	deploy.Order(t, monitortest.Declined, 1)
	link := regexp.MustCompile(`href="([^"]*)">3 runs of “order” failed`).FindStringSubmatch(monitortest.Get(t, h, "/?").Body)
	address := "/" + html.UnescapeString(link[1])
	require.Contains(t, visibleText(t, h, address),
		"3 runs begin again, with new idempotency keys. These finished steps execute again: step charge, in 3 runs step reserve, in 3 runs")
	form := previewForm(t, h, address, "Redo 3 runs")
	require.Contains(t, submitPreview(t, h, address, form), "3 runs have begun again.")
	require.Contains(t, submitPreview(t, h, address, form), "Nothing was changed")
	runs.Drain(t) // they fail again
	require.Contains(t, submitPreview(t, h, address, form), "3 runs were skipped")
	runs.Drain(t)
	require.EqualValues(t, 6, deploy.Charges.Load())

	deploy.IsFixed.Store(true)
	report := confirmPreview(t, h, failedRunsURL, "Redo 4 runs")
	require.Contains(t, report, "1 run was resumed.")
	require.Contains(t, report, "3 runs have begun again.")
	runs.Drain(t)
	require.Contains(t, monitortest.Get(t, h, "/?").Body, "Nothing is stuck")
}

func TestFailedRunsAreSelectedByWorkflowTimeAndCause(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, deploy, h := newBadDeploy(t)
	deploy.Order(t, "order", 2)
	runs.Clock.Advance(2 * time.Hour)
	deploy.Order(t, monitortest.Declined, 1)
	for filter, want := range map[string]string{
		"": "Redo 3 runs", "&period=hour": "Redo 1 run", "&until=2026-03-12T10:00": "Redo 2 runs", "&cause=order-*": "Redo 2 runs",
		"&definition=mail": "No failed run matches", "&id=order-1": "Redo 1 run", "&until=2026-03-14T10:00": "No failed run matches",
	} {
		require.Contains(t, visibleText(t, h, failedRunsURL+filter), want, filter)
	}
	for filter, code := range map[string]int{
		"&status=DONE": 400, "&cause-id=x": 400, "&from=soon": 400, "&after=x": 400, "&id=": 400, "&id=order-1&cause=x": 400, "&id=no": 404,
	} {
		require.Equal(t, code, monitortest.Get(t, h, failedRunsURL+filter).Code, filter)
	}
}

func TestRedoNeedsTheLevelAdministerAndAPreview(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, deploy, h := newBadDeploy(t)
	deploy.Order(t, "order", 1)
	form := previewForm(t, h, failedRunsURL, "Redo 1 run")
	operator := monitor.New(runs.Engine.Store(), monitor.Options{Authorize: monitortest.Operate})
	require.Equal(t, http.StatusForbidden, post(t, operator, failedRunsURL, form).Code)
	require.Contains(t, visibleText(t, operator, failedRunsURL), "no carrier for order-1")
	require.NotContains(t, visibleText(t, operator, failedRunsURL), "Redo 1")
	require.NotContains(t, visibleText(t, operator, "/?page=execution&id=order-1"), "Redo…")
	require.Contains(t, visibleText(t, h, "/?page=execution&queue=-&id=order-1"), "Redo…")
	entry := form.Get("entry")
	for _, entries := range [][]string{nil, {"order-1"}, {entry, entry}, {"0" + entry[1:]}} {
		require.Equal(t, http.StatusBadRequest, post(t, h, failedRunsURL, url.Values{"do": form["do"], "entry": entries}).Code, entries)
	}
	require.Equal(t, "FAILED", runs.Describe(t, "order-1").Summary.Status)
}

func TestNextRoundOfARedoLeavesOutNewFailures(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "executes 2,001 runs")
	runs, deploy, h := newBadDeploy(t)
	deploy.Order(t, monitortest.Declined, 2001)
	runs.Clock.Advance(time.Minute)
	report := confirmPreview(t, h, failedRunsURL, "Redo 2,000 runs")
	runs.Drain(t) // they fail again
	next := regexp.MustCompile(`id="next-round" href="([^"]*)"`).FindStringSubmatch(report)
	require.NotContains(t, confirmPreview(t, h, "/"+html.UnescapeString(next[1]), "Redo 1 run"), "next-round")
}
