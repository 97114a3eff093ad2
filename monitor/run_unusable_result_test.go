package monitor_test

import (
	"math"
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

func TestUnusableResultIsResumedOrResolvedButNotRetried(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, nil)
	pages := monitor.New(runs.Engine.Store(), allActions)
	weight := math.Inf(1)
	for _, id := range []string{"resumed", "resolved"} {
		runs.Start(t, id, nil, func(c *flow.Context, _ any) (any, error) {
			_ = runs.Step(c, "weigh", 0, nil, nil)
			return nil, runs.Step(c, "ship", 0, weight, nil)
		})
	}
	weight = 2
	requireTexts(t, pages, "resumed", "has succeeded, but its result cannot be stored", "Executes the steps without a stored result again")
	require.Contains(t, visibleText(t, pages, "/"), "deploy a fix and then resume the run")

	submit(t, pages, "/?page=stuck", url.Values{"all": {"resume runs"}, "shown": {"resumed", "resolved"}}) // "Retry all on this page"
	runs.Drain(t)
	require.Equal(t, "RETRYING", runs.Describe(t, "resumed").Summary.Status)

	pressButton(t, pages, "resumed", "resume run")
	pressButton(t, pages, "resolved", "pause")
	require.Equal(t, []string{"step ship"}, offeredRepairs(t, pages, "resolved")["Resolve"])
	page, _ := previewRepair(t, pages, "rewind run", "resolved", "step weigh")
	require.Regexp(t, "(?s)Steps that had begun.*step ship.*has succeeded", page.Body)
	page, form := previewRepair(t, pages, "resolve step", "resolved", "step ship")
	require.Contains(t, page.Body, "The step has succeeded before")
	confirmRepair(t, pages, withFields(form, url.Values{"result": {"2"}}))
	pressButton(t, pages, "resolved", "resume")
	runs.Drain(t)

	for id, isResolved := range map[string]bool{"resumed": false, "resolved": true} {
		d := runs.Describe(t, id)
		require.Equal(t, "DONE", d.Summary.Status, id)
		require.Equal(t, isResolved, d.Checkpoints[1].Resolved, id)
	}
}
