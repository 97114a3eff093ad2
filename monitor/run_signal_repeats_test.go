package monitor_test

import (
	"fmt"
	"net/http"
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

func TestSignalIsSentAgainOnPurpose(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "r", nil, waitForGo)
	pages := monitor.New(runs.Engine.Store(), operateOnly)
	form := signalForm(t, pages, "r", `{"a": "<b> c"}`)
	require.Equal(t, http.StatusSeeOther, post(t, pages, runURL("r"), form).Code)
	form.Set("payload", "{\r\n\"a\":\"<b> c\"}")
	for copies := 2; copies <= 8; copies++ {
		again := formOfButton(t, post(t, pages, runURL("r"), form).Body, "Send it again")
		require.Equal(t, http.StatusSeeOther, post(t, pages, runURL("r"), again).Code)
		require.Contains(t, post(t, pages, runURL("r"), again).Body, fmt.Sprintf("had been sent %d times already", copies))
		require.Equal(t, copies, runs.Describe(t, "r").UnreadSignals)
	}
	form.Set("payload", `{"a": "<b>c"}`)
	require.Equal(t, http.StatusSeeOther, post(t, pages, runURL("r"), form).Code, "a space in a string makes another signal")
}

func TestRepeatedSignalIsRecognizedAfterTheRunHasMovedOn(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, nil)
	pages := monitor.New(runs.Engine.Store(), operateOnly)
	for i, name := range []string{"paid", " paid ", "paid\nin full"} {
		id := fmt.Sprint("r", i)
		runs.Start(t, id, nil, func(c *flow.Context, in any) (any, error) {
			if in != nil {
				return waitForGo(c, nil)
			}
			_, _ = flow.WaitForSignal[any](c, name, 0)
			return nil, flow.ContinueAsNew("next")
		})
		form := signalForm(t, pages, id, "1")
		require.Equal(t, http.StatusSeeOther, post(t, pages, runURL(id), form).Code)
		runs.Drain(t)
		repeated := post(t, pages, runURL(id), form).Body
		require.Contains(t, repeated, "had been sent already", "%q", name)
		require.Zero(t, runs.Describe(t, id).UnreadSignals)
		require.Equal(t, http.StatusSeeOther, post(t, pages, runURL(id), formOfButton(t, repeated, "Send it again")).Code)
		require.Contains(t, post(t, pages, runURL(id), withFields(form, url.Values{"payload": {" 1"}})).Body, "2 times already", "%q", name)
	}
}
