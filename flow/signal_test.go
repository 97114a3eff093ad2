package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// collectSignals returns the payloads of the signals named "item", until n have come or a wait fails.
func collectSignals(c *flow.Context, n int) (items []string, _ error) {
	for len(items) < n {
		item, err := flow.WaitForSignal[string](c, "item", 0)
		if err != nil {
			return append(items, err.Error()), nil
		}
		items = append(items, item)
	}
	return items, nil
}

func sendItems(f *fixture, e *flow.Engine, items ...string) {
	f.t.Helper()
	for _, item := range items {
		require.NoError(f.t, e.Signal(f.ctx(), "run", "item", item, ""))
	}
}

func TestSignalsBeforeDuringAndAfterStepArriveInOrderAndOnce(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		sender := f.engine(flow.Options{})
		e, run := startFunc(f, func(c *flow.Context) ([]string, error) {
			_ = flow.Do(c, "first", func(ctx context.Context) error { return sender.Signal(ctx, "run", "item", "during", "") })
			return collectSignals(c, 6)
		})
		sendItems(f, sender, "before", "before")
		f.drain(e)
		require.Len(t, f.checkpoints(e, "run"), 4, "the signal during the activation needs no later one to be seen")
		require.Empty(t, snapshotFields(f, e, "run")["signals"], "consumed signals are dropped")

		sendItems(f, sender, "waiting")
		f.drain(e)
		sendItems(f, sender, "waiting again", "woken", "surplus")
		f.drain(e)

		require.Equal(t, []string{"before", "before", "during", "waiting", "waiting again", "woken"}, result(f, run))
		require.Equal(t, 1, f.describe(e, "run").UnreadSignals)
	})
}

func TestUnreadSignalsGoBeforeCancellation(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, func(c *flow.Context) ([]string, error) { return collectSignals(c, 9) })
		f.drain(e)
		sendItems(f, e, "before Cancel")
		require.NoError(t, e.Cancel(t.Context(), "run"))
		sendItems(f, e, "after Cancel")
		f.drain(e)

		require.Equal(t, []string{"before Cancel", "after Cancel", flow.ErrCancelled.Error()}, result(f, run))
		require.Equal(t, []string{"signal item#1: signal", "signal item#2: signal", "signal item#3: cancelled"}, f.checkpoints(e, "run"))
	})
}

func TestUnreadSignalGoesBeforeTimeout(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, func(c *flow.Context) (string, error) { return flow.WaitForSignal[string](c, "item", time.Hour) })
		f.drain(e)
		sendItems(f, e, "in time")
		mongostoretest.RequireTimers(t, e.Store(), "run")
		f.clock.Advance(2 * time.Hour)
		f.drain(e)

		require.Equal(t, "in time", result(f, run))
	})
}

func TestSignalWakesRunOnlyIfItWaitsForThatName(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		replays := 0
		e, run := startFunc(f, func(c *flow.Context) ([]string, error) {
			replays++
			_ = flow.Sleep(c, "item", time.Hour)
			_, _ = flow.WaitForSignal[int](c, "open", 0)
			return collectSignals(c, 2)
		})
		f.drain(e)
		sendItems(f, e, "during the sleep")
		f.clock.RunUntilIdle(t, e)
		sendItems(f, e, "during another wait")
		f.drain(e)
		require.Equal(t, 2, replays)
		require.Equal(t, 2, f.describe(e, "run").UnreadSignals)

		require.NoError(t, e.Signal(t.Context(), "run", "open", 1, ""))
		f.drain(e)
		require.Equal(t, []string{"during the sleep", "during another wait"}, result(f, run))
	})
}

func TestSignalJustBeforeSuspensionIsNotLost(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		sender := f.engine(flow.Options{})
		send := sync.OnceFunc(func() { assert.NoError(t, sender.Signal(t.Context(), "run", "item", "racing", "")) })
		e, run := startFunc(f, func(c *flow.Context) ([]string, error) {
			defer send() // after the wait has found no signal, and before the commit
			return collectSignals(c, 1)
		})
		f.drain(e)

		f.requireStatus(e, "run", "DONE")
		require.Equal(t, []string{"racing"}, result(f, run))
	})
}

func TestSignalThatCrashedProcessConsumedIsNotTakenAgain(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, func(c *flow.Context) ([]string, error) { return collectSignals(c, 2) })
		sendItems(f, e, "first", "second")
		resumeOld := stallLeaseHolder(f, mongostoretest.NewClock(f.clock.Now()), func(c *flow.Context) ([]string, error) {
			f.clock.Advance(2 * time.Hour)
			first, err := collectSignals(c, 1)
			d, describeErr := e.Describe(t.Context(), "run")
			if assert.NoError(t, describeErr) {
				assert.Equal(t, 1, d.UnreadSignals)
			}
			_, drainErr := e.Drain(f.ctx()) // takes over before this activation commits
			assert.NoError(t, drainErr)
			return first, err
		})
		resumeOld()

		require.Equal(t, []string{"first", "second"}, result(f, run))
	})
}

