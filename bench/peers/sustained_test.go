package main

import (
	"context"
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// newFakeService returns a service with one worker, which starts its nth job after delay(n).
func newFakeService(delay func(n int) time.Duration) jobs.Service {
	queue := make(chan struct{}, 1000)
	submit := func(context.Context) error { queue <- struct{}{}; return nil }
	return jobs.Service{
		Submit: submit,
		Fill:   func(ctx context.Context, n int) error { return jobs.RunConcurrently(ctx, n, submit) },
		StartWorker: func(ctx context.Context, started, finished func()) (func(), error) {
			ctx, cancel := context.WithCancel(ctx)
			stopped := make(chan struct{})
			go func() {
				defer close(stopped)
				for n := 0; jobs.ReceiveN(ctx, 1, queue) == nil; n++ {
					time.Sleep(delay(n))
					started()
					finished()
				}
			}()
			return func() { cancel(); <-stopped }, nil
		},
		CountUnfinished: func(context.Context) (int, error) { return len(queue), nil },
	}
}

func TestSustainedLoadShowsASlowdown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		plan, m := fullSustainedPlan, &meter{server: fakeWorkflows{}}
		plan.maxUnfinished, plan.warmUp = 50, 0 // each caller still warms up with one job
		service := newFakeService(func(n int) time.Duration {
			if n < jobs.Concurrency+1000 {
				return 10 * time.Millisecond
			}
			return 100 * time.Millisecond
		})
		if err := plan.measureLoad(t.Context(), service, m); err != nil {
			t.Fatal(err)
		}
		// 2,700 jobs finish in time. The unfinished jobs and one of each waiting caller follow.
		if math.Round(m.result.FirstRate) != 100 || math.Round(1e6/m.result.Time) != 15 || m.jobs > 2700+50+jobs.Concurrency+1 {
			t.Errorf("got %d jobs and %+v", m.jobs, m.result)
		}
	})
}

func TestBacklogRowSeparatesItsDelays(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		plan, m := fullSustainedPlan, &meter{server: fakeWorkflows{}}
		plan.backlog = 100
		service := newFakeService(func(n int) time.Duration {
			if n < 100 {
				return 10 * time.Millisecond
			}
			return 60 * time.Millisecond
		})
		err := plan.measureBacklog(t.Context(), service, m)
		if got := m.result; err != nil || m.jobs != 100 || got.NormalDelay != 10e3 || got.DelayAfter != 60e3 {
			t.Errorf("got %d jobs, %+v and %v", m.jobs, got, err)
		}
	})
}

func TestSustainedLoadVerifiesItsWork(t *testing.T) {
	t.Parallel()
	for want, damage := range map[string]func(*jobs.Service){
		"7 unfinished jobs":   func(s *jobs.Service) { s.CountUnfinished = func(context.Context) (int, error) { return 7, nil } },
		"the worker finished": func(s *jobs.Service) { s.Submit = func(ctx context.Context) error { return s.Fill(ctx, 2) } },
	} {
		synctest.Test(t, func(t *testing.T) {
			service := newFakeService(func(int) time.Duration { return time.Millisecond })
			damage(&service)
			err := shortSustainedPlan.measureLoad(t.Context(), service, &meter{server: fakeWorkflows{}})
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want %q", err, want)
			}
		})
	}
}

func TestSustainedRowsArePublishedOnlyAtFullSize(t *testing.T) {
	for settings, want := range map[string]bool{
		"":                     true,
		"BENCH_SECONDS=180":    true,
		"BENCH=sustained/flow": false,
		"BENCH_WRITE=1 BENCH=sustained/backlog BENCH_ROUNDS=3": true,
		"BENCH_WRITE=1 BENCH_SECONDS=60":                       false,
		"BENCH_WRITE=1 BENCH_SHORT=1":                          false,
		"BENCH_WRITE=1 BENCH_PEERS=default":                    false,
	} {
		t.Run(settings, func(t *testing.T) {
			for setting := range strings.FieldsSeq(settings) {
				name, value, _ := strings.Cut(setting, "=")
				t.Setenv(name, value)
			}
			if plan, err := sustainedPlanFromEnv(); err != nil || plan.shouldWriteResults() != want {
				t.Errorf("got %v and %v", plan.shouldWriteResults(), err)
			}
		})
	}
}
