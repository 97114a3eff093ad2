package flow_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

func TestResultInsideAStepIsInvalid(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Workers: 1})
		inner := registerShortJob(e)
		var resultErr error
		start(f, registerProcedure(e, "outer", func(c *flow.Context) error {
			return flow.Do(c, "wait", func(ctx context.Context) error {
				ctx, cancel := context.WithCancel(ctx)
				defer cancel()
				run, err := inner.Start(ctx, "inner", 0)
				if err == nil {
					_, resultErr = run.Result(ctx)
				}
				return err
			})
		}), "r", 0)
		f.drain(e)

		require.ErrorIs(t, resultErr, mongostore.ErrInvalid)
		f.requireStatus(e, "inner", "DONE")
	})
}

func TestResultErrors(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		failing := registerProcedure(e, "failing", func(*flow.Context) error { return errors.New("no stock") })
		failed := start(f, failing, "failed", 0)
		start(f, registerShortJob(e), "done", 0)
		f.drain(e)

		_, err := failed.Result(f.ctx())
		require.Equal(t, &flow.WorkflowError{RunID: "failed", Workflow: "failing", Message: "no stock"}, err)
		_, err = failing.Handle("missing").Result(f.ctx())
		require.ErrorIs(t, err, mongostore.ErrNotFound)
		for _, id := range []string{"done", "", "a\x00b"} {
			_, err = failing.Handle(id).Result(f.ctx())
			require.ErrorIs(t, err, mongostore.ErrInvalid, id)
		}
		_, err = flow.Register[int, string](f.engine(flow.Options{}), "short", nil).Handle("done").Result(f.ctx())
		require.ErrorIs(t, err, mongostore.ErrDamaged)
	})
}

// unpollableContext makes every read time out before it is sent, but does not end.
type unpollableContext struct {
	context.Context
	onPoll func()
}

func (c unpollableContext) Deadline() (time.Time, bool) {
	c.onPoll()
	return time.Unix(1, 0), true
}

func TestResultNeedsNoReadIfItsEngineFinishesTheRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		run := start(f, flow.Register(e, "w", func(_ *flow.Context, n int) (int, error) { return 2 * n, nil }), "r", 21)
		var waiters sync.WaitGroup
		for range 2 {
			polled := make(chan struct{})
			waiters.Go(func() {
				got, err := run.Result(unpollableContext{f.ctx(), sync.OnceFunc(func() { close(polled) })})
				assert.NoError(t, err) //nolint:testifylint // not in the test's goroutine
				assert.Equal(t, 42, got)
			})
			awaitClosed(f, polled)
		}

		f.drain(e)
		waiters.Wait()
	})
}

func TestResultPollsLessOftenTheLongerItWaits(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		ctx, cancel := context.WithCancel(f.ctx())
		defer cancel()
		var polls atomic.Int32
		client := clientWithCommandHook(f, "find flow_executions", func() {
			if polls.Add(1) == 30 {
				cancel()
			}
		})
		start(f, registerShortJob(f.engine(flow.Options{})), "r", 0)
		run := registerShortJob(f.engineOn(client, mongostore.Config{}, flow.Options{})).Handle("r")

		began := time.Now()
		_, err := run.Result(ctx)

		require.ErrorIs(t, err, context.Canceled)
		// 29 pauses of 20 ms would take 580 ms. A slow machine only takes longer.
		require.Greater(t, time.Since(began), 900*time.Millisecond)
	})
}

func TestResultsOfAnotherEngineArePolledInBatches(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		worker := f.engine(flow.Options{})
		echo := flow.Register(worker, "echo", func(_ *flow.Context, n int) (int, error) { return n, nil })
		front, rec := engineWithRecorder(f, flow.Options{})
		remote := flow.Register[int, int](front, "echo", nil)
		for i := range 30 {
			start(f, echo, fmt.Sprint(i), i)
		}
		var waiters sync.WaitGroup
		for i := range 30 {
			waiters.Go(func() {
				got, err := remote.Handle(fmt.Sprint(i)).Result(f.ctx())
				assert.NoError(t, err) //nolint:testifylint // not in the test's goroutine
				assert.Equal(t, i, got)
			})
		}

		pollUntil(f, "two polls share a read", func() bool {
			return slices.ContainsFunc(commandsTo(rec, "find flow_executions"), func(find bson.Raw) bool {
				return strings.Contains(find.String(), "$in")
			})
		})
		f.drain(worker)
		waiters.Wait()
	})
}