func TestConcurrentSendersLoseNoSignal(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const senders, each = 3, 5
		e, run := startFunc(f, func(c *flow.Context) ([]string, error) { return collectSignals(c, senders*each) })
		f.run(e)
		var wg sync.WaitGroup
		want := map[byte][]string{}
		for sender := byte('a'); sender < 'a'+senders; sender++ {
			for i := range each {
				want[sender] = append(want[sender], fmt.Sprintf("%c%d", sender, i))
			}
			items := want[sender]
			wg.Go(func() {
				for _, item := range items {
					assert.NoError(t, e.Signal(f.ctx(), "run", "item", item, item))
					assert.NoError(t, e.Signal(f.ctx(), "run", "item", item, item))
				}
			})
		}
		wg.Wait()

		got := map[byte][]string{}
		for _, item := range result(f, run) {
			got[item[0]] = append(got[item[0]], item)
		}
		require.Equal(t, want, got)
	})
}

func TestThreeTimeoutsAndNullPayloadAreTheSameOnReplay(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var replays [][]error
		e, run := startFunc(f, func(c *flow.Context) (payload *string, _ error) {
			var errs []error
			for len(errs) == 0 || errs[len(errs)-1] != nil {
				var err error
				payload, err = flow.WaitForSignal[*string](c, "item", time.Hour)
				errs = append(errs, err)
			}
			replays = append(replays, errs)
			return payload, flow.Sleep(c, "pause", time.Hour)
		})
		f.clock.RunFor(t, 3*time.Hour, e)
		require.NoError(t, e.Signal(t.Context(), "run", "item", nil, ""))
		f.clock.RunUntilIdle(t, e)

		want := []error{flow.ErrTimeout, flow.ErrTimeout, flow.ErrTimeout, nil}
		require.Equal(t, [][]error{want, want}, replays)
		require.Nil(t, result(f, run))
	})
}

func TestTwoBranchesWaitingForOneNameBlockRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		wait := func(c *flow.Context) error { _, err := collectSignals(c, 1); return err }
		e, _ := startFunc(f, func(c *flow.Context) (int, error) { return 0, flow.Parallel(c, wait, wait) })
		f.drain(e)

		requireBlockedBy(f, e, "run", "in only one branch at a time")
	})
}

func TestWaitsForOneNameContinueIntoBranchAndAfterIt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, func(c *flow.Context) (all []string, _ error) {
			wait := func(c *flow.Context) error {
				items, err := collectSignals(c, 1)
				all = append(all, items...)
				return err
			}
			err := errors.Join(wait(c), flow.Parallel(c, wait, func(*flow.Context) error { return nil }), wait(c))
			return all, err
		})
		sendItems(f, e, "before", "inside", "after")
		f.drain(e)

		f.requireStatus(e, "run", "DONE")
		require.Equal(t, []string{"before", "inside", "after"}, result(f, run))
	})
}

func TestSignalKeyDeduplicatesEvenAfterRunHasFinished(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engineOn(f.client, mongostore.Config{Clock: f.clock, ProcessedMax: 1}, flow.Options{}) // does not apply to runs
		run := start(f, registerFunc(e, func(c *flow.Context) ([]string, error) { return collectSignals(c, 3) }), "run", 0)
		for i, key := range []string{"a", "a", "b", "a", "c"} {
			require.NoError(t, e.Signal(t.Context(), "run", "item", strconv.Itoa(i), key))
			f.drain(e)
		}

		require.Equal(t, []string{"0", "2", "4"}, result(f, run))
		require.NoError(t, e.Signal(t.Context(), "run", "another name", "", "a"))
		require.ErrorIs(t, e.Signal(t.Context(), "run", "item", "", "d"), flow.ErrFinished)
		require.ErrorIs(t, e.Signal(t.Context(), "run", "item", "", ""), flow.ErrFinished)
		require.Zero(t, f.describe(e, "run").UnreadSignals)
	})
}

func TestSignalKeyIsRememberedAmongLatest1000(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, funcOfOneStep(failTimes(0)))
		var keys []string
		for i := range 999 {
			keys = append(keys, strconv.Itoa(i))
		}
		_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(f.ctx(), "run", bson.M{"$set": bson.M{"processed": keys}})
		require.NoError(t, err)

		var unread []int
		for _, key := range []string{"999", "0", "1000", "0"} {
			require.NoError(t, e.Signal(t.Context(), "run", "item", "", key))
			unread = append(unread, f.describe(e, "run").UnreadSignals)
		}
		require.Equal(t, []int{1, 1, 2, 3}, unread)
	})
}

func TestAtMost1000SignalsAreUnread(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, func(c *flow.Context) ([]string, error) { return collectSignals(c, 2) })
		patchSnapshot(f, e, "run", func(fields map[string]any) { // 999 calls of Signal take seconds
			var signals []any
			for i := range 999 {
				signals = append(signals, map[string]any{"number": i + 1, "name": "other", "payload": map[string]any{"json": "1"}})
			}
			fields["signals"], fields["last_signal"] = signals, len(signals)
		})

		require.NoError(t, e.Signal(t.Context(), "run", "item", "last", "accepted"))
		require.ErrorIs(t, e.Signal(t.Context(), "run", "item", "surplus", "rejected"), flow.ErrTooManySignals)
		require.NoError(t, e.Signal(t.Context(), "run", "item", "last", "accepted"))
		require.Equal(t, 1000, f.describe(e, "run").UnreadSignals)

		f.drain(e)
		require.NoError(t, e.Signal(t.Context(), "run", "item", "surplus", "rejected"))
		require.Equal(t, 1000, f.describe(e, "run").UnreadSignals, "a rejected key is not remembered")
	})
}

