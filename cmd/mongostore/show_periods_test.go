package main

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestShowListsPeriodsAndShowsOne(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newBankShop(t)
	began := s.clock.Now()
	times := func(month time.Duration) string {
		end := began.Add(month * billingPeriod)
		return formatTime(end.Add(-billingPeriod)) + " to " + formatTime(end) + ", ended by ContinueAsNew\n"
	}
	s.subscribe(t, "sub", 4)
	s.requireRun(t, "show -flow sub", exitOK, "current period 4; add -period NUMBER to show one\n  2  "+times(2)+"  3  "+times(3))
	shown := s.requireRun(t, "show -flow sub -json", exitOK).jsonLines(t)[0]
	require.EqualValues(t, 4, shown["period"])
	require.Len(t, shown["ended_periods"], 2)

	charge, mail := s.bank.onlyKeyOf(t, "charge sub#2"), s.bank.onlyKeyOf(t, "mail sub#2")
	r := s.requireRun(t, "show sub -period 2", exitOK, "sub, period 2\n  "+times(2), "kept actions: charge", `"sub#2"`, charge, mail)
	require.NotRegexp(t, "incomplete|sub#[134]", r.out)
	shown = s.requireRun(t, "show sub -period 2 -json", exitOK).jsonLines(t)[0]
	require.EqualValues(t, 2, shown["period"])
	require.Subset(t, shown["idempotency_keys"], map[string]any{"action charge": charge, "step mail": mail})
	s.requireRun(t, "show sub -period 4", exitOK, "sub, period 4\n", s.bank.onlyKeyOf(t, "mail sub#4"))
	for _, number := range []int{1, 5, -1} {
		r = s.requireRun(t, fmt.Sprint("show sub -period ", number), exitNotFound, "not kept that period", "`mongostore show -flow sub`")
		require.Empty(t, r.out)
	}
	s.requireRun(t, "show absent -period 2", exitNotFound, "not found")
	s.requireRun(t, "show sub -period last", exitUsage, "-period")
}

func TestShowSaysThatAPeriodIsIncomplete(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newBankShop(t)
	s.subscribe(t, "sub", 2)
	_, err := s.coll("flow_checkpoints").DeleteMany(t.Context(), bson.M{"_id.name": "step mail"})
	require.NoError(t, err)
	r := s.requireRun(t, "show sub -period 1", exitOK, "incomplete: 1 checkpoint has been deleted", "step charge")
	require.NotContains(t, r.out, "step mail")
	s.requireRun(t, "show sub -period 1 -json", exitOK, `"missing_checkpoints":1`)
}

func TestShowPrintsTheKeysOfFinishedAndPendingCalls(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newBankShop(t)
	call := func(ctx context.Context, name string) error {
		if s.bank.apply(ctx, name); name == "step notify" || name == "action boat" || name == "undo hotel" {
			return errors.New("503")
		}
		return nil
	}
	book := flow.RegisterAction(s.orders, "book", func(ctx context.Context, in string) (int, error) { return 0, call(ctx, "action "+in) },
		func(ctx context.Context, in string, _ int) error { return call(ctx, "undo "+in) })
	trip := flow.Register(s.orders, "trip", func(c *flow.Context, calls []string) (_ int, err error) {
		for _, name := range calls {
			if name == "quote" || name == "notify" {
				_ = flow.Do(c, name, func(ctx context.Context) error { return call(ctx, "step "+name) })
			} else {
				_, _ = book.Do(c, name, name)
			}
		}
		return 0, errors.New("sold out")
	})
	for _, c := range []struct{ input, finished, pending []string }{
		{[]string{"quote", "notify"}, []string{"step quote"}, []string{"step notify"}},
		{[]string{"boat"}, nil, []string{"action boat"}},
		{[]string{"hotel", "car"}, []string{"action hotel", "action car", "undo car"}, []string{"undo hotel"}},
	} {
		id := c.input[0]
		_, err := trip.Start(t.Context(), id, c.input)
		require.NoError(t, err)
		s.runFor(t, 0)
		text, shown := s.requireRun(t, "show -flow "+id, exitOK).out, s.requireRun(t, "show -flow -json "+id, exitOK).jsonLines(t)[0]
		for _, name := range append(c.finished, c.pending...) {
			key := s.bank.onlyKeyOf(t, name)
			require.Regexp(t, regexp.QuoteMeta(name)+"  .*\n(    .*\n)?    idempotency key "+key+"\n", text)
			require.Subset(t, shown["idempotency_keys"], map[string]any{name: key})
		}
		require.Regexp(t, "pending calls\n.* 1 attempt.*\n.*\n    idempotency key "+s.bank.onlyKeyOf(t, c.pending[0]), text)
	}
}

