package monitor_test

import (
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

func TestCancellingAChildWarnsOfItsParent(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, nil)
	monitortest.StartFamilies(t, runs.Engine, 3, monitortest.WaitForever)
	h := monitor.New(runs.Engine.Store(), monitor.Options{Authorize: monitortest.Administer})
	const warning = "can then fail"
	get := func(address string) string { return monitortest.Get(t, h, address).Body }
	require.Contains(t, get(cancelPreviewURL+"&definition=hotel"), "3 parents that are not selected "+warning)
	require.NotContains(t, get(cancelPreviewURL+"&prefix=trip"), warning, "the parents are cancelled too")
	require.NotContains(t, get(cancelPreviewURL+"&definition=trip"), warning)
	require.Contains(t, get("/?page=execution&id=trip-1/hotel"), "Its parent “trip-1” "+warning)
	require.NotContains(t, get("/?page=execution&id=trip-1"), warning)
	terminate := url.Values{"do": {"terminate run"}, "entry": {"trip-1/hotel"}}
	require.Contains(t, post(t, h, "/?page=execution&id=trip-1/hotel", terminate).Body, "Its parent “trip-1” "+warning)

	require.NoError(t, runs.Engine.Terminate(t.Context(), "trip-1", "by hand"))
	require.NoError(t, runs.Engine.Cancel(t.Context(), "trip-2"))
	require.Contains(t, get(cancelPreviewURL+"&definition=hotel"), "1 parent that is not selected "+warning)
	require.NotContains(t, get("/?page=execution&id=trip-1/hotel"), warning)
}
