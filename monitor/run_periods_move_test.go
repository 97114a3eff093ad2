package monitor_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
)

func TestValuesOfAPeriodHaveTheTypeOfItsWorkflow(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	r := newPeriodRuns(t)
	next := flow.Register(r.Engine, "new", func(*flow.Context, int) (int, error) { return 0, nil })
	old := flow.Register(r.Engine, "old", func(*flow.Context, string) (int, error) { return next.ContinueAsNew(2) })
	_, err := old.Start(t.Context(), "r", "card")
	require.NoError(t, err)
	r.Drain(t)
	opts := allActions
	opts.Payload = func(p monitor.Payload) string { return "value of " + p.Type }
	pages := monitor.New(r.Engine.Store(), opts)

	text := requireText(t, pages, linkTo(t, pages, runURL("r"), "Period 1<"), "value of old")

	require.NotContains(t, text, "value of new")
}
