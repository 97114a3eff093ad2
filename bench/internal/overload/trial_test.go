package overload

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// runQueue runs a trial in virtual time, on a queue whose only worker takes 10 ms per job.
func runQueue(t *testing.T, submit func(job int) error, handle func(o Observer, job int)) (f Figures) {
	plan := Plan{Callers: []int{4}, Ramp: sec, Peak: 2 * sec, Normal: 3 * sec, Overload: 20 * sec, MaxBacklog: 45 * sec, Window: sec, Grace: 5 * sec}
	synctest.Test(t, func(t *testing.T) {
		queue := make(chan int, 10_000)
		var err error
		f, err = Run(t.Context(), plan, func(o Observer) (Service, error) {
			return Service{
				Submit: func(_ context.Context, job int) error {
					err := submit(job)
					if err == nil {
						queue <- job
					}
					return err
				},
				Run: func(ctx context.Context) error {
					for {
						select {
						case job := <-queue:
							time.Sleep(10 * ms)
							handle(o, job)
						case <-ctx.Done():
							return nil
						}
					}
				},
				CountUnfinished: func(context.Context) (int64, error) { return int64(len(queue)), nil },
			}, nil
		})
		require.NoError(t, err)
	})
	return f
}

func TestTrialOfAnIdealQueue(t *testing.T) {
	f := runQueue(t, func(int) error { return nil }, func(o Observer, job int) { o.RecordExecution(job, 0); o.RecordDone(job) })
	assert.InDelta(t, 100, f.Peak, 1)
	assert.InDelta(t, 200, f.Offered, 2)
	assert.InDelta(t, 100, f.Throughput, 1)
	assert.Equal(t, 10.0, f.NormalP90)
	require.NotNil(t, f.Recovery)
	assert.InDelta(t, 20, *f.Backlog, 0.5)
	assert.Equal(t, 3.0, *f.Recovery, "the light load of those 20 s takes 2.2 s more to drain")
	assert.Zero(t, f.Errors+f.LostLeases+f.Repeats+f.NotDone+f.Unfinished)
}

func TestTrialCountsFaults(t *testing.T) {
	const rejected, repeated, dropped = 1000, 1001, 1002
	f := runQueue(t, func(job int) error {
		if job == rejected {
			return errors.New("rejected")
		}
		return nil
	}, func(o Observer, job int) {
		if job == repeated {
			o.RecordExecution(job, 0)
			NewLostLeaseLogger(o).Warn("a lease was lost")
			NewLostLeaseLogger(o).Warn("another problem")
		}
		if job != dropped {
			o.RecordExecution(job, 0)
			o.RecordDone(job)
		}
	})
	assert.Equal(t, []int{1, 1, 1, 1}, []int{f.Errors, f.LostLeases, f.Repeats, f.NotDone})
	assert.Equal(t, "rejected", f.FirstError)
	assert.Nil(t, f.Backlog)
	assert.Nil(t, f.Recovery)
}

// If the library reworded its warning, every trial would report that no lease was lost.
func TestLibraryLogsTheLostLeaseMessage(t *testing.T) {
	for dir, prefix := range map[string]string{".": "mongostore", "outbox": "outbox"} {
		paths, err := filepath.Glob(filepath.Join("../../..", dir, "*.go"))
		require.NoError(t, err)
		found := false
		for _, path := range paths {
			source, err := os.ReadFile(path)
			require.NoError(t, err)
			found = found || strings.Contains(string(source), `Logger.Warn("`+prefix+": "+lostLeaseMessage)
		}
		assert.True(t, found, "package %s", prefix)
	}
}
