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

	"github.com/execstore/mongostore/internal/storage/runner"
)

const ms = time.Millisecond

// simulate runs test in simulated time, against a fake source with the given command latency.
func simulate(t *testing.T, latency time.Duration, test func(t *testing.T, src *fakeSource)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { test(t, newFakeSource(latency)) })
}

func TestFourRunnersApproachIdealSchedule(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		jobs          int
		duration      func(r *rand.Rand) time.Duration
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
			simulate(t, c.latency, func(t *testing.T, src *fakeSource) {
				random := rand.New(rand.NewPCG(1, 2))
				for range c.jobs {
					src.add(1, fakeJob{duration: c.duration(random)})
				}
				src.run(t, runner.Config{})
				time.Sleep(c.join)
				for range 3 {
					src.run(t, runner.Config{})
				}
				took := src.await(src.jobs)
				best := idealDuration(src.jobs, append(make([]time.Duration, 4), slices.Repeat([]time.Duration{c.join}, 12)...))
				t.Logf("%.3f of the ideal schedule", took.Seconds()/best.Seconds())
				require.LessOrEqual(t, took.Seconds(), 1.05*best.Seconds())
				for _, j := range src.jobs {
					require.Equal(t, 1, j.runs)
					require.Less(t, j.started-j.claimed, time.Second, "a handler must start within a second of its claim")
				}
			})
		})
	}
}

func TestExcessPrefetchIsReleasedToIdleRunners(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, src *fakeSource) {
		src.run(t, runner.Config{})
		src.await(src.add(1000, fakeJob{duration: time.Microsecond}))
		for range 4 {
			src.run(t, runner.Config{})
		}
		time.Sleep(time.Minute)
		long := src.add(20, fakeJob{duration: time.Hour})
		src.runners[0].Wake("")
		time.Sleep(500 * ms)
		for _, j := range long {
			require.Equal(t, 1, src.copyOf(j).runs)
		}
		require.Equal(t, 1, src.copyOf(long[19]).releases)
	})
}

func TestBusyRunnerNotifiesOthers(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, src *fakeSource) {
		for range 2 {
			src.run(t, runner.Config{})
		}
		time.Sleep(time.Minute)
		long := src.add(8, fakeJob{duration: time.Hour})
		src.runners[0].NotifyIfDelayed(time.Now())
		src.runners[0].Wake("")
		time.Sleep(200 * ms)
		require.Equal(t, 1, src.copyOf(long[7]).runs)
	})
}

func TestClaimSize(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		batch    int
		template fakeJob
		largest  int
	}{
		"GrowsForFastHandlers": {0, fakeJob{duration: time.Microsecond}, 200},
		"IsBoundedByBatch":     {7, fakeJob{duration: time.Microsecond}, 7},
		"IsBoundedByBytes":     {0, fakeJob{duration: time.Microsecond, Item: runner.Item{Bytes: 2 << 20}}, 8},
		"StaysForSlowHandlers": {200, fakeJob{duration: time.Second}, 4},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			simulate(t, 5*ms, func(t *testing.T, src *fakeSource) {
				src.add(500, c.template)
				require.NoError(t, src.newRunner(runner.Config{Batch: c.batch}).Drain(t.Context()))
				require.Equal(t, c.largest, slices.MaxFunc(src.claims, func(a, b runner.Demand) int { return a.Limit - b.Limit }).Limit)
			})
		})
	}
}

func TestRetriesShareWorkersWithFirstAttempts(t *testing.T) {
	t.Parallel()
	for _, workers := range []int{1, 4} {
		simulate(t, 5*ms, func(t *testing.T, src *fakeSource) {
			retries := src.add(1000, fakeJob{duration: 5 * time.Second, Item: runner.Item{Retry: true}})
			src.run(t, runner.Config{Workers: workers})
			time.Sleep(time.Minute)
			require.Equal(t, 1, src.copyOf(retries[11*workers]).runs, "retries must use all workers if nothing else is due")
			first := src.add(100*workers, fakeJob{duration: time.Second})
			end := src.await(first)
			require.Less(t, src.copyOf(first[0]).started-first[0].due, 6*time.Second)
			require.InDelta(t, 185, (end - first[0].due).Seconds(), 25, "retries must keep about half of the worker time")
		})
	}
}

