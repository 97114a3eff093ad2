package monitortest

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// FillRunList stores a run in each state, a minute apart. "batch-7" has 14 children, of which "batch-7/page-03" has failed.
func (r *Runs) FillRunList(t testing.TB) {
	t.Helper()
	page := flow.Register(r.Engine, "embed page", func(c *flow.Context, n int) (any, error) {
		return nil, r.Step(c, "embed", 320*time.Millisecond, nil, map[int]error{3: mongostore.Permanent(errors.New("page is empty"))}[n])
	})
	batch := flow.Register(r.Engine, "index", func(c *flow.Context, pages int) (any, error) {
		for n := range pages {
			_, _ = flow.RunChild(c, page, fmt.Sprintf("batch-%d/page-%02d", pages/2, n), n)
		}
		return waitForGo(c, nil)
	})
	causes := map[string]error{
		"chat-failed":   mongostore.Permanent(errors.New("400 Bad Request\n{\"error\": \"the prompt is too long\"}")),
		"chat-retrying": errors.New("POST https://model.example/v1/messages: 529 Overloaded"),
	}
	chat := flow.Register(r.Engine, "chat", func(c *flow.Context, id string) (any, error) {
		if id == "chat-blocked" {
			panic("assignment to entry in nil map")
		}
		return nil, r.Step(c, "ask model", 2400*time.Millisecond, nil, causes[id])
	})
	finish := func(_ any, err error) {
		require.NoError(t, err)
		r.Drain(t)
		r.Clock.Advance(time.Minute)
	}
	finish(batch.Start(t.Context(), "batch-7", 14))
	finish(batch.Start(t.Context(), "batch-1", 2))
	for _, id := range []string{"chat-done", "chat-failed", "chat-retrying", "chat-blocked"} {
		finish(chat.Start(t.Context(), id, id, flow.StartOptions{Labels: map[string]string{"tenant": "acme"}}))
	}
}

// FillSchedules stores hourly schedules that are named after their states, and lets them run for seven hours.
func (r *Runs) FillSchedules(t testing.TB) {
	t.Helper()
	hourly := func(last time.Time) time.Time { return last.Truncate(time.Hour).Add(time.Hour) }
	in := func(time.Time) any { return nil }
	report := flow.Register(r.Engine, "report", func(c *flow.Context, _ any) (any, error) {
		return nil, flow.Sleep(c, "settle", time.Second)
	})
	for _, name := range []string{"active", "paused", "stopped"} {
		report.Schedule(name, hourly, in)
	}
	report.Schedule("blocked", hourly, func(time.Time) any { panic("no exchange rate for XAU") })
	flow.Register(r.Engine, "sync", waitForGo).ScheduleWith("held", hourly, in, flow.ScheduleOptions{SkipOverlap: true})
	r.Drain(t)
	for range 7 {
		r.Clock.Advance(hourly(r.Clock.Now()).Sub(r.Clock.Now()))
		r.Drain(t)
		r.Clock.Advance(2 * time.Second)
		r.Drain(t)
	}
	_, err := r.Engine.Store().Pause(t.Context(), "schedule paused")
	require.NoError(t, err)
	require.NoError(t, r.Engine.Cancel(t.Context(), "schedule stopped"))
	r.Drain(t)
	r.Clock.Advance(10 * time.Minute)
}