func TestShowPrintsTheKeyOfOneCall(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newBankShop(t)
	s.subscribe(t, "sub", 2)
	s.startOrders(t, purchase{}, "shipped", "refunded")
	keyOf := func(line string) string { return s.requireShell(t, "show "+line, exitOK).out }
	require.Equal(t, s.bank.onlyKeyOf(t, "charge sub#2")+"\n", keyOf("sub -key-of 'action charge'"))
	require.Equal(t, s.bank.onlyKeyOf(t, "mail sub#1")+"\n", keyOf("sub -period 1 -key-of 'step mail'"))
	require.JSONEq(t, `{"idempotency_keys":{"step mail":"`+s.bank.onlyKeyOf(t, "mail sub#2")+`"}}`, keyOf("sub -key-of 'step mail' -json"))
	for _, call := range []string{"charge", "'sleep month'"} {
		require.Empty(t, s.requireShell(t, "show sub -key-of "+call, exitNotFound, "no key is known", "'step NAME'").out)
	}

	mail, refund := keyOf("shipped -key-of 'step mail'"), keyOf("refunded -key-of 'undo charge'") // neither has been reached
	s.ship(t, []string{"shipped"})
	s.runFor(t, shippingTimeout+time.Second)
	require.Equal(t, s.bank.onlyKeyOf(t, "mail shipped")+"\n", mail)
	require.Equal(t, s.bank.onlyKeyOf(t, "refund refunded")+"\n", refund)
}

func TestKeyOfAStepIsThatOfItsLatestRetry(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newBankShop(t)
	s.setUp(t)
	var keys []string
	w := flow.Register(s.orders, "declined twice", func(c *flow.Context, _ int) (int, error) {
		return 0, flow.Do(c, "charge", func(ctx context.Context) error {
			if keys = append(keys, flow.IdempotencyKey(ctx)); len(keys) < 3 {
				return errors.New("declined")
			}
			return nil
		}, flow.StepOptions{MaxAttempts: 1})
	})
	_, err := w.Start(t.Context(), "r", 0)
	require.NoError(t, err)
	s.runFor(t, 0)
	require.NoError(t, s.orders.Resume(t.Context(), "r"))
	s.runFor(t, 0)
	s.requireRun(t, "pause -flow r -yes", exitOK)
	s.requireShell(t, "rewind r 'retry 1 charge' -yes", exitOK)
	s.requireRun(t, "resume -flow r -yes", exitOK)
	s.catchUp(t)

	require.NotEqual(t, keys[0], keys[2])
	require.Equal(t, runResult{exitOK, keys[2] + "\n", ""}, s.requireShell(t, "show r -key-of 'step charge'", exitOK))
	s.requireShell(t, "show r -key-of 'step chrage'", exitOK, "check the spelling")
}

func TestShowPrintsThePeriodsInput(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newBankShop(t)
	s.subscribe(t, "sub", 3)
	showJSON := func(period int) map[string]any {
		return s.requireRun(t, fmt.Sprint("show sub -json -period ", period), exitOK).jsonLines(t)[0]
	}
	changeInputs := func(update bson.M) {
		_, err := s.coll("flow_checkpoints").UpdateMany(t.Context(), bson.M{"period_input": bson.M{"$exists": true}}, update)
		require.NoError(t, err)
	}
	for period := 1; period <= 3; period++ {
		s.requireRun(t, fmt.Sprint("show sub -period ", period), exitOK, fmt.Sprintf("\ninput\n%d\n", period))
		require.EqualValues(t, period, showJSON(period)["input"])
		require.NotContains(t, showJSON(period), "missing_input")
	}

	changeInputs(bson.M{"$set": bson.M{"period_input": []byte{0xff}}})
	s.requireRun(t, "show sub -period 1", exitOK, "cannot be decoded without the application's codec")
	require.NotContains(t, showJSON(1), "input")
	require.NotContains(t, showJSON(1), "missing_input")

	changeInputs(bson.M{"$unset": bson.M{"period_input": 1}})
	s.requireRun(t, "show sub -period 1", exitOK, "the input was not kept")
	require.Equal(t, true, showJSON(1)["missing_input"])
}
