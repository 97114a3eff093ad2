package monitor_test

import (
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

func requireFormRefused(t *testing.T, h http.Handler, address string, form url.Values, code int, text string) {
	t.Helper()
	r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, address, strings.NewReader(form.Encode()))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	require.Equal(t, code, w.Code)
	require.Contains(t, w.Body.String(), text)
}

func TestAcceptSkipsARunWhoseDifferencesHaveChanged(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, nil)
	deploy := runs.FillRollback(t, "a", "b<i>")
	pages := monitor.New(runs.Engine.Store(), allActions)
	operator := monitor.New(runs.Engine.Store(), monitor.Options{Authorize: monitortest.Operate})
	const stuck = "/?page=stuck"
	require.NotContains(t, monitortest.Get(t, operator, stuck).Body+monitortest.Get(t, operator, runURL("a")).Body, "Accept differences…")
	preview := submitPreview(t, pages, stuck, formOfButton(t, monitortest.Get(t, pages, stuck).Body, "Accept differences…"))
	form := formOfButton(t, preview, "Accept for 2 runs")
	requireFormRefused(t, operator, stuck, form, http.StatusForbidden, "needs the level")

	deploy("fraud")
	require.NoError(t, runs.Engine.Resume(t.Context(), "a"))
	runs.Drain(t)
	requireFormRefused(t, pages, stuck, form, http.StatusConflict, "The differences of 1 run were accepted. 1 run has other differences")

	require.Empty(t, runs.Describe(t, "a").AcceptedDifferences)
	require.Len(t, runs.Describe(t, "b<i>").AcceptedDifferences, 2)
}

func TestSupplyFormIsSafeToRepeatAndRefusesAnOutdatedPreview(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "r", nil, func(c *flow.Context, _ any) (any, error) { return flow.WaitForSignal[int](c, "shipped", time.Hour) })
	pages := monitor.New(runs.Engine.Store(), allActions)
	holdAndPreview := func() url.Values {
		require.NoError(t, runs.Engine.Signal(t.Context(), "r", "shipped", "seven", ""))
		runs.Drain(t)
		form := formOfButton(t, monitortest.Get(t, pages, runURL("r")).Body, "Supply as timely…")
		form.Set("signal", "shipped")
		form.Set("payload", "{")
		requireFormRefused(t, pages, runURL("r"), form, http.StatusBadRequest, "Invalid JSON")
		form.Set("payload", "7")
		return formOfButton(t, submitPreview(t, pages, runURL("r"), form), "Supply the signal")
	}
	outdated := holdAndPreview()
	form := holdAndPreview()
	requireFormRefused(t, pages, runURL("r"), outdated, http.StatusConflict, "have changed since the preview")

	for range 2 {
		require.Contains(t, submit(t, pages, runURL("r"), form), "The signal was supplied as timely.")
	}

	require.Equal(t, 1, runs.Describe(t, "r").UnreadSignals)
	runs.Drain(t)
	requireText(t, pages, runURL("r"), "DONE", "Discarded signals shipped")
}