func TestSuspectsRunConcurrently(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, src *fakeSource) {
		suspects := src.add(20, fakeJob{duration: 1500 * ms, Item: runner.Item{Retry: true, Crashes: 2}})
		other := src.add(1, fakeJob{duration: ms})
		src.run(t, runner.Config{Workers: 32})
		require.Less(t, src.await(other), 100*ms)
		require.Less(t, src.await(suspects), 3500*ms)
	})
}

func TestLastAttemptsRunSeriallyWithBoundedPause(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, src *fakeSource) {
		together := 0
		src.onStart = func(_ *fakeJob, running []*fakeJob) {
			together = max(together, len(slices.DeleteFunc(slices.Clone(running), func(j *fakeJob) bool { return !j.LastAttempt })))
		}
		suspects := src.add(20, fakeJob{duration: 10 * time.Second, Item: runner.Item{Retry: true, Crashes: 9, LastAttempt: true}})
		shared := new(runner.Suspects)
		for range 2 {
			src.run(t, runner.Config{Suspects: shared})
		}
		time.Sleep(time.Second)
		others := src.add(600, fakeJob{duration: time.Second})
		require.Greater(t, src.await(others[:1]), 10*time.Second, "no work may start during the first suspect's last attempt")
		require.Less(t, src.await(others), (600/7+35)*time.Second)
		src.await(suspects)
		require.Equal(t, 1, together)
	})
}

func TestLastAttemptWaitsForAllRunners(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, src *fakeSource) {
		shared := new(runner.Suspects)
		other := src.add(1, fakeJob{duration: 3 * time.Second})
		src.run(t, runner.Config{Workers: 1, Suspects: shared})
		time.Sleep(time.Second)
		last := src.add(1, fakeJob{duration: ms, Item: runner.Item{Retry: true, Crashes: 9, LastAttempt: true}})
		src.run(t, runner.Config{Suspects: shared})
		require.InDelta(t, src.await(other)+30*ms, src.await(last), float64(30*ms))
	})
}

func TestHungSuspectBlocksOthersForOneLeasePeriod(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, src *fakeSource) {
		suspect := runner.Item{Retry: true, Crashes: 3}
		src.add(1, fakeJob{duration: time.Hour, Item: suspect})
		others := src.add(3, fakeJob{duration: ms, Item: suspect})
		src.run(t, runner.Config{})
		require.InDelta(t, 30, src.await(others).Seconds(), 1)
	})
}

func TestShutdownCancelsHandlersAndReleasesLeases(t *testing.T) {
	t.Parallel()
	for _, down := range []bool{false, true} {
		simulate(t, 5*ms, func(t *testing.T, src *fakeSource) {
			src.add(1, fakeJob{duration: time.Hour})
			src.add(1000, fakeJob{duration: 10 * ms})
			stop := src.run(t, runner.Config{})
			time.Sleep(time.Second)
			src.mu.Lock()
			src.down = down
			src.mu.Unlock()
			time.Sleep(11 * ms)
			stopped := src.now()
			require.Less(t, stop(), 12*time.Second)
			require.ErrorIs(t, src.jobs[0].cause, runner.ErrStopped)
			for _, j := range src.jobs {
				require.LessOrEqual(t, j.started, stopped)
				require.True(t, down || j.runs == 1 || !j.leased, "an unstarted job must be released")
			}
		})
	}
}

