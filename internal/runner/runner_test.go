package runner_test

import (
	"bytes"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/runner"
)

const ms = time.Millisecond

// simulate runs a test in simulated time, with a server whose commands take latency.
func simulate(t *testing.T, latency time.Duration, test func(t *testing.T, w *world)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { test(t, newWorld(latency)) })
}

func TestFourRunnersComeCloseToTheIdealSchedule(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		jobs          int
		takes         func(r *rand.Rand) time.Duration
		join, latency time.Duration
	}{
		"Uniform":     {560, func(*rand.Rand) time.Duration { return 200 * ms }, 0, 8 * ms},
		"Distant":     {1600, func(*rand.Rand) time.Duration { return 200 * ms }, 0, 80 * ms},
		"Exponential": {1600, func(r *rand.Rand) time.Duration { return time.Duration(r.ExpFloat64() * float64(200*ms)) }, 0, 8 * ms},
		"Mixed":       {1600, func(r *rand.Rand) time.Duration { return 5*ms + time.Duration(r.IntN(20)/19)*5*time.Second }, 0, 8 * ms},
		"LateJoin":    {48, func(*rand.Rand) time.Duration { return 2 * time.Second }, 500 * ms, 8 * ms},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			simulate(t, c.latency, func(t *testing.T, w *world) {
				random := rand.New(rand.NewPCG(1, 2))
				for range c.jobs {
					w.add(1, job{takes: c.takes(random)})
				}
				w.run(t, runner.Config{})
				time.Sleep(c.join)
				for range 3 {
					w.run(t, runner.Config{})
				}
				took := w.await(w.jobs)
				best := ideal(w.jobs, append(make([]time.Duration, 4), slices.Repeat([]time.Duration{c.join}, 12)...))
				t.Logf("%.3f of the ideal schedule", took.Seconds()/best.Seconds())
				require.LessOrEqual(t, took.Seconds(), 1.05*best.Seconds())
				for _, j := range w.jobs {
					require.Equal(t, 1, j.runs)
					require.Less(t, j.started-j.claimed, time.Second, "no handler starts on old data")
				}
			})
		})
	}
}

func TestAWrongForecastDoesNotKeepWorkFromIdleRunners(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, w *world) {
		w.run(t, runner.Config{})
		w.await(w.add(1000, job{takes: time.Microsecond}))
		for range 4 {
			w.run(t, runner.Config{})
		}
		time.Sleep(time.Minute)
		long := w.add(20, job{takes: time.Hour})
		w.runners[0].Wake("")
		time.Sleep(500 * ms)
		for _, j := range long {
			require.Equal(t, 1, w.read(j).runs)
		}
		require.Equal(t, 1, w.read(long[19]).releases)
	})
}

func TestABusyRunnerWakesTheOthers(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, w *world) {
		for range 2 {
			w.run(t, runner.Config{})
		}
		time.Sleep(time.Minute)
		long := w.add(8, job{takes: time.Hour})
		w.runners[0].NotifyIfDelayed(time.Now())
		w.runners[0].Wake("")
		time.Sleep(200 * ms)
		require.Equal(t, 1, w.read(long[7]).runs)
	})
}

func TestTheSizeOfClaims(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		batch   int
		like    job
		largest int
	}{
		"GrowsForFastHandlers": {0, job{takes: time.Microsecond}, 200},
		"IsBoundedByBatch":     {7, job{takes: time.Microsecond}, 7},
		"IsBoundedByBytes":     {0, job{takes: time.Microsecond, Item: runner.Item{Bytes: 2 << 20}}, 8},
		"StaysForSlowHandlers": {200, job{takes: time.Second}, 4},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			simulate(t, 5*ms, func(t *testing.T, w *world) {
				w.add(500, c.like)
				require.NoError(t, w.runner(runner.Config{Batch: c.batch}).Drain(t.Context()))
				require.Equal(t, c.largest, slices.MaxFunc(w.claims, func(a, b runner.Demand) int { return a.Limit - b.Limit }).Limit)
			})
		})
	}
}

func TestRetriesLeaveHalfOfTheTimeToFirstAttempts(t *testing.T) {
	t.Parallel()
	for _, workers := range []int{1, 4} {
		simulate(t, 5*ms, func(t *testing.T, w *world) {
			retries := w.add(1000, job{takes: 5 * time.Second, Item: runner.Item{Retry: true}})
			w.run(t, runner.Config{Workers: workers})
			time.Sleep(time.Minute)
			require.Equal(t, 1, w.read(retries[11*workers]).runs, "retries alone use all workers")
			first := w.add(100*workers, job{takes: time.Second})
			end := w.await(first)
			require.Less(t, w.read(first[0]).started-first[0].due, 6*time.Second)
			require.InDelta(t, 185, (end - first[0].due).Seconds(), 25, "retries keep their share too")
		})
	}
}

