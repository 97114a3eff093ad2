package flow_test

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func logLine(text string) call {
	return func(c *flow.Context) error { c.Logger().Info("line", "text", text); return nil }
}

var loggedLine = regexp.MustCompile(`msg=line run=r text=(\S+)`)

func (s *rewindSaga) loggedLines() (texts []string) {
	for _, m := range loggedLine.FindAllStringSubmatch(s.log.String(), -1) {
		texts = append(texts, m[1])
	}
	return texts
}

// wake makes the run replay its function.
func (s *rewindSaga) wake() {
	s.sendJSON("unawaited", "0")
	s.discard("unawaited")
}

func TestLoggerWritesEachLineOnce(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(func(c *flow.Context) error {
			defer c.Logger().Info("line", "text", "deferred")
			return inOrder(
				logLine("start"), s.charge("book"), logLine("charged"), keepActions, sleepFor("a", time.Hour), logLine("slept"),
				inParallel(inOrder(s.step("x"), logLine("x")), inOrder(awaitParcel, logLine("shipped"))), logLine("joined"),
				sleepFor("b", time.Hour), logLine("end"),
			)(c)
		})
		s.wake()
		require.Equal(t, []string{"start", "charged"}, s.loggedLines())
		s.advance(time.Hour)
		s.wake()
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
		s.signal("shipped")
		s.wake()
		s.advance(time.Hour)
		require.Equal(t, []string{"start", "charged", "slept", "x", "shipped", "joined", "end", "deferred"}, s.loggedLines())
	})
}

func TestLoggingIsNoDeploy(t *testing.T) {
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(s.step("a"), awaitParcel, awaitParcel)

		s.deploy(logLine("start"), s.step("a"), logLine("a"), awaitParcel, logLine("shipped"), awaitParcel)
		require.NoError(t, s.e.CheckReplay(s.ctx(), "r"))
		s.signal("shipped")

		require.Equal(t, []string{"shipped"}, s.loggedLines())
		s.requireNoAlert("WAITING", "a")
		s.requireCheckpoints("step a", "signal shipped#1")
	})
}

func TestLoggerWritesTheLinesBeforeACancelledChildOnce(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		e := s.newEngine()
		nap := flow.Register(e, "nap", func(c *flow.Context, _ int) (int, error) { return 0, flow.Sleep(c, "nap", time.Hour) })
		child := func(id string) call {
			return func(c *flow.Context) error { _, _ = flow.RunChild(c, nap, id, 0); return nil }
		}
		s.deployOn(e, child("a"), logLine("a"), child("b"), logLine("b"), sleepFor("clean up", 5*time.Hour))
		start(s.fixture, s.w, "r", 0)
		s.drain(e)
		_, err := e.Store().Pause(s.ctx(), "r") // so that the child finishes before the cancellation
		require.NoError(t, err)
		s.advance(time.Hour)
		require.NoError(t, e.Cancel(s.ctx(), "r"))
		_, err = e.Store().Resume(s.ctx(), "r")
		require.NoError(t, err)

		s.drain(e)
		s.wake()

		require.Equal(t, []string{"a", "b"}, s.loggedLines())
	})
}

func TestLoggerWritesTheLinesAfterAChildOnce(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		e := s.newEngine()
		nap := flow.Register(e, "nap", func(c *flow.Context, hours int) (int, error) {
			return hours, flow.Sleep(c, "nap", time.Duration(hours)*time.Hour)
		})
		runChild := func(id string, hours int) call {
			return func(c *flow.Context) error { _, err := flow.RunChild(c, nap, id, hours); return err }
		}
		waitForBoth := func(c *flow.Context) error {
			first, err1 := flow.StartChild(c, nap, "d", 1)
			second, err2 := flow.StartChild(c, nap, "e", 2)
			_, err3 := first.Wait(c)
			c.Logger().Info("line", "text", "d")
			_, err4 := second.Wait(c)
			return errors.Join(err1, err2, err3, err4)
		}
		s.deployOn(e, runChild("a", 1), logLine("a"),
			inParallel(inOrder(runChild("b", 1), logLine("b")), inOrder(runChild("c", 2), logLine("c"))),
			waitForBoth, logLine("e"), awaitParcel, runChild("f", 1), logLine("f"))
		start(s.fixture, s.w, "r", 0)
		s.drain(e)

		for _, want := range []string{"[a]", "[a]", "[a b c]", "[a b c]", "[a b c d e]"} {
			s.advance(time.Hour)
			s.wake()
			require.Equal(t, want, fmt.Sprint(s.loggedLines()))
		}
		s.signal("shipped")
		s.advance(time.Hour)
		require.Equal(t, []string{"a", "b", "c", "d", "e", "f"}, s.loggedLines())
	})
}