func TestLongRunningAttemptIsLoggedWhenDurationDoubles(t *testing.T) {
	t.Parallel()
	simulate(t, 5*ms, func(t *testing.T, src *fakeSource) {
		var log bytes.Buffer
		src.add(1, fakeJob{duration: 4 * time.Minute})
		src.add(1, fakeJob{duration: time.Hour})
		require.NoError(t, src.newRunner(runner.Config{Logger: slog.New(slog.NewTextHandler(&log, nil))}).Drain(t.Context()))
		require.NotContains(t, log.String(), "entry=0")
		require.Equal(t, 4, strings.Count(log.String(), "entry=1"), "want warnings after 5, 10, 20 and 40 minutes")
	})
}

func TestWorkContinuesWhileLeaseIsExtended(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		extendErr, cause error
		ended            time.Duration
	}{
		{nil, nil, 10 * time.Minute},
		{errors.New("unavailable"), errLost, 20500 * ms},
	} {
		simulate(t, 0, func(t *testing.T, src *fakeSource) {
			src.extendErr = c.extendErr
			j := src.add(1, fakeJob{duration: 10 * time.Minute})[0]
			require.NoError(t, src.newRunner(runner.Config{}).Drain(t.Context()))
			require.ErrorIs(t, j.cause, c.cause)
			require.Equal(t, c.ended, j.ended)
		})
	}
}

func TestBlockedRenewalsDoNotCancelOtherJobs(t *testing.T) {
	t.Parallel()
	for _, unreachableErr := range []error{nil, errors.New("shard is unavailable")} {
		for _, unreachable := range []int{1, 100, 199} {
			simulate(t, time.Second, func(t *testing.T, src *fakeSource) {
				src.unreachableErr = unreachableErr
				src.add(unreachable, fakeJob{duration: time.Minute, unreachable: true})
				healthy := src.add(200-unreachable, fakeJob{duration: time.Minute})
				require.NoError(t, src.newRunner(runner.Config{Workers: 200}).Drain(t.Context()))
				for _, j := range healthy {
					require.NoError(t, j.cause, "beside %d unreachable jobs (error: %v)", unreachable, unreachableErr)
				}
			})
		}
	}
}

func TestSlowRenewalsAreNotSplit(t *testing.T) {
	t.Parallel()
	for latency, timePerLease := range map[time.Duration]time.Duration{5 * time.Second: 0, ms: 5 * ms} {
		simulate(t, latency, func(t *testing.T, src *fakeSource) {
			src.timePerLease = timePerLease
			src.add(200, fakeJob{duration: time.Minute})
			require.NoError(t, src.newRunner(runner.Config{Workers: 200}).Drain(t.Context()))
			for _, j := range src.jobs {
				require.NoError(t, j.cause)
			}
			require.Less(t, src.renewals.Load(), int64(len(src.jobs)))
		})
	}
}

func TestHealthyLeasesAreRenewedInTime(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(*fakeSource){
		"DeadConnection": func(src *fakeSource) { src.droppedRenewal = 1 },
		"ShortFailover":  func(src *fakeSource) { src.droppedRenewal, src.outage = 1, 3*time.Second },
		"LongFailover":   func(src *fakeSource) { src.droppedRenewal, src.outage = 1, 7*time.Second },
		"SlowRouter":     func(src *fakeSource) { src.latency, src.isRouter = 4*time.Second, true },
		"SlowServerAndSmallPool": func(src *fakeSource) {
			src.latency, src.timePerLease, src.connections = 200*ms, 100*ms, make(chan struct{}, 2)
		},
		"LockOnASlowServer": func(src *fakeSource) {
			src.latency = 2 * time.Second
			src.add(1, fakeJob{duration: time.Minute, unreachable: true})
		},
	} {
		for _, jobs := range []int{1, 50} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				simulate(t, ms, func(t *testing.T, src *fakeSource) {
					prepare(src)
					healthy := src.add(jobs, fakeJob{duration: time.Minute})
					require.NoError(t, src.newRunner(runner.Config{Workers: 200}).Drain(t.Context()))
					for _, j := range healthy {
						require.NoError(t, j.cause)
					}
				})
			})
		}
	}
}

