package browser_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/monitortest"
)

// redText is the text of all visible elements in the colour of errors.
const redText = `(() => {
	const red = document.body.appendChild(Object.assign(document.createElement('i'), {className: 'error'}))
	const isRed = e => e.checkVisibility() && getComputedStyle(e).color == getComputedStyle(red).color
	return [...document.querySelectorAll('main *')].filter(isRed).map(e => e.textContent).join('')
})()`

func TestRunShowsWhenARetriedStepEnded(t *testing.T) {
	t.Parallel()
	s := monitortest.NewSite(t)
	failure := errors.New("503 from the bank")
	s.Orders.Start(t, "order-7", nil, func(c *flow.Context, _ any) (any, error) {
		_ = s.Orders.Step(c, "reserve", 0, nil, nil)
		return nil, s.Orders.Step(c, "charge", 0, nil, failure)
	})
	page := serveSite(t, s) + "/?queue=-&page=execution&id=order-7"
	b := startBrowser(t)
	b.Open(page)
	require.Contains(t, b.Eval(redText), "503 from the bank")
	failure = nil
	s.Clock.Advance(5 * time.Minute)
	ended := s.Clock.Now().UTC().Format(time.TimeOnly)
	s.Orders.Drain(t)
	s.Clock.Advance(time.Hour)
	b.Open(page)
	assert.Contains(t, b.Eval("document.querySelector('.chart li:last-child').innerText"), ended)
	assert.Contains(t, b.Eval(mainText), "503 from the bank")
	assert.Empty(t, b.Eval(redText))
	requireFitsAllScreens(t, b, "run-recovered")
}

func TestDeliveredEventShowsItsEndAndNoCurrentError(t *testing.T) {
	t.Parallel()
	s := monitortest.NewSite(t)
	claim := func() *outbox.Delivery {
		claimed, err := s.Outbox.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mail"}, LeaseFor: time.Minute})
		require.NoError(t, err)
		require.Len(t, claimed, 1)
		return claimed[0]
	}
	s.Publish(t, outbox.Message{ID: "evt-1", Type: "order.placed.v1", Payload: 1, Handlers: []string{"mail"}})
	require.NoError(t, s.Outbox.Retry(t.Context(), claim(), 5*time.Minute, errors.New("mailbox is full")))
	server := serveSite(t, s)
	b := startBrowser(t)
	b.Open(server + "/?page=deliveries")
	require.Contains(t, b.Eval(redText), "mailbox is full")
	s.Clock.Advance(5 * time.Minute)
	ended := s.Clock.Now().UTC().Format(time.TimeOnly)
	require.NoError(t, s.Outbox.Complete(t.Context(), claim()))
	s.Clock.Advance(time.Hour)
	for _, page := range []string{"deliveries", "delivery&id=mail:evt-1"} {
		b.Open(server + "/?page=" + page)
		assert.Contains(t, b.Eval(mainText), ended, page)
		assert.Contains(t, b.Eval(mainText), "mailbox is full", page)
		assert.Empty(t, b.Eval(redText), page)
		assert.Equal(t, "null", b.Eval("document.querySelector('.why.bad')"), page)
		requireFitsAllScreens(t, b, "delivered-"+page)
	}
}

func TestEmptyFormResolvesNothing(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "order-7", nil, func(c *flow.Context, _ any) (any, error) {
		return nil, flow.Do(c, "notify", func(context.Context) error { return errors.New("no route to the carrier") })
	})
	runs.Pause(t, "order-7")
	b := startBrowser(t)
	b.Open(serveRepairs(t, runs) + "/ops/?queue=-&page=execution&id=order-7")
	b.Click("#resolve button")
	b.Click(".danger")
	require.Empty(t, runs.Describe(t, "order-7").Checkpoints)
	require.Contains(t, b.Eval("document.querySelector('[role=alert]').innerText"), "enter null")
	requireFitsAllScreens(t, b, "repair-empty")
	b.Eval("document.querySelector('[name=result]').value = 'null'")
	b.Click(".danger")
	b.Click("[value=resume]")
	runs.Drain(t)
	require.Equal(t, "DONE", runs.Describe(t, "order-7").Summary.Status)
}
