package monitor_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/monitortest"
)

func TestErrorOfADeliveryIsCurrentOnlyWhileItApplies(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := monitortest.NewShop(t)
	ctx := t.Context()
	pages := monitor.New(nil, monitor.Options{Authorize: monitortest.View, Outbox: s.Outbox})
	claim := func() *outbox.Delivery {
		claimed, err := s.Outbox.Claim(ctx, outbox.ClaimOptions{Handlers: []string{"h"}, LeaseFor: time.Hour})
		require.NoError(t, err)
		require.Len(t, claimed, 1)
		return claimed[0]
	}
	requireShown := func(status string, isPast, hasEnded bool) {
		t.Helper()
		ended := s.Clock.Now().UTC().Format(time.DateTime)
		s.Clock.Advance(time.Minute)
		for _, address := range []string{"/?page=deliveries", deliveryURL("h:e")} {
			text := requireText(t, pages, address, "refused")
			require.Contains(t, monitortest.Get(t, pages, address).Body, ">"+status+"</span>")
			require.Equal(t, isPast, strings.Contains(text, "no longer applies"), text)
			require.Equal(t, hasEnded, strings.Contains(text, ended), text)
		}
	}
	s.Publish(t, outbox.Message{ID: "e", Type: "t", Payload: 1, Handlers: []string{"h"}})
	require.NoError(t, s.Outbox.Bury(ctx, claim(), errors.New("refused")))
	requireShown("dead", false, true)
	_, err := s.Outbox.Requeue(ctx, "h:e")
	require.NoError(t, err)
	requireShown("pending", true, false)
	first := claim()
	requireShown("processing", true, false)
	require.NoError(t, s.Outbox.Retry(ctx, first, time.Second, errors.New("refused again")))
	requireShown("pending", false, false)
	second := claim()
	requireShown("processing", false, false)
	require.NoError(t, s.Outbox.Bury(ctx, second, errors.New("refused for good")))
	_, err = s.Outbox.Discard(ctx, "h:e")
	require.NoError(t, err)
	requireShown("discarded", true, true)
}

func TestResumedStepShowsItsTimesAndNoCurrentError(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, nil)
	pages := monitor.New(runs.Engine.Store(), viewOnly)
	failure := mongostore.Permanent(errors.New("declined"))
	began := runs.Clock.Now().UTC()
	runs.Start(t, "r", nil, func(c *flow.Context, _ any) (any, error) {
		if err := runs.Step(c, "charge", 5*time.Minute, nil, failure); err != nil {
			return nil, err
		}
		_ = flow.Sleep(c, "cool off", 24*time.Hour)
		return waitForGo(c, nil)
	})
	require.Contains(t, monitortest.Get(t, pages, runURL("r")).Body, `<div class="outcome bad">failed`)
	failure = nil
	require.NoError(t, runs.Engine.Resume(t.Context(), "r"))
	runs.Clock.RunFor(t, 25*time.Hour, runs.Engine)
	after := func(d time.Duration, layout string) string { return began.Add(d).Format(layout) }
	nextDay := after(24*time.Hour+10*time.Minute, time.DateTime)
	text := requireTexts(t, pages, "r", "failed, then resumed",
		"began "+after(0, time.DateTime)+", ended "+after(5*time.Minute, time.TimeOnly)+" UTC",
		"began "+after(10*time.Minute, time.DateTime)+" UTC, ended "+nextDay+" UTC", "began "+nextDay+" UTC")
	require.Equal(t, 3, strings.Count(text, "ended 20")+strings.Count(text, ", ended "+after(0, "15:")), text)
	require.NotRegexp(t, `class="(outcome )?bad"|<li>[^\n]*class="error"`, monitortest.Get(t, pages, runURL("r")).Body)
}