func TestAtMost1MiBOfSignalsIsUnread(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := verbatimEngine(f)
		start(f, flow.Register[[]byte, int](e, "job", nil), "run", nil)

		require.NoError(t, e.Signal(t.Context(), "run", "small", []byte{1}, ""))
		require.ErrorIs(t, e.Signal(t.Context(), "run", "large", make([]byte, 1<<20), ""), flow.ErrTooManySignals)
		require.NoError(t, e.Signal(t.Context(), "run", "large", make([]byte, 1<<20-1), ""))
	})
}

func waitForNumber(timeout time.Duration) func(*flow.Context) (int, error) {
	return func(c *flow.Context) (int, error) { return flow.WaitForSignal[int](c, "n", timeout) }
}

func TestWaitPassesOverASignalThatDoesNotDecode(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerFunc(e, waitForNumber(time.Hour))
		for _, id := range []string{"good signal", "timeout", "cancel", "deploy"} {
			start(f, w, id, 0)
			require.NoError(t, e.Signal(t.Context(), id, "n", "4", ""))
			f.drain(e)
			f.requireStatus(e, id, "WAITING")
		}

		require.NoError(t, e.Signal(t.Context(), "good signal", "n", 4, ""))
		require.NoError(t, e.Cancel(t.Context(), "cancel"))
		f.drain(e)
		require.Equal(t, 4, result(f, w.Handle("good signal")))
		f.requireStatus(e, "cancel", "CANCELLED")

		f.clock.RunUntilIdle(t, deployFunc(f, func(c *flow.Context) (int, error) {
			if c.RunID() == "timeout" {
				return waitForNumber(time.Hour)(c)
			}
			text, err := flow.WaitForSignal[string](c, "n", time.Hour)
			return len(text), err
		}))
		require.Equal(t, "flow: timeout", f.describe(e, "timeout").Summary.Outcome)
		require.Equal(t, 1, result(f, w.Handle("deploy")))
	})
}

func TestSignalThatDoesNotDecodeStaysVisibleAndMakesSpace(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, waitForNumber(0))
		large := strings.Repeat("x", 600<<10)
		for range 2 {
			require.NoError(t, e.Signal(t.Context(), "run", "n", large, ""))
			f.drain(e)
		}
		require.NoError(t, e.Signal(t.Context(), "run", "n", 4, ""))
		f.drain(e)

		require.Equal(t, 4, result(f, run))
		d := f.describe(e, "run")
		reason := "cannot be decoded into int: json: cannot unmarshal string into Go value of type int"
		require.Equal(t, []flow.RejectedSignal{
			{Name: "n", Error: reason, At: f.clock.Now(), Dropped: true}, {Name: "n", Error: reason, At: f.clock.Now()},
		}, d.RejectedSignals)
		require.Equal(t, 1, d.UnreadSignals)
	})
}

func TestLateSignalLosesWhetherOrNotAnEngineRan(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerFunc(e, func(c *flow.Context) ([]any, error) {
			_, first := waitForNumber(15 * time.Minute)(c)
			second, err := waitForNumber(0)(c)
			return []any{errors.Is(first, flow.ErrTimeout), second}, err
		})
		for id, pass := range map[string]func(time.Duration){
			"engine ran": func(d time.Duration) { f.clock.RunFor(t, d, e) }, "no engine ran": func(d time.Duration) { f.clock.Advance(d) },
		} {
			run := start(f, w, id, 0)
			f.drain(e)
			pass(3 * time.Hour)
			require.NoError(t, e.Signal(t.Context(), id, "n", 7, ""))
			f.drain(e)

			f.requireStatus(e, id, "DONE")
			require.Equal(t, []any{true, 7.0}, result(f, run), id)
		}
	})
}

func TestSignalThatWasReadDoesNotCountAgainstTheLimit(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		sender, large := f.engine(flow.Options{}), strings.Repeat("x", 600<<10)
		e, run := startFunc(f, func(c *flow.Context) (int, error) {
			first, _ := flow.WaitForSignal[string](c, "page", 0)
			err := flow.Do(c, "process", func(ctx context.Context) error {
				err := sender.Signal(ctx, "run", "page", large+"!", "")
				assert.ErrorIs(t, sender.Signal(ctx, "run", "page", large, ""), flow.ErrTooManySignals)
				return err
			}, flow.StepOptions{MaxAttempts: 1})
			if err != nil {
				return 0, err
			}
			second, err := flow.WaitForSignal[string](c, "page", 0)
			return len(second) - len(first), err
		})
		require.NoError(t, sender.Signal(t.Context(), "run", "page", large, ""))
		f.drain(e)

		require.Equal(t, 1, result(f, run))
	})
}

// Write makes a stepJournal the output of a logger.
func (j *stepJournal) Write(line []byte) (int, error) {
	j.add(string(line))
	return len(line), nil
}

