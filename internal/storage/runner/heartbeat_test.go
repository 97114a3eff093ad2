package runner_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/storage/runner"
)

func TestStoppingDuringARenewalLogsNoWarning(t *testing.T) {
	t.Parallel()
	simulate(t, ms, func(t *testing.T, src *fakeSource) {
		var log bytes.Buffer
		cfg := runner.Config{LeaseFor: 40 * time.Second, Logger: slog.New(slog.NewTextHandler(&log, nil))}
		src.droppedRenewal = 1
		src.add(1, fakeJob{duration: 10*time.Second + 50*ms})
		require.NoError(t, src.newRunner(cfg).Drain(t.Context()))
		require.EqualValues(t, 1, src.renewals.Load())
		require.Empty(t, log.String())
	})
}

func TestJobsSurviveAnElectionAtAnyTime(t *testing.T) {
	t.Parallel()
	symptoms := map[string]func(ctx context.Context, remaining time.Duration) error{
		"errors":  func(context.Context, time.Duration) error { return errors.New("not primary") },
		"silence": func(ctx context.Context, _ time.Duration) error { <-ctx.Done(); return ctx.Err() },
		"no server": func(ctx context.Context, remaining time.Duration) error {
			select {
			case <-ctx.Done():
			case <-time.After(remaining):
			}
			return ctx.Err()
		},
	}
	for name, symptom := range symptoms {
		for begin := 100 * ms; begin < 18*time.Second; begin += 370 * ms {
			t.Run(fmt.Sprint(name, " after ", begin), func(t *testing.T) {
				simulate(t, 5*ms, func(t *testing.T, src *fakeSource) {
					src.election = func(ctx context.Context) error {
						if remaining := begin + 12*time.Second - src.now(); src.now() >= begin && remaining > 0 {
							return symptom(ctx, remaining)
						}
						return nil
					}
					jobs := src.add(3, fakeJob{duration: 40 * time.Second})
					require.NoError(t, src.newRunner(runner.Config{}).Drain(t.Context()))
					for _, j := range jobs {
						require.NoError(t, j.cause)
					}
				})
			})
		}
	}
}

func TestRenewalsCostOnlyLongJobs(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		leaseFor, duration time.Duration
		jobs, renewals     int
	}{
		{leaseFor: 30 * time.Second, duration: time.Second, jobs: 400, renewals: 0},
		{leaseFor: 30 * time.Second, duration: 7400 * ms, jobs: 4, renewals: 0},
		{leaseFor: 30 * time.Second, duration: 61 * time.Second, jobs: 4, renewals: 8},
		{leaseFor: 4 * time.Second, duration: 10500 * ms, jobs: 4, renewals: 10},
		{leaseFor: time.Minute, duration: 61 * time.Second, jobs: 4, renewals: 4},
	} {
		simulate(t, ms, func(t *testing.T, src *fakeSource) {
			src.add(tc.jobs, fakeJob{duration: tc.duration})
			require.NoError(t, src.newRunner(runner.Config{LeaseFor: tc.leaseFor}).Drain(t.Context()))
			require.EqualValues(t, tc.renewals, src.renewals.Load(), "%+v", tc)
		})
	}
}

// The rest of the lease is the allowance for clock skew, a quarter of LeaseFor, and the time for the handler to return.
func TestAnOutageCancelsJobsBeforeTheirLeasesExpire(t *testing.T) {
	t.Parallel()
	for leaseFor, cancelledAfter := range map[time.Duration]time.Duration{
		20 * time.Second: 10 * time.Second,
		30 * time.Second: 20500 * ms,
		40 * time.Second: 23 * time.Second,
		2 * time.Minute:  time.Minute,
	} {
		for _, lastWrite := range []time.Duration{0, leaseFor / 4} { // the claim, or the first renewal
			simulate(t, 0, func(t *testing.T, src *fakeSource) {
				src.election = func(context.Context) error {
					if src.now() > lastWrite+time.Second {
						return errors.New("not primary")
					}
					return nil
				}
				job := src.add(1, fakeJob{duration: time.Hour})[0]
				require.NoError(t, src.newRunner(runner.Config{LeaseFor: leaseFor}).Drain(t.Context()))
				require.ErrorIs(t, job.cause, errLost)
				require.Equal(t, cancelledAfter, job.ended-lastWrite, "LeaseFor %v", leaseFor)
			})
		}
	}
}

func TestABlockedRenewalDoesNotDelayThatOfAnotherJob(t *testing.T) {
	t.Parallel()
	simulate(t, ms, func(t *testing.T, src *fakeSource) {
		src.election = func(context.Context) error {
			if src.now() > 8*time.Second && src.now() < 20*time.Second {
				return errors.New("not primary")
			}
			return nil
		}
		src.add(1, fakeJob{duration: time.Minute, unreachable: true})
		src.run(t, runner.Config{})
		time.Sleep(3 * time.Second)
		other := src.add(1, fakeJob{duration: 30 * time.Second})
		src.Notify()
		src.await(other)
		require.NoError(t, src.copyOf(other[0]).cause)
	})
}

// A renewal that came a second early, to share a command, would conflict with a transaction of 7 s.
func TestOnlyLeasesOfNearlyTheSameAgeShareARenewal(t *testing.T) {
	t.Parallel()
	for later, renewals := range map[time.Duration]int64{200 * ms: 1, 500 * ms: 2} {
		simulate(t, 0, func(t *testing.T, src *fakeSource) {
			r := src.newRunner(runner.Config{})
			src.add(1, fakeJob{duration: 9 * time.Second})
			time.AfterFunc(later, func() {
				src.add(1, fakeJob{duration: 9 * time.Second})
				r.WakeDrain()
			})
			require.NoError(t, r.Drain(t.Context()))
			require.Equal(t, renewals, src.renewals.Load())
		})
	}
}
