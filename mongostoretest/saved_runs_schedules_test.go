package mongostoretest_test

import (
	"encoding/json"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// Like other older files, this one has the own run of the schedule "acme", and then the run that the schedule had started.
const scheduleRunsPath = "testdata/schedule-runs.json"

func registerHourlyOrders(e *flow.Engine, step string) *cron.Schedules {
	return cron.Register(e, "orders", registerOrder[purchase](e, "shipped", step), func(string, time.Time) (purchase, flow.StartOptions) {
		return purchase{4200}, flow.StartOptions{}
	})
}

func TestSaveRunsOmitsTheOwnRunOfAnEditableSchedule(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "executes a schedule")
	d := newDeployment(t, nil, flow.Options{})
	path := filepath.Join(t.TempDir(), "runs.json")
	require.NoError(t, registerHourlyOrders(d.Engine, "charge").Set(t.Context(), "acme", cron.Spec{Cron: "0 * * * *"}))
	d.clock.RunFor(t, time.Minute, d.Engine)

	output := failureOutput(t, func(tb testing.TB) { mongostoretest.SaveRuns(tb, d.Engine, path) })
	require.Contains(t, output, "the engine has no unfinished run")

	d.clock.RunFor(t, time.Hour, d.Engine)
	mongostoretest.SaveRuns(t, d.Engine, path)
	require.Contains(t, readText(t, path), `"id": "orders/acme@`)
	require.NotContains(t, readText(t, path), `"id": "cron orders/acme"`)
}

func TestCheckRunsNeedsARunBesidesThoseOfSchedules(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	check := func(step, path string) string {
		d := newDeployment(t, nil, flow.Options{})
		registerHourlyOrders(d.Engine, step)
		return d.check(t, path)
	}
	require.Empty(t, check("charge", scheduleRunsPath))
	require.Contains(t, check("pay", scheduleRunsPath), `"step charge"`)

	var file struct{ Runs []json.RawMessage }
	require.NoError(t, json.Unmarshal([]byte(readText(t, scheduleRunsPath)), &file))
	onlySchedule := writeTempFile(t, `{"format": 1, "runs": [`+string(file.Runs[0])+`]}`)
	require.Contains(t, check("pay", onlySchedule), "has only the runs in which schedules keep their state")
}