func TestRunThatFinishesWithUnreadSignalsLogsAWarning(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var log stepJournal
		e := f.engineOn(f.client, mongostore.Config{Clock: f.clock, Logger: slog.New(slog.NewTextHandler(&log, nil))}, flow.Options{})
		w := registerFunc(e, waitForNumber(0))
		for id, signals := range map[string]int{"all-read": 1, "surplus": 3, "terminated": 1} {
			start(f, w, id, 0)
			for range signals {
				require.NoError(t, e.Signal(t.Context(), id, "n", 1, ""))
			}
		}
		require.NoError(t, e.Terminate(t.Context(), "terminated", ""))
		f.drain(e)

		text := strings.Join(log.all(), "")
		require.Equal(t, 2, strings.Count(text, `level=WARN msg="flow: a run has finished with unread signals"`), text)
		require.Regexp(t, `run=surplus .*unread=2 oldest=n`, text)
		require.Regexp(t, `run=terminated .*unread=1 oldest=n`, text)
	})
}

func TestWaitWithoutTimeoutTakesASignalOnceADeployHasFixedItsType(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerFunc(e, waitForNumber(0))
		fixed := deployFunc(f, func(c *flow.Context) (int, error) {
			text, err := flow.WaitForSignal[string](c, "n", 0)
			return len(text), err
		})
		start(f, w, "old", 0)
		require.NoError(t, e.Signal(t.Context(), "old", "n", "4", ""))
		f.drain(e)
		f.clock.Advance(8 * 24 * time.Hour)
		f.clock.RunUntilIdle(t, e)
		start(f, w, "recent", 0)
		require.NoError(t, e.Signal(t.Context(), "recent", "n", "4", ""))
		f.clock.RunFor(t, 3*time.Hour, e)

		f.clock.RunFor(t, time.Hour, fixed)
		f.requireStatus(e, "recent", "DONE")
		require.NoError(t, e.Resume(t.Context(), "old"))
		f.drain(fixed)
		f.requireStatus(e, "old", "DONE")
	})
}

func guardSignals(except ...string) call {
	return func(c *flow.Context) error { c.GuardSignals(except...); return nil }
}

// awaitAs waits for a signal, and has its payload as an effect.
func awaitAs[T any](s *rewindSaga, name string) call {
	return func(c *flow.Context) error {
		v, err := flow.WaitForSignal[T](c, name, parcelTimeout)
		if err != nil {
			return err
		}
		return s.step(fmt.Sprint(v))(c)
	}
}

// sendJSON stores a signal, but does not execute the run.
func (s *rewindSaga) sendJSON(name, payload string) {
	s.t.Helper()
	require.NoError(s.t, s.e.Signal(s.ctx(), "r", name, json.RawMessage(payload), ""))
}

func (s *rewindSaga) discard(name string) {
	s.t.Helper()
	require.NoError(s.t, s.operator.DiscardSignals(s.ctx(), "r", name))
	s.drain(s.e)
}

// requireNoAlert also catches a block that has ended by itself.
func (s *rewindSaga) requireNoAlert(status string, effects ...string) {
	s.t.Helper()
	s.requireOutcome(status, effects...)
	require.NotContains(s.t, s.log.String(), "blocks the run")
}

func heldBy(wait, signal string) string {
	return fmt.Sprintf("workflow \"w\" holds the wait %q, because the signal %q is unread\n", wait, signal)
}

func TestGuardBlocksInsteadOfRefundingAShippedOrder(t *testing.T) {
	strictTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(guardSignals(), s.charge("book"), awaitParcel)
		s.sendJSON("shippd", `"secret"`)

		s.advance(parcelTimeout - time.Second)
		s.requireNoAlert("WAITING", "charge book")

		s.advance(time.Second)
		s.requireBlocked(heldBy("signal shipped#1", "shippd"), "charge book")
		require.Contains(t, s.log.String(), "a bug blocks the run")
		require.NotContains(t, s.log.String(), "secret")
		stats, err := s.e.Stats(s.ctx())
		require.NoError(t, err)
		require.EqualValues(t, 1, stats.Blocked)

		require.NoError(t, s.operator.Resume(s.ctx(), "r"))
		s.advance(time.Hour)
		s.requireBlocked(heldBy("signal shipped#1", "shippd"), "charge book")

		s.discard("shippd")
		s.requireOutcome("FAILED", "charge book", "refund book")
	})
}

// A wait reads a listed signal despite a lost member, so that remedy would pay out zero instead of ending the wait.
func TestGuardAdvisesToListOnlyASignalThatIsNotRejected(t *testing.T) {
	strictCases(t, map[string]string{"misspelt": "shippd", "rejected": "shipped"}, func(t *testing.T, s *rewindSaga, name string) {
		s.begin(guardSignals(), func(c *flow.Context) error {
			_, err := flow.WaitForSignal[struct{ Cents int }](c, "shipped", parcelTimeout)
			return err
		})
		s.sendJSON(name, `{"Amount":4200}`)

		s.advance(parcelTimeout)

		s.requireBlocked(heldBy("signal shipped#1", name))
		require.Equal(t, name == "shippd", strings.Contains(s.log.String(), "name to GuardSignals"))
	})
}

