package runner_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/storage/runner"
)

// commit simulates a commit that creates a job, and takes its lease if r has a free worker.
func (src *fakeSource) commit(r *runner.Runner[*fakeJob], duration time.Duration) (j *fakeJob, isHandedOver bool) {
	reservation := r.Reserve()
	time.Sleep(src.latency / 2) // faster than a claim
	j = src.add(1, fakeJob{duration: duration, leased: reservation != nil})[0]
	if reservation == nil {
		src.Notify()
		return j, false
	}
	defer reservation.End()
	return j, reservation.HandOver(j)
}

// idleRunner starts a runner and waits until it has polled.
func (src *fakeSource) idleRunner(t *testing.T, cfg runner.Config) (r *runner.Runner[*fakeJob], stop func() time.Duration) {
	stop = src.run(t, cfg)
	time.Sleep(10 * time.Millisecond)
	return src.runners[len(src.runners)-1], stop
}

func TestReservationsAreLimitedToFreeWorkers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		src := newFakeSource(time.Millisecond)
		r, stop := src.idleRunner(t, runner.Config{Workers: 2})
		_, isHandedOver := src.commit(r, time.Second)
		require.True(t, isHandedOver)
		last := r.Reserve()
		require.NotNil(t, last)
		require.Nil(t, r.Reserve())
		require.True(t, r.Busy())
		require.False(t, src.claims[0].Reserve(1), "a claim's lease would wait for a worker")

		last.End()
		require.True(t, src.claims[0].Reserve(1))
		require.Nil(t, r.Reserve(), "the claim has the worker")
		stop()
		require.Nil(t, r.Reserve())
	})
}

func TestOnlyLeaseThatMayLeaveWorkCausesPoll(t *testing.T) {
	t.Parallel()
	for _, leavesNoWork := range []bool{false, true} {
		simulate(t, time.Millisecond, func(t *testing.T, src *fakeSource) {
			src.leavesNoWork = leavesNoWork
			r, stop := src.idleRunner(t, runner.Config{})
			time.Sleep(7 * time.Second) // the next poll is now over 4 s away
			unannounced := src.add(1, fakeJob{duration: time.Millisecond})[0]
			_, isHandedOver := src.commit(r, time.Millisecond)
			require.True(t, isHandedOver)
			time.Sleep(time.Second)
			stop()
			require.Equal(t, leavesNoWork, src.copyOf(unannounced).runs == 0)
		})
	}
}

func TestCommitsDoNotOvertakeWaitingWork(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		src := newFakeSource(2 * time.Millisecond)
		r, _ := src.idleRunner(t, runner.Config{Workers: 1})
		var jobs []*fakeJob
		for range 3000 { // a commit is ready whenever the worker becomes free
			j, _ := src.commit(r, 500*time.Millisecond)
			jobs = append(jobs, j)
		}
		for i, j := range jobs[:5] {
			require.InDelta(t, time.Duration(i)*500*time.Millisecond, src.copyOf(j).started, float64(100*time.Millisecond), "job %d", i)
		}
	})
}

func TestOneCommittingProcessKeepsAllBusy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const duration = 200 * time.Millisecond
		src := newFakeSource(2 * time.Millisecond)
		var r *runner.Runner[*fakeJob]
		for range 4 {
			r, _ = src.idleRunner(t, runner.Config{})
		}
		began := src.now()
		var jobs []*fakeJob
		for range 480 {
			j, _ := src.commit(r, duration)
			jobs = append(jobs, j)
		}
		require.InEpsilon(t, 480/16*duration, src.await(jobs)-began, 0.05)
	})
}

func TestRunWaitsForAReservationWithinItsLimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		src := newFakeSource(time.Millisecond)
		r, stop := src.idleRunner(t, runner.Config{LeaseFor: time.Hour})
		timely, late := r.Reserve(), r.Reserve()
		j := src.add(1, fakeJob{leased: true})[0]
		time.AfterFunc(time.Second, func() { timely.HandOver(j); timely.End() })

		require.InDelta(t, 10400*time.Millisecond, stop(), float64(10*time.Millisecond))
		require.Equal(t, 1, src.copyOf(j).releases)
		require.Zero(t, src.copyOf(j).runs)
		require.False(t, late.HandOver(src.add(1, fakeJob{leased: true})[0]))
		late.End()
	})
}

func TestDrainAcceptsNoHandover(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		src := newFakeSource(time.Millisecond)
		r, j := src.newRunner(runner.Config{}), src.add(1, fakeJob{})[0]
		src.onStart = func(*fakeJob, []*fakeJob) { require.Nil(t, r.Reserve()) }
		require.NoError(t, r.Drain(context.Background()))
		require.Equal(t, 1, src.copyOf(j).runs)
	})
}

func TestLeaseOfASlowWriteIsRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		src := newFakeSource(time.Millisecond)
		r, _ := src.idleRunner(t, runner.Config{LeaseFor: 4 * time.Second})
		slow := r.Reserve()
		defer slow.End()
		time.Sleep(2 * time.Second)
		require.False(t, slow.HandOver(&fakeJob{}), "its job would be cancelled at once, and reported as lost")
	})
}
