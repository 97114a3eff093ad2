package compat

import (
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// testReleaseSharesFailingRuns checks the counts and the list, whose field the release neither writes nor updates.
func testReleaseSharesFailingRuns(f *fleet) {
	e := f.current.Engines[""]
	requireRetrying := func(want int) {
		f.t.Helper()
		stats, err := e.Stats(f.t.Context())
		require.NoError(f.t, err)
		require.EqualValues(f.t, want, stats.Retrying)
	}
	script := wf.NewScript(wf.Flaky("mail"), wf.Call{Kind: "signal", Name: "go"})
	f.startWith("failed-in-new", flow.StartOptions{}, script.Calls...)
	f.drain("new")
	f.do("old", wf.Command{Verb: "start", Run: "failed-in-old", Script: script})
	f.drain("old")
	requireRetrying(2)
	page, err := runquery.Open(e.Store()).List(f.t.Context(), runquery.Filter{Statuses: []string{"RETRYING"}}, "", 10, 100)
	require.NoError(f.t, err)
	require.Len(f.t, page.Rows, 2)
	require.Equal(f.t, []string{"failed-in-new", "failed-in-old"}, []string{page.Rows[0].ID, page.Rows[1].ID})

	f.advance(time.Minute)
	f.drain("old")
	f.requireStatus("failed-in-new", "WAITING")
	requireRetrying(0)
	for _, id := range []string{"failed-in-new", "failed-in-old"} {
		f.signal("new", id)
	}
	requireRetrying(0)
	f.drain("old")
	f.requireStatus("failed-in-new", "DONE")
}
