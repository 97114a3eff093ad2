package monitor_test

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

func newBadDeploy(t *testing.T) (*monitortest.Runs, *monitortest.BadDeploy, http.Handler) {
	t.Helper()
	runs := monitortest.NewRuns(t, nil)
	h := monitor.New(nil, monitor.Options{Authorize: monitortest.Administer, Engines: []*flow.Engine{runs.Engine}})
	return runs, monitortest.NewBadDeploy(runs.Engine), h
}

func TestRecentFailuresAreShownByCause(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, deploy, h := newBadDeploy(t)
	pages := []string{"/?", "/?queue=-", "/?queue=-&page=stuck"}
	deploy.Order(t, monitortest.Declined, 1)
	for _, address := range pages {
		body := monitortest.Get(t, h, address).Body
		require.Contains(t, body, "1 run of “order” failed", address)
		require.Contains(t, body, "card declined", address)
		require.NotRegexp(t, `Nothing is stuck|>ok<|attention|aria-label="Problems"`, body, address)
	}
	deploy.Order(t, "order", 12)
	runs.Clock.Advance(2 * time.Minute)
	for _, address := range pages {
		require.Regexp(t, `(?s)aria-label="Problems".*12 runs of “order” failed, the latest 2 min ago.*no carrier for order-\*`,
			monitortest.Get(t, h, address).Body, address)
	}
	runs.Clock.Advance(24 * time.Hour)
	for _, address := range pages {
		require.Contains(t, monitortest.Get(t, h, address).Body, "Nothing is stuck", address)
	}
}