func TestSuspectsDoNotRunOneAfterTheOther(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, w *world) {
		suspects := w.add(20, job{takes: 1500 * ms, Item: runner.Item{Retry: true, Crashes: 2}})
		other := w.add(1, job{takes: ms})
		w.run(t, runner.Config{Workers: 32})
		require.Less(t, w.await(other), 100*ms)
		require.Less(t, w.await(suspects), 3500*ms)
	})
}

func TestLastAttemptsRunApartAndDelayOtherWorkByOneLease(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, w *world) {
		together := 0
		w.onStart = func(_ *job, running []*job) {
			together = max(together, len(slices.DeleteFunc(slices.Clone(running), func(j *job) bool { return !j.LastAttempt })))
		}
		suspects := w.add(20, job{takes: 10 * time.Second, Item: runner.Item{Retry: true, Crashes: 9, LastAttempt: true}})
		shared := new(runner.Suspects)
		for range 2 {
			w.run(t, runner.Config{Suspects: shared})
		}
		time.Sleep(time.Second)
		others := w.add(600, job{takes: time.Second})
		require.Greater(t, w.await(others[:1]), 10*time.Second, "nothing starts beside the first")
		require.Less(t, w.await(others), (600/7+35)*time.Second)
		w.await(suspects)
		require.Equal(t, 1, together)
	})
}

func TestALastAttemptWaitsForTheWorkOfAllRunners(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, w *world) {
		shared := new(runner.Suspects)
		other := w.add(1, job{takes: 3 * time.Second})
		w.run(t, runner.Config{Workers: 1, Suspects: shared})
		time.Sleep(time.Second)
		last := w.add(1, job{takes: ms, Item: runner.Item{Retry: true, Crashes: 9, LastAttempt: true}})
		w.run(t, runner.Config{Suspects: shared})
		require.InDelta(t, w.await(other)+30*ms, w.await(last), float64(30*ms))
	})
}

func TestAHungSuspectHoldsBackOthersForOneLease(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, w *world) {
		suspect := runner.Item{Retry: true, Crashes: 3}
		w.add(1, job{takes: time.Hour, Item: suspect})
		others := w.add(3, job{takes: ms, Item: suspect})
		w.run(t, runner.Config{})
		require.InDelta(t, 30, w.await(others).Seconds(), 1)
	})
}

func TestAStop(t *testing.T) {
	t.Parallel()
	for _, down := range []bool{false, true} {
		simulate(t, 5*ms, func(t *testing.T, w *world) {
			w.add(1, job{takes: time.Hour})
			w.add(1000, job{takes: 10 * ms})
			stop := w.run(t, runner.Config{})
			time.Sleep(time.Second)
			w.mu.Lock()
			w.down = down
			w.mu.Unlock()
			time.Sleep(11 * ms)
			stopped := w.now()
			require.Less(t, stop(), 12*time.Second)
			require.ErrorIs(t, w.jobs[0].cause, runner.ErrStopped)
			for _, j := range w.jobs {
				require.LessOrEqual(t, j.started, stopped)
				require.True(t, down || j.runs == 1 || !j.leased, "it is released")
			}
		})
	}
}

func TestALongRunningAttemptIsLoggedWhenItsDurationDoubles(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, w *world) {
		var log bytes.Buffer
		w.add(1, job{takes: 4 * time.Minute})
		w.add(1, job{takes: time.Hour})
		require.NoError(t, w.runner(runner.Config{Logger: slog.New(slog.NewTextHandler(&log, nil))}).Drain(t.Context()))
		require.NotContains(t, log.String(), "entry=0")
		require.Equal(t, 4, strings.Count(log.String(), "entry=1"), "after 5, 10, 20 and 40 minutes")
	})
}

func TestWorkContinuesWhileItsLeaseIsExtended(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		extendErr, cause error
		ended            time.Duration
	}{
		{nil, nil, 10 * time.Minute},
		{errors.New("unavailable"), errLost, 15 * time.Second},
	} {
		simulate(t, 0, func(t *testing.T, w *world) {
			w.extendErr = c.extendErr
			j := w.add(1, job{takes: 10 * time.Minute})[0]
			require.NoError(t, w.runner(runner.Config{}).Drain(t.Context()))
			require.ErrorIs(t, j.cause, c.cause)
			require.Equal(t, c.ended, j.ended)
		})
	}
}

func TestTheLeaseOfASlowClaimIsRenewedAtOnce(t *testing.T) {
	t.Parallel()
	simulate(t, 3*time.Second, func(t *testing.T, w *world) {
		w.claimDelay = 7 * time.Second
		j := w.add(1, job{takes: 10 * time.Minute})[0]
		require.NoError(t, w.runner(runner.Config{}).Drain(t.Context()))
		require.NoError(t, j.cause)
	})
}

// Another process may hold the lease by then.
func TestALeaseThatComesTooLateIsNotStarted(t *testing.T) {
	t.Parallel()
	simulate(t, 20*time.Second, func(t *testing.T, w *world) {
		j := w.add(1, job{takes: ms})[0]
		require.NoError(t, w.runner(runner.Config{}).Drain(t.Context()))
		require.True(t, j.leased)
		require.Zero(t, j.runs)
	})
}