func TestGuardHoldsEveryWayToEndAWait(t *testing.T) {
	type ending struct {
		wait    func(source flow.Source, until time.Time) call
		name    string
		timeout time.Duration // of the run
		cancels bool
	}
	selectFor := func(timeout time.Duration) func(flow.Source, time.Time) call {
		return func(source flow.Source, _ time.Time) call {
			return func(c *flow.Context) error { _, err := flow.Select(c, "news", timeout, source); return err }
		}
	}
	selectUntil := func(source flow.Source, until time.Time) call {
		return func(c *flow.Context) error { _, err := flow.SelectUntil(c, "news", until, source); return err }
	}
	strictCases(t, map[string]ending{
		"Select":        {wait: selectFor(time.Hour), name: "select news"},
		"SelectUntil":   {wait: selectUntil, name: "select news"},
		"run's timeout": {wait: selectFor(0), name: "select news", timeout: time.Hour},
		"Cancel":        {wait: selectFor(0), name: "select news", cancels: true},
	}, func(t *testing.T, s *rewindSaga, tc ending) {
		until := s.clock.Now().Add(time.Hour)
		s.deploy(guardSignals(), s.charge("book"), tc.wait(flow.OnSignal[int]("shipped"), until), keepActions)
		_, err := s.w.Start(s.ctx(), "r", 0, flow.StartOptions{Timeout: tc.timeout})
		require.NoError(t, err)
		s.drain(s.e)
		s.sendJSON("shipped", `"parcel-7"`)
		if tc.cancels {
			s.cancel()
		}
		s.advance(2 * time.Hour)
		s.requireBlocked(heldBy(tc.name, "shipped")+"If the reader's type is wrong", "charge book")

		s.deploy(guardSignals(), s.charge("book"), tc.wait(flow.OnSignal[string]("shipped"), until), keepActions)
		s.advance(time.Minute)
		s.requireOutcome("DONE", "charge book")
	})
}

func TestGuardHoldsAnAnswerAndAPoll(t *testing.T) {
	strictCases(t, map[string]call{
		"Answer": func(c *flow.Context) error { return flow.Answer(c, "shipped", time.Hour, func(int) int { return 0 }) },
		"poll":   func(c *flow.Context) error { _, err := flow.WaitForSignal[int](c, "shipped", -1); return err },
	}, func(t *testing.T, s *rewindSaga, wait call) {
		s.begin(guardSignals(), sleepFor("first", time.Hour), wait)
		s.sendJSON("shippd", "7")
		s.advance(time.Hour)
		s.requireCheckpoints("sleep first")
		s.advance(time.Hour)
		s.advance(time.Hour)
		s.requireBlocked(heldBy("signal shipped#1", "shippd"))
	})
}

// The cases are the mistakes after which an unguarded run continues as if nothing had happened.
func TestGuardBlocksAfterEachMistake(t *testing.T) {
	type mistake struct {
		deployed      func(*rewindSaga) call
		name, payload string
		unguarded     []string
	}
	awaitCents := func(s *rewindSaga) call { return awaitAs[centsBill](s, "paid") }
	refunded := []string{"charge book", "refund book"}
	mistakes := map[string]mistake{
		"retyped field": {func(s *rewindSaga) call { return awaitAs[struct{ Cents string }](s, "paid") }, "paid", `{"Cents":42}`, refunded},
		"wrong payload": {awaitCents, "paid", `{"Cents":"42"}`, refunded},
		"renamed field": {
			func(s *rewindSaga) call { return awaitAs[renamedBill](s, "paid") }, "paid", `{"Cents":42}`, []string{"charge book", "{0}"},
		},
		"misspelt name": {awaitCents, "piad", `{"Cents":42}`, refunded},
		"wait kept under HasCall": {func(s *rewindSaga) call {
			return func(c *flow.Context) error {
				if c.HasCall("signal paid#1") {
					return awaitCents(s)(c)
				}
				return awaitAs[centsBill](s, "settled")(c)
			}
		}, "settled", `{"Cents":42}`, refunded},
	}
	play := func(s *rewindSaga, tc mistake, first call) {
		s.begin(first, s.charge("book"), awaitCents(s))
		s.sendJSON(tc.name, tc.payload)
		s.deploy(first, s.charge("book"), tc.deployed(s))
		s.advance(parcelTimeout)
	}
	t.Parallel()
	t.Run("guarded", func(t *testing.T) {
		strictCases(t, mistakes, func(t *testing.T, s *rewindSaga, tc mistake) {
			play(s, tc, guardSignals())
			s.requireBlocked(heldBy("signal paid#1", tc.name), "charge book")
		})
	})
	for name, first := range map[string]call{"unguarded": inOrder(), "listed": guardSignals("paid", "piad", "settled")} {
		t.Run(name, func(t *testing.T) {
			strictCases(t, mistakes, func(t *testing.T, s *rewindSaga, tc mistake) {
				play(s, tc, first)
				require.Equal(t, tc.unguarded, s.effects.all())
				require.NotContains(t, s.log.String(), "blocks the run")
			})
		})
	}
}