func TestLoggerWritesEveryAttemptOfAStepAndTheLineAfterAResolvedOne(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(logLine("start"), func(c *flow.Context) error {
			log := c.Logger()
			return flow.Do(c, "a", func(context.Context) error {
				log.Info("line", "text", "attempt")
				return errReplyLost
			})
		}, logLine("resolved"), awaitParcel)
		s.advance(time.Minute)

		s.resolve("step a", nil, nil)
		s.proceed()
		s.wake()

		require.Equal(t, []string{"start", "attempt", "attempt", "resolved"}, s.loggedLines())
	})
}

func TestLoggerRepeatsOnlyTheLinesBeforeACrashedStep(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		calls := []call{logLine("start"), s.request("a"), logLine("a"), s.request("b"), logLine("b"), s.request("c"), logLine("c"), awaitParcel}
		s.beginAndFreezeIn("c", calls...) // that process has another log

		s.deploy(calls...)
		s.drain(s.e)
		s.wake()

		require.Equal(t, []string{"b", "c"}, s.loggedLines())
	})
}

func TestLoggerKeepsAttributesGroupsAndLevels(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(func(c *flow.Context) error {
			c.Logger().Debug("hidden")
			c.Logger().With("order", 7).WithGroup("bill").Warn("late", "days", 3)
			return nil
		})
		require.Contains(t, s.log.String(), "level=WARN msg=late run=r order=7 bill.days=3\n")
		require.NotContains(t, s.log.String(), "hidden")
	})
}

func TestLoggerWritesTheFirstLineOfEachItemOnce(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(logLine("start"), func(c *flow.Context) error {
			_, err := flow.Map(c, "m", []int{0, 1, 2}, 1, func(c *flow.Context, i, _ int) (int, error) {
				return 0, inOrder(logLine(fmt.Sprint(i)), sleepFor(fmt.Sprint(i), time.Hour), logLine("slept"))(c)
			})
			return err
		}, logLine("joined"), awaitParcel)
		require.Equal(t, []string{"start", "0"}, s.loggedLines())
		for range 3 {
			s.advance(time.Hour)
			s.wake()
		}
		require.Equal(t, []string{"start", "0", "slept", "1", "slept", "2", "slept", "joined"}, s.loggedLines())
	})
}

func TestAddingVersionOrNowRepeatsNoLine(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(logLine("start"), s.step("a"), logLine("a"), awaitParcel)

		version := func(c *flow.Context) error { flow.Version(c, 1); return nil }
		now := func(c *flow.Context) error { flow.Now(c, "added"); return nil }
		s.deploy(version, logLine("start"), s.step("a"), now, logLine("a"), awaitParcel, logLine("end"))
		s.signal("shipped")

		require.Equal(t, []string{"start", "a", "end"}, s.loggedLines())
	})
}

func TestLoggerWritesALineThatAPanicHasPrevented(t *testing.T) {
	rewindVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(logLine("start"), s.step("a"), func(*flow.Context) error { panic("bug") }, logLine("a"), s.step("b"))

		s.deploy(logLine("start"), s.step("a"), logLine("a"), s.step("b"))
		s.advance(time.Minute)

		require.Equal(t, []string{"start", "a"}, s.loggedLines())
	})
}

func TestEndOfATimeSliceBeforeAChildRepeatsNoLine(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	rewindTest(t, func(t *testing.T, s *rewindSaga) {
		e := s.newEngine()
		*internalsOf(e).TimeSlice = 0
		child := flow.Register(e, "child", func(*flow.Context, int) (int, error) { return 0, nil })
		s.deployOn(e, func(c *flow.Context) error {
			_, err := flow.Map(c, "m", []int{0, 1}, 1, func(c *flow.Context, i, _ int) (int, error) {
				c.Logger().Info("line", "text", i)
				return flow.RunChild(c, child, fmt.Sprint(i), 0)
			})
			return err
		})
		start(s.fixture, s.w, "r", 0)
		s.drain(e)

		s.requireOutcome("DONE")
		require.Equal(t, []string{"0", "1"}, s.loggedLines())
	})
}
