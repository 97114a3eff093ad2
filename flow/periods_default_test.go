package flow_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestRerunAndRewindKeepTheirPeriodsByDefault(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		calls := 0
		w := flow.Register(e, "order", func(c *flow.Context, _ int) (int, error) {
			return flow.Step(c, "call the bank", func(context.Context) (int, error) {
				calls++
				return calls, nil
			})
		})
		start(f, w, "r", 0)
		f.drain(e)

		rewindPaused(f, e, "step call the bank")
		f.drain(e)
		startWith(f, w, "r", rerun)
		f.drain(e)

		f.requirePeriods(e, 1, 2)
		for number := 1; number <= 3; number++ {
			require.Equal(t, number, valueOfCheckpoint[int](t, f.describePeriod(e, number).Checkpoints[0]))
		}
		require.NoError(t, e.Delete(f.ctx(), "r"))
		require.Zero(t, countStoredCheckpoints(f, "r"))
	})
}

func TestKeepPeriodsCountsOnlyThePeriodsThatContinueAsNewEnds(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for keep, want := range [][]int{{2, 4}, {2, 4, 7}} {
		t.Run(fmt.Sprint("KeepPeriods", keep), func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				s := subscribe(f, f.engine(flow.Options{KeepPeriods: keep}), time.Second)
				s.endMonths(1)
				rewindPaused(f, s.e, "step invoice")
				f.drain(s.e)
				s.endMonths(1)
				require.NoError(t, s.e.Terminate(f.ctx(), "r", ""))
				startWith(f, s.w, "r", rerun)
				f.drain(s.e)

				s.endMonths(3)

				f.requirePeriods(s.e, want...)
				require.Equal(t, 8, f.describe(s.e, "r").Period)
			})
		})
	}
}

func TestRunKeepsItsLatestHundredPeriodsUntilTheRetention(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: 3 * time.Hour})
		w := registerProcedure(e, "w", new(stepJournal).step("work"))
		var want []int
		for number := 1; number <= 103; number++ {
			startWith(f, w, "r", rerun)
			f.drain(e)
			want = append(want, number)
		}

		f.requirePeriods(e, want[2:102]...)

		f.clock.Advance(2 * time.Hour)
		startWith(f, w, "r", rerun)
		f.drain(e)
		f.clock.Advance(2 * time.Hour) // the scan for orphans now covers the kept periods
		f.drain(e)
		f.requirePeriods(e, want[3:]...)

		f.clock.Advance(2 * time.Hour)
		f.drain(e)
		requireRunDeleted(f, e, "r")
		require.Zero(t, countStoredCheckpoints(f, "r"))
	})
}