func TestHeldWaitReadsBothNames(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(guardSignals(), s.charge("book"), awaitParcel)
		s.sendJSON("dispatched", "7")
		s.advance(parcelTimeout)
		s.requireBlocked("docs/flow/signals.md#renaming-a-signal", "charge book")

		s.deploy(guardSignals("dispatched"), s.charge("book"), func(c *flow.Context) error {
			err := awaitParcel(c)
			if errors.Is(err, flow.ErrTimeout) {
				_, err = flow.WaitForSignal[int](c, "dispatched", -1)
			}
			return err
		})
		s.advance(time.Minute)

		s.requireOutcome("DONE", "charge book")
	})
}

func TestHeldWaitTakesABackdatedSignal(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(guardSignals(), s.charge("book"), awaitAs[int](s, "shipped"), orIgnoreTimeout(awaitAs[int](s, "returned")))
		sentAt := s.clock.Now()
		s.sendJSON("shipped", `"seven"`)
		s.advance(parcelTimeout + time.Hour)

		s.sendJSON("shipped", "7")
		s.drain(s.e)
		s.requireBlocked(heldBy("signal shipped#1", "shipped"), "charge book")

		s.pause("r")
		require.NoError(t, runquery.ControlOf(s.operator).Backdate(s.ctx(), "r", "shipped", sentAt))
		s.proceed()
		s.advance(parcelTimeout)
		s.requireOutcome("DONE", "charge book", "7")
	})
}

func orIgnoreTimeout(wait call) call {
	return func(c *flow.Context) error {
		if err := wait(c); !errors.Is(err, flow.ErrTimeout) {
			return err
		}
		return nil
	}
}

func TestCorrectedSignalHoldsNoWaitInALaterPeriod(t *testing.T) {
	strictTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(awaitAs[int](s, "shipped"), continueAsNew) // the guard comes with a later deploy
		s.sendJSON("shipped", `"seven"`)
		s.sendJSON("shipped", "7")
		s.drain(s.e)

		s.deploy(guardSignals(), awaitAs[int](s, "shipped"), continueAsNew)
		s.advance(parcelTimeout)

		s.requireNoAlert("FAILED", "7")
	})
}

func TestRejectedSignalAfterTheCorrectionStillHolds(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(guardSignals(), awaitAs[int](s, "shipped"), awaitParcel)
		s.sendJSON("shipped", "7")
		s.sendJSON("shipped", `"eight"`)
		s.drain(s.e)
		s.advance(parcelTimeout)
		s.requireBlocked(heldBy("signal shipped#2", "shipped"), "7")
	})
}

func TestGuardIgnoresSignalsThatAreNotTimely(t *testing.T) {
	strictCases(t, map[string]func(*rewindSaga){
		"late": func(s *rewindSaga) {
			s.clock.Advance(parcelTimeout)
			s.sendJSON("shippd", "7")
		},
		"after Cancel": func(s *rewindSaga) {
			require.NoError(s.t, s.e.Cancel(s.ctx(), "r"))
			s.sendJSON("shippd", "7")
		},
		"unanswered request": func(s *rewindSaga) {
			s.storeRequest("price", 7)
			s.clock.Advance(parcelTimeout)
		},
	}, func(t *testing.T, s *rewindSaga, send func(*rewindSaga)) {
		s.begin(guardSignals(), s.charge("book"), awaitParcel)
		send(s)
		s.drain(s.e)
		require.Equal(t, []string{"charge book", "refund book"}, s.effects.all())
		require.NotContains(t, s.log.String(), "blocks the run")
	})
}

// storeRequest calls Ask, and abandons the call once the run has the request.
func (s *rewindSaga) storeRequest(name string, payload any) {
	ctx, cancel := context.WithCancel(s.ctx())
	asked := make(chan error)
	go func() { asked <- s.operator.Ask(ctx, "r", name, payload, "key", nil) }()
	pollUntil(s.fixture, "the run has the request", func() bool { return snapshotFields(s.fixture, s.e, "r")["requests"] != nil })
	cancel()
	require.ErrorIs(s.t, <-asked, context.Canceled)
}

func TestHeldWaitEndsOnceAnotherBranchHasReadTheSignal(t *testing.T) {
	strictCases(t, map[string]bool{"poll": false, "cancelled wait": true}, func(t *testing.T, s *rewindSaga, cancels bool) {
		timeout := -time.Second
		want := flow.ErrTimeout
		if cancels {
			timeout = 0
			want = flow.ErrCancelled
		}
		held := func(c *flow.Context) error {
			if _, err := flow.WaitForSignal[int](c, "stop", timeout); !errors.Is(err, want) {
				return fmt.Errorf("the wait has returned %w", err)
			}
			return nil
		}
		reader := inOrder(s.payment("slow"), awaitParcel)
		s.deploy(guardSignals(), s.payment("first"), inParallel(held, reader))
		s.replies.Store("first", func() error {
			s.expectNoError(s.e.Signal(s.ctx(), "r", "shipped", 7, ""))
			if cancels {
				s.expectNoError(s.e.Cancel(s.ctx(), "r"))
			}
			s.clock.Advance(2 * time.Second) // so that the next call reads the run
			return nil
		})
		start(s.fixture, s.w, "r", 0)
		s.drain(s.e)
		s.requireNoAlert("DONE", "first", "slow")
	})
}

