package flow_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestCancelStopsRepeatableStepsThatNoProcessHasBegun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := withHeldQueue(f.engine(flow.Options{}))
		cancelling := steps.repeatable("b", cancelAndAge(f, e, "r"))
		start(f, registerProcedure(e, "w", inOrder(steps.repeatable("a"), cancelling, steps.repeatable("c"))), "r", 0)
		f.drain(e)

		f.requireStatus(e, "r", "CANCELLED")
		require.Equal(t, append(resultsOf("ab"), "step c: cancelled"), f.checkpoints(e, "r"))
	})
}

func TestCancelAfterACrashEndsTheFirstStepThatNoProcessCanHaveBegun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	var steps stepJournal
	flaky := func(c *flow.Context) error { // fails once per run
		return flow.Do(c, "a", func(ctx context.Context) error {
			if key := flow.IdempotencyKey(ctx); !slices.Contains(steps.all(), key) {
				steps.add(key)
				return errors.New("outage")
			}
			return nil
		}, flow.StepOptions{MayRepeatAfterCrash: true, IgnoreCancel: true})
	}
	for name, tt := range map[string]struct {
		fn                  call
		finished, cancelled string
	}{
		"ordinary step":    {inOrder(steps.repeatables("abc"), steps.step("d")), "abc", "d"},
		"long series":      {steps.repeatables("abcdefghijkl"), "abcdefghij", "k"},
		"after a backoff":  {inOrder(flaky, steps.repeatables("bc"), steps.step("d")), "abc", "d"},
		"into a branch":    {inOrder(steps.repeatable("a"), inParallel(steps.repeatables("bc")), steps.step("d")), "abc", "d"},
		"out of branches":  {inOrder(inParallel(steps.repeatables("ab"), inOrder()), steps.repeatable("c"), steps.step("d")), "abc", "d"},
		"series of groups": {inOrder(inParallel(steps.repeatables("abcde")), inParallel(steps.repeatables("fghijkl"))), "abcdefghij", "k"},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				crashWithAQueue(f, new(stepJournal))
				e := engineWith(f, tt.fn)
				require.NoError(t, e.Cancel(t.Context(), "r"))
				f.clock.RunUntilIdle(t, e)

				require.Equal(t, append(resultsOf(tt.finished), "step "+tt.cancelled+": cancelled"), f.checkpoints(e, "r"))
			})
		})
	}
}

func TestCancelIsPromptOnceTheRunHasCaughtUpWithACrashedProcess(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		crashWithAQueue(f, new(stepJournal))
		e := withHeldQueue(f.engine(flow.Options{}))
		cancelling := steps.repeatable("l", cancelAndAge(f, e, "r"))
		registerProcedure(e, "w", inOrder(steps.repeatables("abcdefghijk"), cancelling, steps.repeatable("m")))
		f.drain(e)

		require.Equal(t, append(resultsOf("abcdefghijkl"), "step m: cancelled"), f.checkpoints(e, "r"))
	})
}

func TestCancelRepeatsAnOrdinaryStepThatACrashedProcessBeganAfterItsQueue(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		p := newFreezingProcess(f)
		charge := func(c *flow.Context) error { return steps.do(c, "c", p.freeze) }
		start(f, registerProcedure(withHeldQueue(p.Engine), "w", inOrder(steps.repeatables("ab"), charge)), "r", 0)
		require.True(t, p.drainUntilFrozen(1))
		e := engineWith(f, inOrder(steps.repeatables("ab"), steps.step("c"), steps.step("d")))
		require.NoError(t, e.Cancel(t.Context(), "r"))
		f.drain(e)

		require.Equal(t, append(resultsOf("abc"), "step d: cancelled"), f.checkpoints(e, "r"))
	})
}

// A cancellation that arrives during the load makes a branch yield if a sibling has yet to replay its checkpoints.
func TestYieldDuringABackoffRemembersTheCrash(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		var attempts atomic.Int32
		var isArmed, isCancelled atomic.Bool
		siblingIsStored, hasYielded := make(chan struct{}), make(chan struct{})
		noteStored, noteYielded := sync.OnceFunc(func() { close(siblingIsStored) }), sync.OnceFunc(func() { close(hasYielded) })
		failsWhenRepeated := func(c *flow.Context) error {
			defer func() {
				if isCancelled.Load() {
					noteYielded()
				}
			}()
			awaitClosed(f, siblingIsStored)
			return flow.Do(c, "a", func(context.Context) error {
				if attempts.Add(1) == 2 {
					return mongostore.RetryAfter(time.Second, errors.New("outage"))
				}
				return nil
			}, mayRepeat)
		}
		sibling := func(c *flow.Context) error {
			if isCancelled.Load() {
				awaitClosed(f, hasYielded)
				f.clock.Advance(2 * time.Second) // the backoff ends before the next activation
			}
			defer noteStored()
			return steps.do(c, "x")
		}
		crashing := newFreezingProcess(f)
		// This process crashes before the sibling reaches its wait, which would store "a" if that were already queued.
		untilCrash := inParallel(inOrder(failsWhenRepeated, steps.repeatable("b", crashing.freeze)), sibling)
		start(f, registerProcedure(withHeldQueue(crashing.Engine), "w", untilCrash), "r", 0)
		require.True(t, crashing.drainUntilFrozen(1))
		client := clientWithCommandHook(f, "find flow_checkpoints", func() {
			if isArmed.Swap(false) {
				isCancelled.Store(assert.NoError(t, f.engine(flow.Options{}).Cancel(f.ctx(), "r")))
			}
		})
		e := withHeldQueue(f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{}))
		registerProcedure(e, "w", inParallel(inOrder(failsWhenRepeated, steps.repeatable("b")), inOrder(sibling, waitFor("go"))))
		f.drain(e)
		f.requireStatus(e, "r", "RETRYING")

		require.NoError(t, e.Signal(t.Context(), "r", "go", nil, ""))
		isArmed.Store(true)
		f.clock.RunUntilIdle(t, e)

		require.True(t, isCancelled.Load())
		require.Contains(t, f.checkpoints(e, "r"), "step b: result")
	})
}
