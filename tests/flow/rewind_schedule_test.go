package flow_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestRewindRefusesTheOwnRunOfAnEditableSchedule(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withCalendar(t, func(t *testing.T, c *calendar) {
		c.set(hourly)
		c.runFor(time.Hour)
		_, err := c.e.Store().Pause(c.ctx(), acmeSchedule)
		require.NoError(t, err)

		require.ErrorIs(t, c.e.Rewind(c.ctx(), acmeSchedule, "step start"), mongostore.ErrInvalid)
		_, err = runquery.ControlOf(c.e).Preview(c.ctx(), runquery.Repair{Run: acmeSchedule, Call: "step start"})
		require.ErrorContains(t, err, "must not belong to a schedule")

		require.Equal(t, []string{"step start: result"}, c.checkpoints(c.e, acmeSchedule))
	})
}