func TestBranchOfABlockedRunGetsItsSlotAndReadsTheSignal(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	opts := flow.Options{Strict: true, Limits: map[string]flow.Limit{"api": {Total: flow.Quota{Rate: 1, Per: time.Hour}}}}
	s := rewindSagaOn(newFixtureFor(t, mongotest.AnyServer(t), "flow with limits", opts))
	s.opts = opts
	ticket := flow.StepOptions{Ticket: flow.Ticket{Limit: "api"}}
	poll := func(c *flow.Context) error { _, err := flow.WaitForSignal[int](c, "stop", time.Minute); return err }
	s.begin(guardSignals(), inParallel(orIgnoreTimeout(poll), inOrder(s.request("a", ticket), s.request("b", ticket), awaitParcel)))
	s.sendJSON("shipped", "7")

	s.clock.RunFor(t, 5*time.Minute, s.e)
	s.requireBlocked(heldBy("signal stop#1", "shipped"), "a")
	require.Len(t, snapshotFields(s.fixture, s.e, "r")["tickets"], 1)

	s.advance(time.Hour)
	s.clock.RunFor(t, 2*time.Minute, s.e)
	s.requireOutcome("DONE", "a", "b")
}

func TestGuardedWaitTakesAStartSignalThatPrecedesTheTimeout(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.deploy(guardSignals(), s.charge("book"), awaitParcel)
		opts := flow.StartOptions{Timeout: time.Hour}
		_, err := s.w.Start(s.ctx(), "r", 0, opts)
		require.NoError(t, err)
		s.drain(s.e)
		_, err = s.w.SignalWithStart(s.ctx(), "r", 0, "shipped", 7, "", opts)
		require.NoError(t, err)

		s.advance(2 * time.Hour)

		s.requireNoAlert("DONE", "charge book")
	})
}

func TestGuardRejectsARequestThatWouldLoseAMember(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(guardSignals(), func(c *flow.Context) error {
			return flow.Answer(c, "pay", 0, func(bill renamedBill) int { return bill.Amount })
		})
		s.run(s.e)

		err := s.e.Ask(s.ctx(), "r", "pay", centsBill{42}, "first", nil)
		require.ErrorIs(t, err, mongostore.ErrInvalid)
		require.ErrorContains(t, err, lostCents)

		var reply int
		require.NoError(t, s.e.Ask(s.ctx(), "r", "pay", renamedBill{42}, "second", &reply))
		require.Equal(t, 42, reply)
	})
}

func TestGuardAcceptsAnyMemberForAnUntypedReader(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(guardSignals(), awaitAs[any](s, "a"), func(c *flow.Context) error {
			_, err := flow.WaitForSignal[json.RawMessage](c, "b", 0)
			return err
		})
		s.sendJSON("a", `{"x":1}`)
		s.sendJSON("b", `{"x":1}`)
		s.drain(s.e)
		s.requireNoAlert("DONE", "map[x:1]")
	})
}

func TestLaterGuardReplacesTheList(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(guardSignals("early"), orIgnoreTimeout(awaitParcel), guardSignals(), inParallel(awaitParcel))
		s.sendJSON("early", "1")
		s.advance(parcelTimeout)
		s.requireNoAlert("WAITING")
		s.advance(parcelTimeout)
		s.requireBlocked(heldBy("signal shipped#2", "early"))

		s.deploy(orIgnoreTimeout(awaitParcel), inParallel(awaitParcel))
		s.advance(time.Minute)
		s.requireOutcome("FAILED")
	})
}

func TestMisusedGuardBlocksTheRun(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(guardSignals("a", ""), s.step("a"))
		s.requireBlocked("except[1]")

		s.opts.Strict = false
		s.deploy(guardSignals(), s.step("a"))
		s.advance(time.Minute)
		s.requireBlocked("GuardSignals needs Options.Strict")
	})
}

func TestDiscardSignalsDropsOnlyTheUnreadSignalsOfOneName(t *testing.T) {
	strictTest(t, func(t *testing.T, s *rewindSaga) {
		s.begin(sleepFor("first", time.Hour), awaitAs[int](s, "item"), awaitParcel)
		require.NoError(t, s.e.Signal(s.ctx(), "r", "item", 1, "webhook-1"))
		s.sendJSON("other", "2")
		s.sendJSON("item", "3")
		s.storeRequest("item", 4)

		s.discard("item")
		s.requireUnchangedBy(func() { s.discard("item") })
		require.NoError(t, s.e.Signal(s.ctx(), "r", "item", 1, "webhook-1"))

		d := s.describe(s.e, "r")
		dropped := flow.RejectedSignal{Name: "item", Error: "was discarded", At: s.clock.Now().UTC(), Dropped: true}
		require.Equal(t, []flow.RejectedSignal{dropped, dropped}, d.RejectedSignals)
		require.Equal(t, 2, d.UnreadSignals)
		s.advance(time.Hour)
		s.requireOutcome("WAITING", "4")
	})
}

