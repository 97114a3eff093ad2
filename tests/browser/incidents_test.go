package browser_test

import (
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

// TestIncidentsAreResolvedFromTheFirstPage also takes the screenshots of the first page and of the list of runs.
func TestIncidentsAreResolvedFromTheFirstPage(t *testing.T) {
	t.Parallel()
	client, database := mongotest.ReplicaSet(t).Database(t)
	s := monitortest.StageIncidents(t, client, database)
	opts := monitor.Options{Authorize: monitortest.Administer, Engines: []*flow.Engine{s.Agents, s.Billing}}
	server := httptest.NewServer(monitor.New(s.Store, opts))
	defer server.Close()
	b := startBrowser(t)
	b.SetViewport(1080, 1020, false)
	b.Open(server.URL)
	savePicture(t, b, "monitor-overview.png")
	b.SetViewport(1080, 760, true)
	b.Open(server.URL + "/?queue=agents&page=executions&status=DONE,FAILED,RUNNING")
	savePicture(t, b, "monitor-runs.png")
	fromFirstPage := func(selectors ...string) {
		b.Open(server.URL)
		for _, selector := range selectors {
			b.Click(selector)
		}
	}

	fromFirstPage("a[href*=schedules]", "button[value='restart schedule']")
	fromFirstPage("a[href*='key="+monitortest.StagedTenant+"']", "a[href*='id="+monitortest.StagedPausedRun+"']", "button[value=resume]")
	b.Open(server.URL + "/?queue=agents&page=executions&label=batch%3D" + monitortest.StagedBatch)
	b.Click("a[href*='preview=cancel']")
	require.Equal(t, "Cancel 500 runs?", b.Eval("document.querySelector('h1').textContent"))
	b.Click("button.danger")
	b.Open(server.URL + "/?queue=billing&page=stuck")
	s.DeployFix()
	b.Click("button[name=all]")
	b.Open(server.URL + "/?queue=agents&page=stuck")
	s.RestoreProvider()
	b.Click("button[name=all]")

	for deadline := time.Now().Add(mongotest.Timeout); len(s.Unresolved(t)) > 0; time.Sleep(500 * time.Millisecond) {
		require.True(t, time.Now().Before(deadline), s.Unresolved(t))
	}
	fromFirstPage()
	require.Equal(t, "Runs have failed in the last day", b.Eval("document.querySelector('h1').textContent"), "only ordinary failures remain")
}
