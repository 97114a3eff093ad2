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
		src.add(1, fakeJob{duration: 7*time.Second + 50*ms})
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

// The second half of the lease is the allowance for clock skew and for the handler to return.
func TestAnOutageCancelsJobsHalfALeaseBeforeItsExpiry(t *testing.T) {
	t.Parallel()
	simulate(t, ms, func(t *testing.T, src *fakeSource) {
		src.election = func(context.Context) error {
			if src.now() > 5*time.Second {
				return errors.New("not primary")
			}
			return nil
		}
		job := src.add(1, fakeJob{duration: time.Hour})[0]
		require.NoError(t, src.newRunner(runner.Config{}).Drain(t.Context()))
		require.ErrorIs(t, job.cause, errLost)
		expiry := 2*time.Second + runner.RenewalFor(30*time.Second)
		require.Equal(t, 15*time.Second, expiry-job.ended)
	})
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
