package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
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
