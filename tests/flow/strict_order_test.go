package flow_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

func TestStrictOutcomeDependsOnlyOnTheOrderOfArrival(t *testing.T) {
	cases := map[string]string{}
	for _, order := range []string{
		"cancel signal", "signal cancel", "timeout signal", "signal timeout", "cancel timeout signal", "cancel signal timeout",
		"timeout cancel signal", "timeout signal cancel", "signal cancel timeout", "signal timeout cancel",
	} {
		cases[order], cases[order+" with a worker"] = order, strings.ReplaceAll(order, " ", " worker ")
	}
	strictCases(t, cases, func(t *testing.T, s *rewindSaga, order string) {
		s.deploy(s.charge("a"), awaitParcel, keepActions, waitFor("end"))
		_, err := s.w.Start(s.ctx(), "r", 0, flow.StartOptions{Timeout: time.Hour})
		require.NoError(t, err)
		s.drain(s.e)

		for event := range strings.FieldsSeq(order + " worker") {
			switch err = nil; event {
			case "cancel":
				err = s.operator.Cancel(s.ctx(), "r")
			case "signal":
				err = s.operator.Signal(s.ctx(), "r", "shipped", 0, "")
			case "timeout":
				s.clock.Advance(time.Hour)
			default:
				s.drain(s.e)
			}
			require.True(t, err == nil || errors.Is(err, flow.ErrFinished), err)
		}

		if strings.HasPrefix(order, "signal") {
			s.requireOutcome("CANCELLED", "charge a")
		} else {
			s.requireOutcome("CANCELLED", "charge a", "refund a")
		}
	})
}

func TestSignalAfterCancelWinsOnlyWithoutStrict(t *testing.T) {
	waits := map[string]call{"WaitForSignal": awaitParcel, "Answer": answersOnce("shipped"), "Select": selectsSignals("shipped")}
	strictCases(t, waits, func(t *testing.T, s *rewindSaga, wait call) {
		for id, isStrict := range map[string]bool{"CANCELLED": true, "DONE": false} {
			s.opts.Strict = isStrict
			s.deploy(wait)
			start(s.fixture, s.w, id, 0)
			s.drain(s.e)

			require.NoError(t, errors.Join(s.operator.Cancel(s.ctx(), id), s.operator.Signal(s.ctx(), id, "shipped", 0, "")))
			s.drain(s.e)

			s.requireStatus(s.e, id, id)
		}
	})
}

func TestStrictRunGetsItsCancellationBeforeALaterSignal(t *testing.T) {
	strictTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(func(c *flow.Context) error {
			return errors.Join(awaitParcel(c), inOrder(awaitParcel, s.step("recall"))(c))
		})

		require.NoError(t, s.e.Cancel(s.ctx(), "r"))
		s.signal("shipped")

		s.requireOutcome("CANCELLED", "recall")
	})
}

func TestOrderOfArrivalSurvivesContinueAsNew(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.echo, continueAsNew)

		require.NoError(t, errors.Join(s.e.Signal(s.ctx(), "r", "item", "a", ""), s.e.Signal(s.ctx(), "r", "item", "b", "")))
		s.deploy(func(c *flow.Context) error { _, err := flow.WaitForSignal[string](c, "item", 0); return err }, continueAsNew)
		require.NoError(t, s.e.Cancel(s.ctx(), "r"))
		s.sendItems("c")

		s.requireOutcome("CANCELLED")
		require.Equal(t, 1, s.describe(s.e, "r").UnreadSignals)
	})
}

func TestSleepOfZeroSeesACancellationDuringTheLastStep(t *testing.T) {
	strictCases(t, map[string]bool{"strict": true, "default": false}, func(t *testing.T, s *rewindSaga, isStrict bool) {
		s.opts.Strict = isStrict
		s.replies.Store("charge a", func() error { return s.operator.Cancel(s.ctx(), "r") })

		s.begin(s.charge("a"), sleepFor("check", 0), keepActions, awaitParcel)

		s.requireOutcome("CANCELLED", "charge a", "refund a")
	})
}

// countVotes adds the number of votes that were sent within an hour to the effects.
func (s *rewindSaga) countVotes(c *flow.Context) error {
	deadline := flow.Now(c, "opened").Add(time.Hour)
	if err := s.step("announce")(c); err != nil {
		return err
	}
	for votes := 0; ; votes++ {
		_, err := flow.SelectUntil(c, fmt.Sprint(votes), deadline, flow.OnSignal[int]("vote"))
		if errors.Is(err, flow.ErrTimeout) {
			return s.step(fmt.Sprint(votes, " votes"))(c)
		}
		if err = errors.Join(err, waitFor("vote")(c)); err != nil {
			return err
		}
	}
}

func TestSelectUntilIgnoresLateSignalsAfterAnOutage(t *testing.T) {
	strictCases(t, map[string]bool{"strict": true, "default": false}, func(t *testing.T, s *rewindSaga, isStrict bool) {
		s.opts.Strict = isStrict
		s.clock.Advance(s.clock.Now().Truncate(time.Second).Add(time.Second).Sub(s.clock.Now())) // Now returns whole milliseconds
		s.begin(s.countVotes)

		for _, d := range []time.Duration{time.Minute, 59*time.Minute - time.Millisecond, time.Millisecond, time.Minute, time.Hour} {
			s.clock.Advance(d)
			require.NoError(t, s.e.Signal(s.ctx(), "r", "vote", 0, ""))
		}
		s.drain(s.e)
		s.requireOutcome("DONE", "announce", "2 votes")

		s.rewind("step announce") // the votes become unread again, and must keep the times at which they were sent
		s.proceed()
		s.requireOutcome("DONE", "announce", "2 votes", "announce", "2 votes")
	})
}

func TestSelectUntilAcceptsOnlyAChildThatFinishedInTime(t *testing.T) {
	strictCases(t, map[string]time.Duration{"DONE": time.Minute, "FAILED": 2 * time.Hour}, func(t *testing.T, s *rewindSaga, d time.Duration) {
		e, deadline := s.newEngine(), s.clock.Now().Add(time.Hour)
		w := registerProcedure(e, "child", sleepFor("work", d))
		s.beginOn(e, func(c *flow.Context) error {
			child, err := flow.StartChild(c, w, "c", 0)
			if err = errors.Join(err, sleepFor("delay", 3*time.Hour)(c)); err == nil {
				_, err = flow.SelectUntil(c, "s", deadline, child)
			}
			return err
		})

		s.clock.RunFor(t, 3*time.Hour, e)

		s.requireOutcome(t.Name()[strings.LastIndex(t.Name(), "/")+1:])
	})
}

func TestSelectUntilChecksItsDeadline(t *testing.T) {
	type outcome struct {
		deadline     time.Time
		status, text string
	}
	strictCases(t, map[string]outcome{
		"zero":       {time.Time{}, "FAILED", "flow: timeout"},
		"year 10000": {time.Date(10000, 1, 1, 0, 0, 0, 0, time.UTC), "RETRYING", "must be before the year 10000"},
	}, func(t *testing.T, s *rewindSaga, tc outcome) {
		s.begin(func(c *flow.Context) error {
			_, err := flow.SelectUntil(c, "s", tc.deadline, flow.OnSignal[int]("a"))
			return err
		})

		s.requireOutcome(tc.status)
		require.Contains(t, s.describe(s.e, "r").Summary.Outcome, tc.text)
	})
}