// The pool is too small, or the server too slow, to renew each lease alone in time.
func TestManyLeasesSurviveABlockedRenewal(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		connections, locked   int
		latency, timePerLease time.Duration
		droppedRenewal        int64
		isRouter              bool
	}{
		"Lock":               {connections: 10, latency: 500 * ms, locked: 1},
		"SeveralLocks":       {connections: 20, latency: 500 * ms, locked: 3},
		"LockOnASlowServer":  {connections: 100, latency: 2 * time.Second, locked: 1},
		"UnavailableShard":   {connections: 100, latency: time.Second, locked: 50, isRouter: true},
		"DeadConnection":     {connections: 6, latency: 500 * ms, droppedRenewal: 1},
		"OnlySlowForItsSize": {connections: 10, latency: 200 * ms, timePerLease: 33 * ms},
		"OnlySlowInTinyPool": {connections: 3, latency: 50 * ms, timePerLease: 33 * ms},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			simulate(t, c.latency, func(t *testing.T, src *fakeSource) {
				src.connections, src.timePerLease = make(chan struct{}, c.connections), c.timePerLease
				src.droppedRenewal, src.isRouter = c.droppedRenewal, c.isRouter
				src.add(c.locked, fakeJob{duration: time.Minute, unreachable: true})
				healthy := src.add(190-c.locked, fakeJob{duration: time.Minute})
				require.NoError(t, src.newRunner(runner.Config{Workers: 200}).Drain(t.Context()))
				for _, j := range healthy {
					require.NoError(t, j.cause)
				}
			})
		})
	}
}

func TestRenewalAfterSlowClaimsSendsNoProbe(t *testing.T) {
	t.Parallel()
	simulate(t, 600*ms, func(t *testing.T, src *fakeSource) {
		src.add(200, fakeJob{duration: 20 * time.Second})
		require.NoError(t, src.newRunner(runner.Config{Workers: 200}).Drain(t.Context()))
		require.EqualValues(t, 2, src.renewals.Load(), "every 7.5 s")
	})
}

func TestSlowClaimsKeepTheirSize(t *testing.T) {
	t.Parallel()
	simulate(t, 600*ms, func(t *testing.T, src *fakeSource) {
		src.add(1000, fakeJob{duration: time.Microsecond})
		require.NoError(t, src.newRunner(runner.Config{}).Drain(t.Context()))
		require.LessOrEqual(t, len(src.claims), 10)
	})
}

func TestSlowClaimIsRenewedImmediately(t *testing.T) {
	t.Parallel()
	simulate(t, 3*time.Second, func(t *testing.T, src *fakeSource) {
		src.claimDelay = 7 * time.Second
		j := src.add(1, fakeJob{duration: 10 * time.Minute})[0]
		require.NoError(t, src.newRunner(runner.Config{}).Drain(t.Context()))
		require.NoError(t, j.cause)
	})
}

// By the time such a slow claim returns, another process may hold the lease.
func TestLocallyExpiredLeaseIsNotStarted(t *testing.T) {
	t.Parallel()
	simulate(t, 21*time.Second, func(t *testing.T, src *fakeSource) {
		j := src.add(1, fakeJob{duration: ms})[0]
		require.NoError(t, src.newRunner(runner.Config{}).Drain(t.Context()))
		require.True(t, j.leased)
		require.Zero(t, j.runs)
	})
}

func TestClaimIntervalAppliesOnlyWhileAWorkerIsBusy(t *testing.T) {
	t.Parallel()
	for firstDuration, wantClaimAt := range map[time.Duration]time.Duration{time.Hour: 10 * ms, 3 * ms: 3 * ms, ms / 2: ms} {
		simulate(t, 0, func(t *testing.T, src *fakeSource) {
			src.add(1, fakeJob{duration: firstDuration})
			src.run(t, runner.Config{MinClaimInterval: 10 * ms})
			time.Sleep(ms)
			second := src.add(1, fakeJob{duration: ms})
			src.runners[0].Wake("")
			src.await(second)
			require.Equal(t, wantClaimAt, src.copyOf(second[0]).claimed)
		})
	}
}