func TestSignalThatIsReadDuringItsDiscardIsNotListedAsDropped(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.replies.Store("slow", func() error { return s.operator.DiscardSignals(s.ctx(), "r", "item") })
		s.deploy(func(c *flow.Context) error {
			if len(s.effects.all()) > 1 && !c.HasCall("step slow") {
				return awaitParcel(c)
			}
			return inOrder(s.request("slow"), awaitAs[int](s, "item"), continueAsNew)(c)
		})
		_, err := s.w.SignalWithStart(s.ctx(), "r", 0, "item", 7, "")
		require.NoError(t, err)
		s.drain(s.e)

		wasRead := len(s.effects.all()) == 2 // unless the step has taken over a second
		require.Equal(t, wasRead, len(s.describe(s.e, "r").RejectedSignals) == 0)
	})
}

func TestDiscardSignalsErrors(t *testing.T) {
	withSaga(t, func(t *testing.T, s *saga) {
		s.begin()
		require.ErrorIs(t, s.e.DiscardSignals(s.ctx(), "r", "a"), flow.ErrFinished)
		require.ErrorIs(t, s.e.DiscardSignals(s.ctx(), "other", "a"), mongostore.ErrNotFound)
		var invalid *mongostore.ValidationError
		require.ErrorAs(t, s.e.DiscardSignals(s.ctx(), "", "a"), &invalid)
		require.Equal(t, "id", invalid.Field)
		require.ErrorAs(t, s.e.DiscardSignals(s.ctx(), "r", ""), &invalid)
		require.Equal(t, "name", invalid.Field)
		session, err := s.client.StartSession()
		require.NoError(t, err)
		defer session.EndSession(s.ctx())
		require.NoError(t, session.StartTransaction())
		require.ErrorIs(t, s.e.DiscardSignals(mongo.NewSessionContext(s.ctx(), session), "r", "a"), mongostore.ErrInvalid)
	})
}

func TestOnlyAGuardedSignalIsBackdatedAheadOfACancellation(t *testing.T) {
	type supply struct {
		first   call
		earlier time.Duration // than the run's timeout
		status  string
		effects []string
	}
	strictCases(t, map[string]supply{
		"guarded":    {guardSignals(), time.Minute, "CANCELLED", []string{"charge book"}},
		"still late": {guardSignals(), 0, "RETRYING", []string{"charge book"}},
		"unguarded":  {inOrder(), time.Minute, "CANCELLED", []string{"charge book", "refund book"}},
	}, func(t *testing.T, s *rewindSaga, tc supply) {
		s.deploy(tc.first, s.charge("book"), awaitParcel, keepActions, s.step("email"))
		deadline := s.clock.Now().Add(time.Hour)
		_, err := s.w.Start(s.ctx(), "r", 0, flow.StartOptions{Timeout: time.Hour})
		require.NoError(t, err)
		s.drain(s.e)
		s.sendJSON("shipped", `"seven"`)
		s.pause("r")
		s.clock.Advance(2 * time.Hour)
		require.NoError(t, s.operator.Cancel(s.ctx(), "r"))

		s.sendJSON("shipped", "7")
		require.NoError(t, runquery.ControlOf(s.operator).Backdate(s.ctx(), "r", "shipped", deadline.Add(-tc.earlier)))
		s.proceed()

		s.requireOutcome(tc.status, tc.effects...)
	})
}

func TestHeldPollKeepsCountingASignalFromAClockThatIsAhead(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.deploy(guardSignals(), s.charge("book"), func(c *flow.Context) error {
			_, err := flow.WaitForSignal[int](c, "shipped", -1)
			return err
		})
		start(s.fixture, s.w, "r", 0)
		ahead := mongostoretest.NewClock(s.clock.Now().Add(50 * time.Millisecond))
		sender := s.engineOn(s.client, mongostore.Config{Clock: ahead}, flow.Options{})
		require.NoError(t, sender.Signal(s.ctx(), "r", "shipped", "seven", ""))

		s.drain(s.e)
		s.advance(time.Minute)

		s.requireBlocked(heldBy("signal shipped#1", "shipped"), "charge book")
	})
}

func TestRejectedSignalCountsAgainAfterARewindDropsItsCorrection(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(guardSignals(), s.charge("book"), awaitParcel, sleepFor("a", billingMonth))
		s.sendJSON("shipped", `"seven"`)
		s.signal("shipped")

		s.rewind("signal shipped#1")
		s.proceed()
		s.advance(parcelTimeout)

		s.requireBlocked(heldBy("signal shipped#1", "shipped"), "charge book")
	})
}

func TestExceptionKeepsATimeoutFromBeingHeldAfterARewind(t *testing.T) {
	strictVariant(t, func(t *testing.T, s *rewindSaga) {
		s.begin(guardSignals(), s.step("a"), orIgnoreTimeout(awaitAs[int](s, "stop")), awaitParcel, sleepFor("a", billingMonth))
		s.advance(parcelTimeout)
		s.signal("shipped")

		s.rewind("step a", "signal stop#1")
		s.proceed()
		s.advance(billingMonth)

		s.requireNoAlert("DONE", "a", "a")
	})
}
