package cron_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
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
	c, daily := newCalendar(t, client, db, new(mongostoretest.Clock), false), cron.Spec{Cron: "@daily"}
	for range 1000 {
		require.NoError(t, c.Set(t.Context(), "acme", daily))
	}
	require.ErrorIs(t, c.Set(t.Context(), "acme", daily), flow.ErrTooManySignals)

	_, err := c.e.Drain(t.Context())
	require.NoError(t, err)
	require.NoError(t, c.Set(t.Context(), "acme", daily))
}
