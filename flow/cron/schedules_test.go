package cron_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// This package has the slow tests of schedules. The others are in flow/hooks_cron_test.go.
func TestMain(m *testing.M) {
	searchTempDirForZones()
	mongotest.Main(m)
}

func TestSetRejectsMoreThanAThousandWaitingEdits(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	client, db := emptyDatabase(t)
	c, daily := newCalendar(t, client, db, new(mongostoretest.Clock)), cron.Spec{Cron: "@daily"}
	for range 1000 {
		require.NoError(t, c.Set(t.Context(), "acme", daily))
	}
	require.ErrorIs(t, c.Set(t.Context(), "acme", daily), flow.ErrTooManySignals)

	_, err := c.e.Drain(t.Context())
	require.NoError(t, err)
	require.NoError(t, c.Set(t.Context(), "acme", daily))
}

// A repeated start calls the input function again, which may then return another input.
func TestScheduleContinuesIfItsTimeHasARunWithAnotherInput(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	client, db := emptyDatabase(t)
	clock := new(mongostoretest.Clock)
	e := storetest.NewEngine(t, storetest.New(t, client, mongostore.Config{Database: db, Clock: clock}), flow.Options{})
	w := flow.Register(e, "report", func(_ *flow.Context, in int) (int, error) { return in, nil })
	schedules := cron.Register(e, "hourly", w, func(string, time.Time) (int, flow.StartOptions) { return 2, flow.StartOptions{} })
	runID := func(at time.Time) string { return "hourly/acme@" + at.UTC().Format(time.RFC3339) }
	first := clock.Now().Truncate(time.Hour).Add(time.Hour)
	_, err := w.Start(t.Context(), runID(first), 1)
	require.NoError(t, err)
	require.NoError(t, schedules.Set(t.Context(), "acme", cron.Spec{Cron: "@hourly"}))

	clock.RunFor(t, 2*time.Hour, e)

	mongostoretest.RequireStatus(t, e.Store(), runID(first.Add(time.Hour)), "DONE")
}
