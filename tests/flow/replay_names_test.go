package flow_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestCheckpointsAreMatchedByNameInAnyOrder(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		items, calls := []string{"a", "b", "c"}, 0
		e, run := startFunc(f, func(c *flow.Context) (map[string]string, error) {
			slices.Reverse(items) // like a map, whose order differs on each replay
			prices := map[string]string{}
			for _, item := range items {
				prices[item], _ = flow.Step(c, "price "+item, func(context.Context) (string, error) { calls++; return "of " + item, nil })
			}
			return prices, flow.Sleep(c, "pause", time.Hour)
		})
		f.clock.RunUntilIdle(t, e)

		require.Equal(t, map[string]string{"a": "of a", "b": "of b", "c": "of c"}, result(f, run))
		require.Equal(t, 3, calls)
	})
}

func TestNameUsedTwiceBlocksOnFirstExecutionAndOnReplay(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var executed stepLog
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			executed.do(c, "send", "send", "later")
			return 0, nil
		})
		f.clock.RunFor(t, time.Second, e)

		require.Equal(t, 2, requireBlockedBy(f, e, "run", `"step send" is used twice`).Attempts)
		require.Equal(t, stepLog{"send"}, executed)
	})
}

func TestEachKindOfCallHasItsOwnNames(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var executed stepLog
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			executed.do(c, "x", "sleep x")
			_, _ = flow.WaitForSignal[int](c, "x", -1)
			_, _ = flow.WaitForSignal[int](c, "x#1", -1)
			return 0, flow.Sleep(c, "x", 0)
		})
		f.drain(e)

		f.requireStatus(e, "run", "DONE")
		require.Equal(t, []string{
			"step x: result", "step sleep x: result", "signal x#1: timeout", "signal x#1#1: timeout", "sleep x: result",
		}, f.checkpoints(e, "run"))
	})
}

func TestAnyValidTextWorksAsIDNameAndKey(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		for _, text := range []string{"$gt", "a.b", `{"$ne": null}\`, " <é\U0010FFFF\n\u2028", strings.Repeat("é", 512)} {
			var executed stepLog
			e := f.engine(flow.Options{})
			w := flow.Register(e, text, func(c *flow.Context, _ int) (string, error) {
				executed.do(c, text)
				_ = flow.Sleep(c, text, time.Minute)
				return flow.WaitForSignal[string](c, text, 0)
			})
			run := start(f, w, text, 0)
			f.clock.RunUntilIdle(t, e)
			require.NoError(t, e.Signal(t.Context(), text, text, text, text))
			f.drain(e)

			f.requireStatus(e, text, "DONE")
			require.Equal(t, text, result(f, run))
			require.Equal(t, stepLog{text}, executed)
			require.NoError(t, e.Signal(t.Context(), text, text, text, text), "the key is remembered")
		}
	})
}

func TestStartIsIdempotentAndFirstInputWins(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, calls := f.engine(flow.Options{}), 0
		echo := flow.Register(e, "echo", func(_ *flow.Context, in string) (string, error) { calls++; return in, nil })
		other := flow.Register[string, string](e, "other", nil)

		start(f, echo, "run", "first")
		second := start(f, echo, "run", "second")
		f.drain(e)
		afterFinish := start(f, echo, "run", "third")
		f.drain(e)

		require.Equal(t, "first", result(f, second))
		require.Equal(t, "first", result(f, afterFinish))
		require.Equal(t, 1, calls)
		_, err := other.Start(t.Context(), "run", "fourth")
		require.ErrorIs(t, err, mongostore.ErrExists)
		_, err = other.Handle("run").Result(f.ctx())
		requireInvalidField(t, err, "id")
	})
}

func TestIdempotencyKeyIdentifiesStepRunAndGeneration(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, keys := f.engine(flow.Options{Workers: 1}), map[string]int{}
		failOnce := func(ctx context.Context) error {
			key := flow.IdempotencyKey(ctx)
			if keys[key]++; keys[key] == 1 {
				return errors.New("try again")
			}
			return nil
		}
		w := flow.Register(e, "job", func(c *flow.Context, isLast bool) (int, error) {
			twice := flow.StepOptions{MaxAttempts: 2}
			if err := errors.Join(flow.Do(c, "a", failOnce, twice), flow.Do(c, "b", failOnce, twice)); err != nil || isLast {
				return 0, err
			}
			return 0, flow.ContinueAsNew(true)
		})
		start(f, w, "two generations", false)
		start(f, w, "one generation", true)
		f.clock.RunUntilIdle(t, e)

		require.Len(t, keys, 6)
		for key, attempts := range keys {
			require.Regexp(t, `^[0-9a-f]{32}$`, key)
			require.Equal(t, 2, attempts)
		}
		require.Empty(t, flow.IdempotencyKey(t.Context()))
	})
}

// A release that derived other keys would repeat the effects of the steps that an upgrade interrupts.
func TestIdempotencyKeyIsTheSameInEveryRelease(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, run := startFunc(f, func(c *flow.Context) (string, error) {
			return flow.Step(c, "charge", func(ctx context.Context) (string, error) { return flow.IdempotencyKey(ctx), nil })
		})
		patchSnapshot(f, e, "run", func(fields map[string]any) { fields["generation"] = "659200800123456789abcdef" })
		f.drain(e)

		require.Equal(t, "451c228aa788a8e98fb440ab82c5bfb5", result(f, run))
	})
}
